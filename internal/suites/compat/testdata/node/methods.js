// Runs the cases of TestDriverMethods, one from each line of the standard input.
'use strict'
const assert = require('assert').strict
const { readFileSync } = require('fs')
const { Client } = require('pg')
const Cursor = require('pg-cursor')

// Each method returns the rows that it has read.
const methods = {
  query: async (db, text, values) => (await db.query(text, values)).rows,
  rows: async (db, text, values) => (await db.query({ text, values, rows: 2 })).rows,
  cursor: async (db, text, values) => {
    const cursor = db.query(new Cursor(text, values))
    const all = []
    for (let rows; (rows = await cursor.read(2)).length > 0;) all.push(...rows)
    await cursor.close()
    return all
  },
  closedCursor: async (db, text, values) => {
    const cursor = db.query(new Cursor(text, values))
    const rows = await cursor.read(2)
    await cursor.close()
    return rows
  }
}

// A write fails in a row that the cursor has not read. The commit must report it, and leave the rows unchanged.
async function failureAfterClose (db) {
  await db.query('BEGIN')
  await methods.closedCursor(db, `WITH changed AS (UPDATE cfg SET v = 'lost' RETURNING id)
    SELECT raftable_on_commit('lost' || nullif(id, 9), 'v') FROM changed ORDER BY id`)
  await assert.rejects(db.query('COMMIT'), { code: '22004' })
  assert.equal((await db.query("SELECT FROM cfg WHERE v = 'lost'")).rowCount, 0)
}

async function main () {
  const db = new Client()
  await db.connect()
  for (const line of readFileSync(0, 'utf8').trim().split('\n')) {
    const [method, mode, prefix, sql] = line.split('\t')
    if (mode === 'transaction') await db.query('BEGIN')
    for (const team of [1, 2]) {
      assert.equal((await methods[method](db, sql, [prefix, team])).length, method === 'closedCursor' ? 2 : 5, line)
    }
    if (mode === 'transaction') await db.query('COMMIT')
  }
  await failureAfterClose(db)
  await db.end()
}

main().catch((e) => { console.error(e); process.exit(1) })
