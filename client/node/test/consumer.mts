// An ES module that uses the installed package. tsc checks it.

import { rateLimit } from 'express-rate-limit'
import session from 'express-session'
import Keyv from 'keyv'
import { NoRoomError, Table } from 'raftproxy-stores'
import { KeyvStore } from 'raftproxy-stores/keyv'
import { RateLimitStore } from 'raftproxy-stores/rate-limit'
import { SessionStore } from 'raftproxy-stores/session'

const table = new Table({ url: 'postgres://db1,db2/app', secret: ['new', 'old'], connection: { ssl: true } })
session({ store: new SessionStore({ table }), secret: 'test' })
rateLimit({ store: new RateLimitStore({ table }) })
new Keyv({ store: new KeyvStore({ table }) }).on('error', (error) => error instanceof NoRoomError && error.code)

// @ts-expect-error The secret is required.
new Table({})
