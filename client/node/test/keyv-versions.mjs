// The store with Keyv 5 and 6. RELEASED is a directory in which the first release of the package is installed.

import assert from 'node:assert/strict'
import { createRequire } from 'node:module'
import { test } from 'node:test'
import Keyv5 from 'keyv'
import Keyv6 from 'keyv6'
import { KeyvStore } from 'raftproxy-stores/keyv'
import { env, eventually, newPrefix, sql, tableAt, URLS, watchStatements } from './world.mjs'

const storeAt = (prefix, url = URLS[0]) => new KeyvStore({ table: tableAt(url), prefix })
const keysUnder = (prefix) => sql(URLS[0], 'SELECT key FROM raftable() WHERE starts_with(key, $1)', prefix)

for (const [version, Keyv] of [[5, Keyv5], [6, Keyv6]]) {
  test(`Keyv ${version} clears only its namespace`, async () => {
    const prefix = newPrefix()
    const caches = ['a', 'b', undefined].map((namespace) => new Keyv({ store: storeAt(prefix), namespace }))
    const values = () => Promise.all(caches.map((cache) => cache.get('k')))
    await Promise.all(caches.map((cache, i) => cache.set('k', i)))
    assert.deepEqual(await values(), [0, 1, 2])
    await caches[0].clear()
    assert.deepEqual(await values(), [undefined, 1, 2])
    await caches[2].clear()
    assert.deepEqual(await values(), [undefined, 1, undefined])
  })

  test(`Keyv ${version} handles several keys in one call`, async () => {
    const cache = new Keyv({ store: storeAt(newPrefix()), namespace: 'a', checkExpired: false })
    assert.deepEqual(await cache.setMany([{ key: 'x', value: 0 }, { key: 'y', value: 'ü' }]), [true, true])
    assert.deepEqual(await cache.getMany(['x', 'y', 'z']), [0, 'ü', undefined])
    assert.deepEqual(await cache.hasMany(['x', 'z']), [true, false])
    assert.deepEqual(await cache.deleteMany(['x', 'z']), version === 5 ? false : [true, false])
    assert.deepEqual([await cache.has('x'), await cache.has('y')], [false, true])
  })

  test(`Keyv ${version} reads a list with few statements`, async (t) => {
    const cache = new Keyv({ store: storeAt(newPrefix()), namespace: 'a' })
    await cache.set('k7', 7)
    const statements = watchStatements(t)
    const values = await cache.getMany(Array.from({ length: 200 }, (_, i) => `k${i}`))
    assert.deepEqual(values, values.map((_, i) => (i === 7 ? 7 : undefined)))
    assert.deepEqual([values.length, statements.length], [200, 4])
  })

  test(`Keyv ${version} lets the table expire its values`, async () => {
    const prefix = newPrefix()
    const cache = new Keyv({ store: storeAt(prefix) })
    await cache.set('short', 1, 500)
    await cache.setMany([{ key: 'brief', value: 2, ttl: 500 }, { key: 'long', value: 3, ttl: 3_600_000 }])
    await eventually(async () => assert.equal((await keysUnder(prefix)).length, 1))
    assert.equal(await cache.get('long'), 3)
  })

  test(`Keyv ${version} reports a failed read as a miss and an event`, async () => {
    const cache = new Keyv({ store: storeAt(newPrefix(), env.POSTGRES_URL) })
    let error
    cache.on('error', (reported) => (error = reported))
    assert.equal(await cache.get('k'), undefined)
    assert.match(error.message, /PostgreSQL itself/)
    assert.equal(await cache.has('k'), false)
  })
}

test('Keyv 6 reports a failed list once', async () => {
  const cache = new Keyv6({ store: storeAt(newPrefix(), env.POSTGRES_URL), checkExpired: false })
  const codes = []
  cache.on('error', ({ code }) => codes.push(code))
  assert.deepEqual(await cache.getMany(['x', 'y', 'z']), [undefined, undefined, undefined])
  assert.deepEqual(codes, ['42883'])
  assert.deepEqual(await cache.hasMany(['x', 'y', 'z']), [false, false, false])
  assert.deepEqual(codes, ['42883', '42883'])
})

test('Keyv 6 throws without a listener', async () => {
  await assert.rejects(new Keyv6({ store: storeAt(newPrefix(), env.POSTGRES_URL) }).get('k'), /PostgreSQL itself/)
})

test('Keyv 5 reads and clears the values of the first release', async () => {
  const released = createRequire(`${env.RELEASED}/`)
  const { Table } = released('raftproxy-stores')
  const { KeyvStore: OldStore } = released('raftproxy-stores/keyv')
  for (const options of [{}, { namespace: 'a' }]) {
    const prefix = newPrefix()
    const table = new Table({ url: URLS[0], secret: 'test', timeLimit: 60_000 })
    await new Keyv5({ store: new OldStore({ table, prefix }), ...options }).set('k', { color: 'blue' })

    const cache = new Keyv5({ store: storeAt(prefix), ...options })
    assert.deepEqual(await cache.get('k'), { color: 'blue' })
    await cache.clear()
    assert.deepEqual(await keysUnder(prefix), [])
  }
})
