// The connections of a process to the nodes of a group. The driver's pool does not serve here: it knows one address,
// and has one time limit for a busy pool and a silent node.

import { setTimeout as sleep } from 'node:timers/promises'
import type { ClientConfig } from 'pg'
import { Connection, ConnectionLost, type Row } from './connection'
import { outcomeUnknown, TableError } from './errors'
import { Permits } from './permits'

const NOT_READY = '55000'
const NO_FUNCTION = '42883'
const PAUSE = 100 // milliseconds after each node has failed once
const MAX_CAUSES = 10 // in one error message

/**
 * The effect of a statement that a node has received, but not answered. A repeatable write does no harm if it takes
 * effect twice, or much later.
 */
export type Kind = 'read' | 'repeatable write' | 'write'

const hasCode = (error: unknown, code: string): error is TableError =>
  error instanceof TableError && error.code === code

/** A pool of connections. All calls use one node until it fails, and then the next. */
export class Nodes {
  /** The time limit of a linearizable get. The node reports its own problem before it counts as silent. */
  readonly readLimit: number
  readonly timeLimit: number

  readonly #configs: ClientConfig[]
  readonly #silence: number // a node that is silent for this time has failed, which leaves time for two more
  readonly #permits: Permits
  #current = 0
  #idle: Connection[] = [] // all lead to the current node
  #closed = false

  constructor(configs: ClientConfig[], maxConnections: number, timeLimit: number) {
    this.#configs = configs
    this.#permits = new Permits(maxConnections)
    this.timeLimit = timeLimit
    this.#silence = 0.4 * timeLimit
    this.readLimit = Math.ceil(0.75 * this.#silence)
  }

  /**
   * Runs a statement before `end`, a time of performance.now(). If its node fails, the next one gets it, unless a
   * 'write' might then run twice.
   */
  async query(sql: string, values: Row, end: number, kind: Kind): Promise<Row[]> {
    if (!(await this.#permits.acquire(end))) {
      throw new TableError('53300', 'all connections to raftproxy are busy. Check the nodes, or raise maxConnections.')
    }
    try {
      return await this.#tryNodes(sql, values, end, kind)
    } finally {
      this.#permits.release()
    }
  }

  /** Closes the idle connections, and the others after their statements. */
  close(): void {
    this.#closed = true
    this.#closeIdle()
  }

  async #tryNodes(sql: string, values: Row, end: number, kind: Kind): Promise<Row[]> {
    const causes = new Set<string>() // the last one may be a mere timeout, or come from a dead node
    let code = '08006'
    let mayTakeEffect = false

    for (let attempt = 1; performance.now() < end && !this.#closed; attempt++) {
      const node = this.#current
      let connection: Connection | undefined
      try {
        connection = this.#takeIdle() ?? (await Connection.open(this.#configs[node], this.#nextLimit(end)))
        return await run(connection, sql, values, kind === 'write' ? end : this.#nextLimit(end))
      } catch (error) {
        if (error instanceof ConnectionLost) {
          mayTakeEffect ||= connection !== undefined && kind !== 'read'
          causes.add(error.message)
        } else if (hasCode(error, NOT_READY)) {
          causes.add(error.message)
          code = NOT_READY
        } else {
          throw mayTakeEffect ? outcomeUnknown(error as TableError) : error
        }
      } finally {
        if (connection) this.#keep(node, connection)
      }

      this.#leave(node)
      if (mayTakeEffect && kind === 'write') break
      if (attempt % this.#configs.length === 0) await sleep(Math.max(0, Math.min(PAUSE, end - performance.now())))
    }

    const errors = [...causes].slice(0, MAX_CAUSES).join('; ') || 'the time limit has passed'
    const advice = `Check the URL, and run raftproxy status. The errors were: ${errors}`
    if (mayTakeEffect) throw outcomeUnknown(new TableError(code, `raftproxy did not answer. ${advice}`))
    if (this.#closed) throw new TableError('08003', 'the table has been closed.')
    throw new TableError(code, `no node of raftproxy is available. ${advice}`)
  }

  #nextLimit(end: number): number {
    return Math.min(end, performance.now() + this.#silence)
  }

  #takeIdle(): Connection | undefined {
    this.#idle = this.#idle.filter((connection) => !connection.ended)
    return this.#idle.pop()
  }

  #keep(node: number, connection: Connection): void {
    if (node === this.#current && !this.#closed) this.#idle.push(connection)
    else connection.close()
  }

  /** Moves to the node after a failed one, unless another call has already done so. */
  #leave(node: number): void {
    if (node !== this.#current) return
    this.#current = (node + 1) % this.#configs.length
    this.#closeIdle()
  }

  #closeIdle(): void {
    for (const connection of this.#idle.splice(0)) connection.close()
  }
}

/** Runs a statement, and finds the cause if a function is missing. */
async function run(connection: Connection, sql: string, values: Row, end: number): Promise<Row[]> {
  try {
    return await connection.query(sql, values, end)
  } catch (error) {
    if (!hasCode(error, NO_FUNCTION)) throw error
  }

  try {
    await connection.query("SELECT raftable('')", [], end) // every version has this call
  } catch (error) {
    if (!hasCode(error, NO_FUNCTION)) throw error
    const advice = 'Use the port of raftproxy, which is 6432 by default.'
    throw new TableError(NO_FUNCTION, `the URL leads to PostgreSQL itself. ${advice}`)
  }
  throw new TableError(NO_FUNCTION, 'the node of raftproxy is too old. Upgrade all nodes to version 1.1.0 or later.')
}
