// A web application with sessions: node application.mjs HOST:PORT. STORE is the URL of its store.
//
// For the benchmark, ENGINE may be redis or table instead of raftproxy.

import process from 'node:process'
import { setTimeout as sleep } from 'node:timers/promises'
import { URL } from 'node:url'
import express from 'express'
import { rateLimit } from 'express-rate-limit'
import session from 'express-session'

const url = process.env.STORE
let newCounters = () => undefined // returns the store of a limiter. By default, that is in memory

const engines = {
  async raftproxy() {
    const { Table } = await import('raftproxy-stores')
    const { SessionStore } = await import('raftproxy-stores/session')
    const { RateLimitStore } = await import('raftproxy-stores/rate-limit')
    const table = new Table({ url, secret: 'test' })
    newCounters = (prefix) => new RateLimitStore({ table, prefix })
    return new SessionStore({ table })
  },
  async redis() {
    const { createClient } = await import('redis')
    const { RedisStore } = await import('connect-redis')
    const { RedisStore: Counters } = await import('rate-limit-redis')
    const client = await createClient({ url }).connect()
    newCounters = (prefix) => new Counters({ prefix, sendCommand: (...command) => client.sendCommand(command) })
    return new RedisStore({ client, disableTouch: true })
  },
  async table() {
    const { default: connect } = await import('connect-pg-simple')
    const TableStore = connect(session)
    return new TableStore({ conString: url, createTableIfMissing: true, disableTouch: true })
  },
}

const store = await engines[process.env.ENGINE ?? 'raftproxy']()
const app = express()
app.set('trust proxy', 'loopback') // the benchmark names each client's address in a header
app.use('/limited', rateLimit({ store: newCounters('rate/limited/'), windowMs: 60_000, limit: 1e9 }))
app.use(session({ store, secret: 'test', resave: false, saveUninitialized: false, cookie: { maxAge: 3_600_000 } }))

app.get('/login', (req, res, next) => req.session.regenerate((error) => {
  if (error) return next(error)
  Object.assign(req.session, { user: 'u'.repeat(100), n: 0 })
  req.session.save((error) => (error ? next(error) : res.end()))
}))

app.get(['/read', '/limited'], (req, res) => res.status(req.session.user ? 200 : 401).end())

app.get('/slow-write', (req, res, next) => sleep(Number(req.query.ms)).then(() => next()))

app.get(['/write', '/slow-write'], (req, res, next) => {
  if (!req.session.user) return res.status(401).end()
  req.session.n++
  req.session.save((error) => (error ? next(error) : res.end()))
})

app.get('/logout', (req, res, next) => req.session.destroy((error) => (error ? next(error) : res.end())))

// The count starts again in each window. The header X-RateLimit-Reset identifies the window.
const windowMs = 20 * 86_400_000
const limiter = rateLimit({ store: newCounters('rate/'), windowMs, limit: 1e9, keyGenerator: (req) => req.query.key })
app.get('/count', limiter, (req, res) => res.end(String(req.rateLimit.used)))

const { hostname, port } = new URL(`http://${process.argv[2]}`)
app.listen(port, hostname)
