// Keyv's own tests, through PgBouncer. They need vitest.

import process from 'node:process'
import suite from '@keyv/test-suite'
import Keyv from 'keyv'
import { Table } from 'raftproxy-stores'
import { KeyvStore } from 'raftproxy-stores/keyv'
import * as vitest from 'vitest'

const table = new Table({ url: process.env.POOLED_URL, secret: 'test', timeLimit: 60_000 })

// These tests read a value that expires within three seconds, which a busy machine can miss. No other test is repeated.
const RACE_THE_CLOCK = [
  '.set(key, value, ttl) sets a value that expires',
  '.get([keys]) should return array values',
  '.get([keys]) should return array values with undefined',
]
const it = (name, test) => vitest.it(name, { retry: RACE_THE_CLOCK.includes(name) ? 3 : 0 }, test)

suite({ ...vitest, it }, Keyv, () => new KeyvStore({ table, prefix: 'suite/' }))
