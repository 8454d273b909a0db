// A site with a login, a rate limit and a cached page. README.md shows how to run it.

import console from 'node:console'
import process from 'node:process'
import { promisify } from 'node:util'
import express from 'express'
import { rateLimit } from 'express-rate-limit'
import session from 'express-session'
import Keyv from 'keyv'
import { Table } from 'raftproxy-stores'
import { KeyvStore } from 'raftproxy-stores/keyv'
import { RateLimitStore } from 'raftproxy-stores/rate-limit'
import { SessionStore } from 'raftproxy-stores/session'

const secret = process.env.SECRET
const table = new Table({ url: process.env.NODES.trim().split(/\s+/), secret }) // a URL for each node

// After "raftproxy cache add keyv/", the group evicts pages when the table fills up, but no sessions or counters.
const pages = new Keyv({ store: new KeyvStore({ table }) })
pages.on('error', console.error) // otherwise, a failure looks like a miss

const limitLogins = rateLimit({
  store: new RateLimitStore({ table, prefix: 'rate/login/' }),
  windowMs: 60_000,
  limit: 5,
  message: 'Too many attempts. Try again in a minute.\n',
})

const app = express() // version 5 handles the errors of async functions
app.use(session({
  store: new SessionStore({ table }),
  secret,
  resave: false,
  saveUninitialized: false,
  cookie: { sameSite: 'lax' },
}))

app.post('/login', limitLogins, express.urlencoded(), async (req, res) => {
  // Replace this check with your own.
  const { user, password } = req.body ?? {}
  if (user !== 'ann' || password !== 'secret') {
    return res.status(403).type('text').send('The user or the password is wrong.\n')
  }

  await promisify(req.session.regenerate).call(req.session) // an ID from before the login must not become valid
  req.session.user = user
  await promisify(req.session.save).call(req.session) // the next request may reach another process
  res.redirect('/')
})

app.post('/logout', async (req, res) => {
  // If the session remained, a slow request could save the user again.
  await promisify(req.session.destroy).call(req.session)
  res.redirect('/')
})

app.get('/', (req, res) => {
  const { user } = req.session
  res.type('text').send(user ? `You are logged in as ${user}.\n` : 'You are not logged in.\n')
})

app.get('/report', async (req, res) => {
  let page = await pages.get('report')
  if (page === undefined) {
    page = `This report was computed at ${new Date().toISOString()}.\n`
    await pages.set('report', page, 900_000)
  }
  res.type('text').send(page)
})

app.listen(process.env.PORT, '127.0.0.1', (error) => {
  if (error) throw error
})
