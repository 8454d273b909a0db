// Fills a cache of Keyv with setMany, and clears it while a visitor reads. The argument is the URL of a node.

import { performance } from 'node:perf_hooks'
import process from 'node:process'
import { setTimeout as sleep } from 'node:timers/promises'
import Keyv from 'keyv6'
import { Table } from 'raftproxy-stores'
import { KeyvStore } from 'raftproxy-stores/keyv'

const VALUES = 100_000
const LIST = 1000

// Without a listener for errors, Keyv 6 throws them.
const cache = new Keyv({ store: new KeyvStore({ table: new Table({ url: process.argv[2], secret: 'test' }) }) })
const report = (call, ms) => process.stdout.write(`${call}\t${Math.round(ms)}\n`)

async function timeOf(work) {
  const began = performance.now()
  await work()
  return performance.now() - began
}

const times = []
for (let first = 0; first < VALUES; first += LIST) {
  const entries = Array.from({ length: LIST }, (_, i) => ({ key: `page ${first + i}`, value: 'x'.repeat(100) }))
  times.push(await timeOf(() => cache.setMany(entries)))
}
report(`setMany of ${LIST} values, median`, times.sort((a, b) => a - b)[times.length / 2])

let clearTime
let slowestGet = 0
void timeOf(() => cache.clear()).then((ms) => (clearTime = ms))
for (; clearTime === undefined; await sleep(20)) {
  slowestGet = Math.max(slowestGet, await timeOf(() => cache.get('page 0')))
}
report(`clear of ${VALUES} values`, clearTime)
report('the slowest get meanwhile', slowestGet)
