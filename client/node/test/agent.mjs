// Makes the calls that internal/suites/stores requests. agent_test.go there describes the protocol.

import { randomUUID } from 'node:crypto'
import process from 'node:process'
import { createInterface } from 'node:readline'
import { promisify } from 'node:util'
import KeyvRedis from '@keyv/redis'
import { Table, TableError } from 'raftproxy-stores'
import { KeyvStore } from 'raftproxy-stores/keyv'
import { RateLimitStore } from 'raftproxy-stores/rate-limit'
import { SessionStore } from 'raftproxy-stores/session'

// The clock stands still, so that a counter's window cannot end during a test.
let now = Date.now()
Date.now = () => now

const YEAR = 365 * 86_400_000
const ERRORS = { TableError: 'Error', NoRoomError: 'NoRoom', OutcomeUnknownError: 'OutcomeUnknown' }

// Keyv passes strings to its stores. Its own steps are left out, because they reorder calls with any store.
const cacheCalls = (cache) => ({
  get: async (key) => JSON.parse((await cache.get(key)) ?? 'null'),
  set: async (key, value) => void (await cache.set(key, String(value))),
  delete: (key) => cache.delete(key),
  clear: () => cache.clear(),
})

function newClient(url, prefix, timeLimit) {
  if (url.startsWith('redis:')) return cacheCalls(new KeyvRedis(url, { namespace: prefix, throwOnErrors: true }))

  const table = new Table({ url, secret: 'test', timeLimit })
  const limiter = new RateLimitStore({ table, prefix: `rate/${prefix}` })
  limiter.init({ windowMs: YEAR })
  const store = new SessionStore({ table })
  const call = (method, ...values) => promisify(store[method]).call(store, ...values)
  const sessions = new Map() // the object that has last created or loaded each session

  return {
    ...cacheCalls(new KeyvStore({ table, prefix })),
    advance: (_, seconds) => void (now += 1000 * seconds),
    increment: async (key) => (await limiter.increment(key)).totalHits,
    count: async (key) => (await limiter.get(key))?.totalHits,
    async login(_, value) {
      const id = randomUUID()
      sessions.set(id, { cookie: {}, value })
      await call('set', id, sessions.get(id))
      return id
    },
    async load(id) {
      sessions.set(id, await call('get', id))
      return sessions.get(id)?.value
    },
    save: (id, value) => call('set', id, Object.assign(sessions.get(id), { value })),
    renew: (id) => call('touch', id, Object.assign(sessions.get(id), { cookie: { expires: Date.now() + YEAR } })),
    logout: (id) => call('destroy', id),
  }
}

const clients = new Map()

createInterface({ input: process.stdin })
  .on('close', () => process.exit())
  .on('line', async (line) => {
    const { id, url, prefix, limit, operation, key, value } = JSON.parse(line)
    const name = [url, prefix, limit].join()
    if (!clients.has(name)) clients.set(name, newClient(url, prefix, limit))

    let reply
    try {
      reply = { result: (await clients.get(name)[operation](key, value)) ?? null }
    } catch (error) {
      reply = { error: error instanceof TableError ? ERRORS[error.name] : 'unexpected', message: error.message }
    }
    process.stdout.write(`${JSON.stringify({ id, ...reply })}\n`)
  })
