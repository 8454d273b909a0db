import assert from 'node:assert/strict'
import { test } from 'node:test'
import { KeyvStore } from 'raftproxy-stores/keyv'
import { RateLimitStore } from 'raftproxy-stores/rate-limit'
import { newPrefix, sessionsIn, sql, tableAt, tables, URLS, userOf } from './world.mjs'

const keysUnder = (prefix) => sql(URLS[0], 'SELECT key FROM raftable() WHERE starts_with(key, $1)', prefix)
const put = (key, text) => sql(URLS[0], 'SELECT raftable($1, $2::text)', key, text)

test('later versions must read these keys and values', async (t) => {
  const table = tableAt(URLS[1], { salt: 'salt' })
  await put('session/fQUTdoCVnIZCLQP21ZeGdPfNvBoEC9y3',
    'v1 I5mTL0cIT9HMx1uWodt4IVmp7uZVVOcK 99999999999999 0123456789ab {"cookie":{},"user":"ann"}')
  await put('keyv/-wyemANQ/2dNoaUbj0drb3PlUWWVr7dm-_SSxoX3B',
    'v1 gFz2lxXHLR0-xanQesK15zPYS4rRdW-z 99999999999999 0123456789ab 42')
  await put('rate/iztO4lQPAqeAkKut14oSq-bc8rKzO1fv', '7')

  assert.equal(await userOf(sessionsIn(table), { id: 'id' }), 'ann')
  assert.equal(await new KeyvStore({ table }).get('answer'), 42)
  t.mock.method(Date, 'now', () => 0)
  assert.equal((await new RateLimitStore({ table }).get('ann')).totalHits, 7)
})

test('any key and value fit', async () => {
  const [a, b] = tables.map((table) => new KeyvStore({ table }))
  const text = 'ü\0🙂\n\ud800'.repeat(100)
  await a.set(text, text)
  assert.equal(await b.get(text), text)
})

test('foreign values are misses', async () => {
  const prefix = newPrefix()
  const store = new KeyvStore({ table: tables[0], prefix })
  await store.set('own', 1)
  const [key] = await keysUnder(prefix)
  await store.set('other', 1)
  const otherKey = (await keysUnder(prefix)).find((one) => one !== key)
  const [own, moved] = await sql(URLS[0], 'SELECT unnest(ARRAY[raftable($1), raftable($2)])', key, otherKey)

  for (const text of ['', 'v1 ü ü', moved, own.replace('v1', 'v2'), `${own}0`]) {
    await put(key, text)
    assert.equal(await store.get('own'), undefined, text)
  }
  await put(key, own)
  assert.equal(await store.get('own'), 1)
})

test('clear deletes several pages that were written through another node', async () => {
  const prefix = newPrefix()
  await sql(URLS[1], "SELECT raftable($1::text || n, '1') FROM generate_series(1, 10050) AS n", prefix)
  await new RateLimitStore({ table: tables[0], prefix }).resetAll()
  assert.deepEqual(await keysUnder(prefix), [])
})
