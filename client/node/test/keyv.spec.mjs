// Keyv's own tests, through PgBouncer. They need vitest.

import process from 'node:process'
import suite from '@keyv/test-suite'
import Keyv from 'keyv'
import { Table } from 'raftproxy-stores'
import { KeyvStore } from 'raftproxy-stores/keyv'
import * as vitest from 'vitest'

const table = new Table({ url: process.env.POOLED_URL, secret: 'test', timeLimit: 60_000 })
suite(vitest, Keyv, () => new KeyvStore({ table, prefix: 'suite/' }))
