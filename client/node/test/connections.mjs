import assert from 'node:assert/strict'
import { execFile } from 'node:child_process'
import { readFileSync } from 'node:fs'
import { performance } from 'node:perf_hooks'
import { cwd, execPath } from 'node:process'
import { test } from 'node:test'
import { inspect, promisify } from 'node:util'
import Keyv from 'keyv'
import pg from 'pg'
import { OutcomeUnknownError } from 'raftproxy-stores'
import { KeyvStore } from 'raftproxy-stores/keyv'
import { RateLimitStore } from 'raftproxy-stores/rate-limit'
import {
  call, env, eventually, logIn, newSession, sessionsIn, sql, tableAt, times, URLS, userOf, watchStatements,
  whileSuspended,
} from './world.mjs'

const cacheAt = (url, options) => new KeyvStore({ table: tableAt(url, options) })

test('errors name the cause', async () => {
  await assert.rejects(cacheAt(env.POSTGRES_URL).get('k'), /PostgreSQL itself/)
  await assert.rejects(cacheAt(env.OLD_URL).set('k', 1), /too old/)
  await assert.rejects(cacheAt(env.OUTSIDER_URL).set('k', 1), /lacks a role.*"raftable"/)
})

test('a later failure does not hide a wrong password', async (t) => {
  const cache = cacheAt(URLS[0].replace(':secret@', ':tangerine@'))
  const { connect } = pg.Client.prototype
  let attempts = 0
  t.mock.method(pg.Client.prototype, 'connect', async function () {
    if (attempts++ === 0) return connect.call(this)
    if (attempts === 2) t.mock.method(performance, 'now', () => Number.MAX_SAFE_INTEGER)
    throw new Error('the node is down')
  })
  await assert.rejects(cache.get('k'),
    (error) => /password authentication failed/.test(error.message) && !inspect(error).includes('tangerine'))
})

test('Keyv reports a failed get, and needs no listener', async () => {
  const keyv = new Keyv({ store: cacheAt(env.POSTGRES_URL) })
  assert.equal(await keyv.get('k'), undefined)

  const errors = []
  keyv.on('error', (error) => errors.push(error.code))
  await keyv.get('k')
  assert.deepEqual(errors, ['42883'])
})

test('bad options fail at the start', () => {
  for (const options of [{ secret: [] }, { secret: '' }, { timeLimit: 0 }, { maxConnections: '1' }, { max: 1 }]) {
    assert.throws(() => tableAt(URLS[0], options), new RegExp(Object.keys(options)[0]))
  }
  assert.throws(() => tableAt(URLS[0], { connection: { password: 'secret' } }), /connection.password has no effect/)
  assert.throws(() => new KeyvStore({ table: tableAt(URLS[0]), prefix: 'a' }), /prefix must end/)
  assert.throws(() => tableAt('postgres://app:tangerine@[db1'),
    (error) => /url is not valid/.test(error.message) && !inspect(error).includes('tangerine'))
})

test('an outage is an error, and no logout', async () => {
  // express-session takes the code ENOENT for a missing session.
  const store = sessionsIn(tableAt(undefined, { connection: { host: `${cwd()}/missing` }, timeLimit: 300 }))
  await assert.rejects(call(store, 'get', 'id'), { code: '08006', message: /no node of raftproxy is available/ })
})

test('a URL may have several hosts', async () => {
  const cache = cacheAt(URLS[0].replace('@', `@${encodeURIComponent(`${cwd()}/missing`)}:1,`))
  await cache.set('k', 1)
  assert.equal(await cache.get('k'), 1)
})

test('the options for TLS reach the driver', async () => {
  const cache = cacheAt(URLS[0].replace('?sslmode=disable', ''), { connection: { ssl: true }, timeLimit: 500 })
  await eventually(() => assert.rejects(cache.get('k'), /SSL|certificate/))
})

