'use strict'
// Follows the table from one node to the next, and prints the copy that it has made.
const { Client } = require('pg')

async function main () {
  const nodes = process.env.NODES.split(' ')
  const copy = new Map()
  let since = 1 // too long ago: the first answer is an error
  for (let turn = 0; !copy.has('end'); turn++) {
    const db = new Client({ port: Number(nodes[turn % nodes.length]) })
    await db.connect()
    await db.query('SELECT raftable($1, $2)', ['connected', turn])
    for (let i = 0; i < 10 && !copy.has('end'); i++) {
      try {
        const changes = await db.query('SELECT revision, key, value FROM raftable_changes($1, timeout_ms => 1000)', [since])
        for (const { revision, key, value } of changes.rows) {
          if (key === null) since = revision
          else if (value === null) copy.delete(key)
          else copy.set(key, value)
        }
      } catch (e) {
        if (e.code !== '72000') throw e
        copy.clear()
        since = null
      }
    }
    await db.end()
  }
  console.log(JSON.stringify(Object.fromEntries(copy)))
}

main().catch((e) => { console.error(e); process.exit(1) })
