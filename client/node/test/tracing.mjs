// The limiter with OpenTelemetry, which must patch the driver before any other module loads it.

import assert from 'node:assert/strict'
import { createRequire } from 'node:module'
import { test } from 'node:test'

const load = createRequire(import.meta.url)
const { PgInstrumentation } = load('@opentelemetry/instrumentation-pg')
const { InMemorySpanExporter, NodeTracerProvider, SimpleSpanProcessor } = load('@opentelemetry/sdk-trace-node')
const spans = new InMemorySpanExporter()
new NodeTracerProvider({ spanProcessors: [new SimpleSpanProcessor(spans)] }).register()
new PgInstrumentation({ addSqlCommenterCommentToQueries: true })
load('pg')

const { RateLimitStore } = await import('raftproxy-stores/rate-limit')
const { newPrefix, tables, times } = await import('./world.mjs')

test('concurrent clients count while OpenTelemetry adds comments to statements', async () => {
  const store = new RateLimitStore({ table: tables[0], prefix: newPrefix() })
  const hits = await times(20, async (i) => (await store.increment(`client${i}`)).totalHits)
  assert.deepEqual(hits, Array(20).fill(1))
  assert.ok(spans.getFinishedSpans().some(({ name }) => name.startsWith('pg.query')), 'the driver is not traced')
})
