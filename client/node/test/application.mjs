// A web application with sessions: node application.mjs HOST:PORT. STORE is the URL of its store.
//
// For the benchmark, ENGINE may be redis or table instead of raftproxy.

import process from 'node:process'
import { URL } from 'node:url'
import express from 'express'
import session from 'express-session'

const url = process.env.STORE

const engines = {
  async raftproxy() {
    const { Table } = await import('raftproxy-stores')
    const { SessionStore } = await import('raftproxy-stores/session')
    return new SessionStore({ table: new Table({ url, secret: 'test' }) })
  },
  async redis() {
    const { createClient } = await import('redis')
    const { RedisStore } = await import('connect-redis')
    return new RedisStore({ client: await createClient({ url }).connect(), disableTouch: true })
  },
  async table() {
    const { default: connect } = await import('connect-pg-simple')
    const TableStore = connect(session)
    return new TableStore({ conString: url, createTableIfMissing: true, disableTouch: true })
  },
}

const store = await engines[process.env.ENGINE ?? 'raftproxy']()
const app = express()
app.use(session({ store, secret: 'test', resave: false, saveUninitialized: false, cookie: { maxAge: 3_600_000 } }))

app.get('/login', (req, res, next) => req.session.regenerate((error) => {
  if (error) return next(error)
  Object.assign(req.session, { user: 'u'.repeat(100), n: 0 })
  req.session.save((error) => (error ? next(error) : res.end()))
}))

app.get('/read', (req, res) => res.status(req.session.user ? 200 : 401).end())

app.get('/write', (req, res, next) => {
  if (!req.session.user) return res.status(401).end()
  req.session.n++
  req.session.save((error) => (error ? next(error) : res.end()))
})

app.get('/logout', (req, res, next) => req.session.destroy((error) => (error ? next(error) : res.end())))

const { hostname, port } = new URL(`http://${process.argv[2]}`)
app.listen(port, hostname)
