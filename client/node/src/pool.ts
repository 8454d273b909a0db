// The connections of a process to the nodes of a group. The driver's pool does not serve here: it knows one address,
// and has one time limit for a busy pool and a silent node.

import { setTimeout as sleep } from 'node:timers/promises'
import type { ClientConfig } from 'pg'
import { timeUntil } from './call'
import { Connection, type Login, NoAnswer } from './connection'

const TRUSTED_IDLE = 10_000 // milliseconds after which a connection may have died unnoticed, as in a frozen process
const RETURN_PAUSE = 1000 // milliseconds between two attempts to return to the primary

/**
 * All connections lead to one node until it fails, and then to the next.
 *
 * A login needs a PostgreSQL server, but the table needs no primary. So while there is none, new connections ask for a
 * standby, and the pool tries to return in the background.
 */
export class Pool {
  readonly nodes: number
  current = 0
  closed = false

  readonly #configs: ClientConfig[]
  readonly #silence: number
  #idle: Connection[] = [] // all lead to the current node
  #unansweredSince = Infinity // when the first attempt began that timed out since the node's last answer
  #usesStandby = false
  #headStartEnd = 0 // see fallBack
  #return?: Promise<unknown> // the last attempt to return
  #nextReturn = 0 // when the next attempt to return may begin; infinite during an attempt

  constructor(configs: ClientConfig[], silence: number) {
    this.#configs = configs
    this.nodes = configs.length
    this.#silence = silence
  }

  /** Returns the time until which a node may be silent from now on. */
  nextLimit(end: number): number {
    return Math.min(end, performance.now() + this.#silence)
  }

  /** Returns a connection to the current node, or throws ConnectionLost. */
  async take(end: number): Promise<Connection> {
    const node = this.current
    if (this.#usesStandby) {
      this.#beginReturn(node)
      const headStart = timeUntil(Math.min(end, this.#headStartEnd))
      if (headStart > 0) await Promise.race([this.#return, sleep(headStart)])
    }

    // A write on a connection that has died would end with an unknown outcome.
    this.#idle = this.#idle.filter((connection) => !connection.ended)
    const idle = node === this.current ? this.#idle.pop() : undefined
    if (!idle) return this.#open(node, end)
    const isRecent = Date.now() - idle.idleSince < TRUSTED_IDLE
    const isAlive = isRecent || (await idle.responds(Math.min(end, performance.now() + this.#silence / 4)))
    return isAlive ? idle : this.#open(node, end)
  }

  /** Keeps a connection on which the node has answered, unless the pool has moved on. */
  keep(node: number, connection: Connection): void {
    if (node !== this.current || this.closed || (connection.onStandby && !this.#usesStandby)) return connection.close()
    connection.idleSince = Date.now()
    this.#unansweredSince = Infinity
    this.#idle.push(connection)
  }

  /**
   * Notes an attempt that has timed out, and reports whether its node has had the whole time of silence. A call that
   * comes late from a queue proves nothing alone, but a series of such calls does.
   */
  hasBeenSilent(node: number, began: number, end: number): boolean {
    if (node !== this.current) return true // another call has seen it fail
    this.#unansweredSince = Math.min(this.#unansweredSince, began)
    return end - this.#unansweredSince >= this.#silence
  }

  /** Moves to the node after a failed one, unless another call has already done so. */
  leave(node: number): void {
    if (node !== this.current) return
    this.current = (node + 1) % this.nodes
    this.#unansweredSince = Infinity
    this.#closeIdle()
  }

  /**
   * Lets new connections ask for a standby. The first attempt to return gets a head start. The failed node may have
   * been on a standby's machine, and the other nodes then need a moment to notice that this standby is gone.
   */
  fallBack(): void {
    if (this.#usesStandby) return
    this.#usesStandby = true
    this.#headStartEnd = performance.now() + this.#silence / 8
  }

  /** Closes the idle connections, and the others after their statements. */
  close(): void {
    this.closed = true
    this.#closeIdle()
  }

  async #open(node: number, end: number): Promise<Connection> {
    if (!this.#usesStandby) return this.#logIn(node, end, 'usual')
    try {
      return await this.#logIn(node, end, 'standby')
    } catch (refusal) {
      if (refusal instanceof NoAnswer) throw refusal

      // PgBouncer refuses the option, for example. The usual login shows the real error, unless it is held.
      return this.#logIn(node, end, 'usual').catch((error) => {
        if (!(error instanceof NoAnswer)) throw error
        throw new NoAnswer(`${error.message}, and the login on a standby has failed: ${(refusal as Error).message}`)
      })
    }
  }

  async #logIn(node: number, end: number, login: Login): Promise<Connection> {
    const connection = await Connection.open(this.#configs[node], this.nextLimit(end), login)
    if (this.#usesStandby && login !== 'standby') { // there is a primary again
      this.#usesStandby = false
      this.#closeIdle()
    }
    return connection
  }

  /** Tries the usual login in the background, if that is due. */
  #beginReturn(node: number): void {
    if (performance.now() < this.#nextReturn) return
    this.#nextReturn = Infinity
    this.#return = this.#logIn(node, Infinity, 'background').then(
      (connection) => {
        this.keep(node, connection)
        this.#nextReturn = 0
      },
      () => (this.#nextReturn = performance.now() + RETURN_PAUSE),
    )
  }

  #closeIdle(): void {
    for (const connection of this.#idle.splice(0)) connection.close()
  }
}
