// The connections of a process to the nodes of a group. The driver's pool does not serve here: it knows one address,
// and has one time limit for a busy pool and a silent node.

import { setTimeout as sleep } from 'node:timers/promises'
import type { ClientConfig } from 'pg'
import { type Call, endAfterPause, timeUntil } from './call'
import { Connection, ConnectionLost, NoAnswer, PROBE, type Row } from './connection'
import { lateError, TableError } from './errors'
import { Permits } from './permits'

const NOT_READY = '55000'
const NO_FUNCTION = '42883'
const PAUSE = 100 // milliseconds after each node has failed once
const MAX_CAUSES = 10 // in one error message
const TRUSTED_IDLE = 10_000 // milliseconds after which a connection may have died unnoticed, as in a frozen process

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
  #unansweredSince = Infinity // when the first attempt began that timed out since the node's last answer
  #closed = false

  constructor(configs: ClientConfig[], maxConnections: number, timeLimit: number) {
    this.#configs = configs
    this.#permits = new Permits(maxConnections)
    this.timeLimit = timeLimit
    this.#silence = 0.4 * timeLimit
    this.readLimit = Math.ceil(0.75 * this.#silence)
  }

  /** Runs a statement. If its node fails, the next one gets it, unless a 'write' might then run twice. */
  query(sql: string, values: Row, call: Call, kind: Kind): Promise<Row[]> {
    return this.#permits.run(call, () => this.#tryNodes(sql, values, call, kind))
  }

  /** Closes the idle connections, and the others after their statements. */
  close(): void {
    this.#closed = true
    this.#closeIdle()
  }

  async #tryNodes(sql: string, values: Row, call: Call, kind: Kind): Promise<Row[]> {
    const end = endAfterPause(call.end)
    const causes = new Set<string>() // the last one may be a mere timeout, or come from a dead node
    let code = '08006'

    for (let attempt = 1; performance.now() < end && !this.#closed; attempt++) {
      const began = performance.now()
      const node = this.#current
      let connection: Connection | undefined
      try {
        connection = (await this.#takeIdle(end)) ?? (await Connection.open(this.#configs[node], this.#nextLimit(end)))
        return await run(connection, sql, values, endAfterPause(kind === 'write' ? end : this.#nextLimit(end)))
      } catch (error) {
        if (error instanceof ConnectionLost) {
          call.unanswered ||= connection !== undefined && kind !== 'read'
          if (error instanceof NoAnswer && !this.#hasBeenSilent(node, began, end)) break
        } else if (hasCode(error, NOT_READY)) {
          code = NOT_READY
        } else {
          throw error
        }
        causes.add(error.message)
      } finally {
        if (connection && !connection.ended) this.#keep(node, connection)
      }

      this.#leave(node)
      if (call.unanswered && kind === 'write') break
      if (attempt % this.#configs.length === 0) await sleep(Math.min(PAUSE, timeUntil(end)))
    }

    if (this.#closed) throw new TableError('08003', 'the table has been closed.')
    if (causes.size === 0) throw lateError()
    const problem = call.unanswered ? 'raftproxy did not answer' : 'no node of raftproxy is available'
    const errors = [...causes].slice(0, MAX_CAUSES).join('; ')
    throw new TableError(code, `${problem}. Check the URL, and run raftproxy status. The errors were: ${errors}`)
  }

  /**
   * Notes an attempt that has timed out, and reports whether its node has had the whole time of silence. A call that
   * comes late from a queue proves nothing alone, but a series of such calls does.
   */
  #hasBeenSilent(node: number, began: number, end: number): boolean {
    if (node !== this.#current) return true // another call has seen it fail
    this.#unansweredSince = Math.min(this.#unansweredSince, began)
    return end - this.#unansweredSince >= this.#silence
  }

  #nextLimit(end: number): number {
    return Math.min(end, performance.now() + this.#silence)
  }

  /** Returns a connection that is still alive, so that a write on it does not end with an unknown outcome. */
  async #takeIdle(end: number): Promise<Connection | undefined> {
    this.#idle = this.#idle.filter((connection) => !connection.ended)
    const connection = this.#idle.pop()
    if (!connection || Date.now() - connection.idleSince < TRUSTED_IDLE) return connection

    const isAlive = await connection.responds(Math.min(end, performance.now() + 0.1 * this.timeLimit))
    return isAlive ? connection : undefined
  }

  /** Keeps a connection on which the node has answered. */
  #keep(node: number, connection: Connection): void {
    if (node !== this.#current || this.#closed) return connection.close()
    connection.idleSince = Date.now()
    this.#unansweredSince = Infinity
    this.#idle.push(connection)
  }

  /** Moves to the node after a failed one, unless another call has already done so. */
  #leave(node: number): void {
    if (node !== this.#current) return
    this.#current = (node + 1) % this.#configs.length
    this.#unansweredSince = Infinity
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
    await connection.query(PROBE, [], end)
  } catch (error) {
    if (!hasCode(error, NO_FUNCTION)) throw error
    const advice = 'Use the port of raftproxy, which is 6432 by default.'
    throw new TableError(NO_FUNCTION, `the URL leads to PostgreSQL itself. ${advice}`)
  }
  throw new TableError(NO_FUNCTION, 'the node of raftproxy is too old. Upgrade all nodes to version 1.1.0 or later.')
}
