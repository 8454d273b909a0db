import assert from 'node:assert/strict'
import { test } from 'node:test'
import { setTimeout as sleep } from 'node:timers/promises'
import pg from 'pg'
import { KeyvStore } from 'raftproxy-stores/keyv'
import {
  call, env, load, logIn, newPrefix, newSession, sessionsIn, tableAt, tables, times, URLS, userOf, watchStatements,
} from './world.mjs'

const [a, b, c] = tables.map((table) => sessionsIn(table))

test('a logout wins over a concurrent save', async () => {
  for (let i = 0; i < 30; i++) {
    const login = await logIn(a)
    const request = await load(b, login)
    await Promise.all([call(request, 'save'), call(login, 'destroy')])
    assert.equal(await userOf(c, login), undefined)
  }
})

test('a logout does not overtake the creation of its session', async (t) => {
  const { query } = pg.Client.prototype
  t.mock.method(pg.Client.prototype, 'query', async function (config) {
    if (config.text.includes('raftable_expiring')) await sleep(300)
    return query.call(this, config)
  })
  const session = newSession(a)
  await Promise.all([call(session, 'save'), call(session, 'destroy')])
  assert.equal(await userOf(b, session), undefined)
})

test('no object of an ended session revives it', async () => {
  const login = await logIn(a)
  const [loaded, reloading, renewing] = await times(3, () => load(b, login))
  await call(reloading, 'reload')
  const reloaded = reloading.req.session
  assert.notEqual(reloaded, reloading)
  const data = await call(b, 'get', login.id)

  await call(renewing, 'regenerate')
  for (const session of [login, loaded, reloaded, loaded]) await call(session, 'save')
  await call(b, 'set', login.id, data)
  await call(b, 'touch', login.id, { cookie: {} })
  assert.equal(await userOf(c, login), undefined)

  const regenerated = Object.assign(renewing.req.session, { user: 'bob' })
  await call(regenerated, 'save')
  assert.equal(await userOf(c, regenerated), 'bob')
})

test('an unknown object creates or replaces a session', async () => {
  for (const user of ['ann', 'bob']) {
    await call(a, 'set', 'chosen', { cookie: {}, user })
    assert.equal(await userOf(b, { id: 'chosen' }), user)
  }
})

test('the last save wins', async () => {
  const login = await logIn(a)
  for (const [i, request] of (await times(3, () => load(b, login))).entries()) {
    await call(Object.assign(request, { user: i }), 'save')
  }
  assert.equal(await userOf(c, login), 2)
})

test('the saves of one object run in order, and only the first creates it', async (t) => {
  const statements = watchStatements(t)
  const session = newSession(a)
  await times(5, (user) => call(Object.assign(session, { user }), 'save'))
  assert.equal(await userOf(b, session), 4)
  assert.equal(statements.filter((text) => text.includes('raftable_expiring')).length, 1)
})

test('a renewal is rare, and keeps the data of another request', async (t) => {
  const login = await logIn(a)
  const request = await load(b, login)
  await call(Object.assign(login, { user: 'bob' }), 'save')

  const statements = watchStatements(t)
  await call(b, 'touch', login.id, request)
  assert.deepEqual(statements, [])

  request.cookie.maxAge = 7_200_000
  await call(b, 'touch', login.id, request)
  const renewed = await load(c, login)
  assert.equal(renewed.user, 'bob')
  assert.ok(renewed.cookie.maxAge > 3_600_000)
})

test('a session ends at its deadline although its key exists', async (t) => {
  const login = await logIn(a)
  const later = Date.now() + 3_600_001
  t.mock.method(Date, 'now', () => later)
  await call(login.touch(), 'save')
  assert.equal(await userOf(b, login), undefined)
})

test('a rotation keeps sessions, and revives none', async () => {
  const [both, onlyNew] = [['new', 'test'], 'new'].map((secret) => sessionsIn(tableAt(URLS[1], { secret })))
  const logins = await times(3, () => logIn(a))
  const [kept, saved, ended] = logins

  assert.equal(await userOf(both, kept), 'ann')
  await call(await load(both, saved), 'save')
  await call(both, 'destroy', ended.id)
  assert.equal(await userOf(a, ended), undefined)
  assert.deepEqual(await times(3, (i) => userOf(onlyNew, logins[i])), [undefined, 'ann', undefined])
})

test('only the store of a session clears it', async () => {
  const own = sessionsIn(tables[0], { prefix: newPrefix() })
  const [kept, ended] = [await logIn(a), await logIn(own)]
  await new KeyvStore({ table: tables[1] }).clear()
  await call(own, 'clear')
  assert.deepEqual([await userOf(a, kept), await userOf(own, ended)], ['ann', undefined])
  assert.throws(() => new KeyvStore({ table: tables[0], prefix: 'session/' }), /overlaps/)
})

test('sessions work through PgBouncer', async () => {
  const pooled = sessionsIn(tableAt(env.POOLED_URL))
  await times(20, async (user) => {
    const login = await logIn(pooled)
    await call(Object.assign(login, { user }), 'save')
    assert.equal(await userOf(pooled, login), user)
  })
})
