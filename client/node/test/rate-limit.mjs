import assert from 'node:assert/strict'
import { EventEmitter, once } from 'node:events'
import process from 'node:process'
import { test } from 'node:test'
import { rateLimit } from 'express-rate-limit'
import pg from 'pg'
import { rateLimit as previousRateLimit } from 'previous-rate-limit'
import { OutcomeUnknownError } from 'raftproxy-stores'
import { RateLimitStore } from 'raftproxy-stores/rate-limit'
import { env, newPrefix, tableAt, tables, times, URLS, watchStatements } from './world.mjs'

const HOUR = 3_600_000

/** Returns a store on each node, and a clock that stands still. */
function setUp(t) {
  const clock = { now: Date.now() }
  t.mock.method(Date, 'now', () => clock.now)
  const prefix = newPrefix()
  const stores = tables.map((table) => new RateLimitStore({ table, prefix }))
  for (const store of stores) store.init({ windowMs: HOUR })
  return { clock, stores }
}

test('the hosts share a limit, and merge their additions', async (t) => {
  const statements = watchStatements(t)
  const options = { windowMs: HOUR, limit: 10, keyGenerator: () => 'ann', legacyHeaders: false }
  const limiters = setUp(t).stores.map((store) => rateLimit({ ...options, store, handler: (q, r, next) => next(429) }))

  const results = await times(30, (i) => new Promise((resolve) => limiters[i % 3]({}, {}, resolve)))
  assert.deepEqual(results.filter(Boolean), Array(20).fill(429))
  assert.deepEqual(statements, Array(3).fill('SELECT raftable_add($1, $2, $3)'))
})

test('a window may be text, a fraction or too long', async (t) => {
  const { clock, stores: [store] } = setUp(t)
  const day = 24 * HOUR
  for (const [windowMs, want] of [[String(day), day], [HOUR + 0.5, HOUR + 1], [Infinity, 366 * day]]) {
    store.init({ windowMs })
    assert.equal((await store.increment('ann')).resetTime.getTime(), (Math.floor(clock.now / want) + 1) * want)
  }
})

test('any other invalid window makes the calls fail', async (t) => {
  const [store] = setUp(t).stores
  for (const windowMs of [null, true, '', '1 day', NaN, 0, -1]) {
    assert.throws(() => store.init({ windowMs }), /windowMs must be/)
    await assert.rejects(store.increment('ann'), /windowMs must be/)
  }
})

test('additions to different keys share a round trip, also through PgBouncer', async (t) => {
  setUp(t)
  for (const table of [tables[0], tableAt(env.POOLED_URL, { connection: { pipeline: true } })]) {
    const store = new RateLimitStore({ table, prefix: newPrefix() })
    const statements = watchStatements(t)
    const hits = await times(40, async (i) => (await store.increment(`client${i % 10}`)).totalHits)
    assert.deepEqual(hits, hits.map((_, i) => 1 + Math.floor(i / 10)))
    assert.equal(statements.length, 1)
    pg.Client.prototype.query.mock.restore()
  }
})

test('a refusal repeats none of the additions that have waited with it', async (t) => {
  const { stores: [store] } = setUp(t)
  const { query } = pg.Client.prototype
  let additions = 0
  t.mock.method(pg.Client.prototype, 'query', async function (config) {
    if (!config.text.includes('raftable_add') || additions++ > 0) return query.call(this, config)
    throw Object.assign(new pg.DatabaseError('no room', 0, 'error'), { code: '53400' })
  })

  const read = store.get('ann') // the additions wait for it, and then need two statements
  const results = await Promise.allSettled(Array.from({ length: 60 }, () => store.increment('ann')))
  await read
  const counted = results.filter(({ status }) => status === 'fulfilled').length
  assert.ok(counted > 0 && counted < 60)
  assert.equal((await store.get('ann')).totalHits, counted)
})

test('no addition of a round trip is repeated after an unknown outcome', async (t) => {
  const { stores: [store] } = setUp(t)
  const unknown = Object.assign(new pg.DatabaseError('the outcome is unknown', 0, 'error'), { code: '40003' })
  for (const error of [unknown, new Error('the connection has ended')]) {
    await store.get('ann') // the next statement needs no check of its connection
    const { mock } = t.mock.method(pg.Client.prototype, 'query', (pipeline) => pipeline.handleError(error))
    await times(3, (i) => assert.rejects(store.increment(`client${i}`), OutcomeUnknownError))
    assert.equal(mock.callCount(), 1)
    mock.restore()
  }
})

test('a failed refund is a warning, also with the previous major version of the limiter', async (t) => {
  setUp(t)
  for (const newLimiter of [rateLimit, previousRateLimit]) {
    const table = tableAt(URLS[0])
    const store = new RateLimitStore({ table, prefix: newPrefix() })
    const options = { keyGenerator: () => 'ann', legacyHeaders: false, skipSuccessfulRequests: true }
    const limiter = newLimiter({ ...options, store })
    const response = Object.assign(new EventEmitter(), { statusCode: 200 })
    assert.equal(await new Promise((resolve) => limiter({}, response, resolve)), undefined)

    table.close()
    response.emit('finish')
    const [warning] = await once(process, 'warning')
    assert.match(`${warning.code} ${warning.message}`, /^08003 .*could not refund.*has been closed/)
  }
})

test('refunds, resets and new windows lower the count', async (t) => {
  const { clock, stores: [a, b, c] } = setUp(t)
  await times(3, () => a.increment('ann'))
  await b.decrement('ann')
  assert.equal((await c.get('ann')).totalHits, 2)

  await a.resetKey('ann')
  assert.equal(await b.get('ann'), undefined)
  await b.decrement('ann')
  await c.increment('ann')
  const { totalHits, resetTime } = await c.increment('ann')
  assert.equal(totalHits, 2)

  clock.now = resetTime.getTime()
  assert.deepEqual(await a.increment('ann'), { totalHits: 1, resetTime: new Date(clock.now + HOUR) })
})
