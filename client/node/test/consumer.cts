// A CommonJS module that uses the installed package. tsc checks it, and turns the imports into calls of require.

import { rateLimit } from 'express-rate-limit'
import session from 'express-session'
import Keyv from 'keyv'
import { Table } from 'raftproxy-stores'
import { KeyvStore } from 'raftproxy-stores/keyv'
import { RateLimitStore } from 'raftproxy-stores/rate-limit'
import { SessionStore } from 'raftproxy-stores/session'

const table = new Table({ secret: 'test' })
session({ store: new SessionStore({ table }), secret: 'test', resave: false, saveUninitialized: false })
rateLimit({ store: new RateLimitStore({ table }) })
new Keyv(new KeyvStore({ table }))

// @ts-expect-error The table is required.
export const withoutTable = () => new SessionStore({})