test('TLS works with several hosts, by address and by name', async () => {
  for (const [host, node] of [['127.0.0.1', 'TLS'], ['localhost', 'NAMED']]) {
    const url = env[`${node}_URL`].replace(/@[^:]+/, `@${encodeURIComponent(`${cwd()}/missing`)}:1,${host}`)
    const ca = env[`${node}_CA`]
    await cacheAt(`${url}?sslmode=verify-full&sslrootcert=${ca}`).set('k', host)
    assert.equal(await cacheAt(url, { connection: { ssl: { ca: readFileSync(ca) } } }).get('k'), host)
  }

  const distrustful = cacheAt(`${env.TLS_URL}?sslmode=verify-full`, { timeLimit: 300 })
  await eventually(() => assert.rejects(distrustful.get('k'), /self.signed certificate/))
})

test('an idle connection does not keep the process alive', async () => {
  const script = `
    const { Table } = require('raftproxy-stores')
    const { KeyvStore } = require('raftproxy-stores/keyv')
    const table = new Table({ url: process.argv[1], secret: 'test', timeLimit: 60000 })
    new KeyvStore({ table }).get('missing').then(() => console.log('done'))`
  const url = `${env.TLS_URL}?sslmode=verify-full&sslrootcert=${env.TLS_CA}`
  const { stdout } = await promisify(execFile)(execPath, ['--eval', script, url], { timeout: 60_000 })
  assert.equal(stdout, 'done\n')
})

test('connections are bounded, and are replaced after their end', async (t) => {
  const table = tableAt(`${URLS[0]}&application_name=limited`, { maxConnections: 3 })
  const cache = new KeyvStore({ table })
  const connect = t.mock.method(pg.Client.prototype, 'connect')
  await times(50, (i) => cache.set(`k${i}`, i))
  assert.equal(connect.mock.callCount(), 2) // a cache leaves one for sessions and counters
  await times(50, () => logIn(sessionsIn(table)))
  const clients = connect.mock.calls.map((one) => one.this)
  assert.equal(clients.length, 3)

  await sql(URLS[0], "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'limited'")
  await eventually(() => assert.ok(clients.every((client) => client.connection.stream.destroyed)))
  await cache.set('k', 2)
  assert.equal(await cache.get('k'), 2)

  table.close()
  await assert.rejects(cache.get('k'), /has been closed/)
})

/** Returns a table of all nodes that has an idle connection to the first. A busy machine may need several attempts. */
function connectedToFirst(t, timeLimit) {
  return eventually(async () => {
    const table = tableAt(URLS, { timeLimit })
    const connect = t.mock.method(pg.Client.prototype, 'connect')
    try {
      await new KeyvStore({ table }).get('k')
      assert.equal(connect.mock.callCount(), 1)
      return table
    } finally {
      connect.mock.restore()
    }
  })
}

test('with a suspended node, only harmless statements continue on the next', async (t) => {
  const patient = sessionsIn(await connectedToFirst(t, 15_000))
  const login = await logIn(patient)
  const forSession = await connectedToFirst(t, 3000)
  const forCache = await connectedToFirst(t, 3000)
  const forLimit = await connectedToFirst(t, 3000)
  const created = newSession(sessionsIn(forSession))

  const statements = watchStatements(t)
  await whileSuspended(0, async () => {
    await Promise.all([
      call(Object.assign(login, { user: 'bob' }), 'save'),
      assert.rejects(call(created, 'save'), OutcomeUnknownError),
      assert.rejects(new KeyvStore({ table: forCache }).set('late', 1), OutcomeUnknownError),
      assert.rejects(new RateLimitStore({ table: forLimit }).increment('ann'), OutcomeUnknownError),
    ])
    await assert.rejects(call(created, 'save'), OutcomeUnknownError)
    assert.notEqual(created.req.sessionID, created.id)
    assert.equal(statements.filter((text) => /raftable_(expiring|add)/.test(text)).length, 3)

    assert.equal(await eventually(() => userOf(patient, login)), 'bob')
    await eventually(() => call(login, 'destroy'))
  })
  assert.equal(await eventually(() => userOf(sessionsIn(tableAt(URLS[0])), login)), undefined)
})
