// The SQL of the stores, and the rules for each statement: whether calls may share it, and whether it may be repeated.

import { Batcher, type Call } from './batcher'
import type { Row } from './connection'
import { NoRoomError, outcomeUnknown, OutcomeUnknownError, type TableError } from './errors'
import type { Kind, Nodes } from './nodes'

const SWAP = 'raftable_cas(?, ?, ?, ?)'
const PAGE = 10_000 // keys that clear() deletes with one statement

type Text = string | null

/** Each `end` is the time of performance.now() by which the call must end. */
export class Statements {
  readonly #nodes: Nodes
  readonly #getCall: string
  readonly #gets = new Batcher<Text>((calls) => this.#sendGets(calls))
  readonly #swaps = new Batcher<boolean>((calls) => this.#sendSwaps(calls))

  constructor(nodes: Nodes) {
    this.#nodes = nodes
    this.#getCall = `raftable(?, timeout_ms => ${nodes.readLimit})` // the time limit makes it linearizable
  }

  get(key: string, end: number): Promise<Text> {
    return this.#mayShare(end) ? this.#gets.add([key], end) : this.#getAlone([key], end)
  }

  /**
   * Replaces the text `old`, and reports whether it did. Both texts must be unique, so that a read can verify the swap,
   * and a late copy fails. A swap that was repeated on the next node can report false although it has taken effect.
   */
  swap(key: string, old: Text, text: Text, ttl: string, end: number): Promise<boolean> {
    const values = [key, old, text, ttl]
    return this.#mayShare(end) ? this.#swaps.add(values, end) : this.#swapAlone(values, end)
  }

  /** It is never repeated: a suspended node could later overwrite a newer value, or revive a deleted one. */
  async set(key: string, text: Text, ttl: string, end: number): Promise<void> {
    await this.#select(['raftable_expiring(?, ?, ?)'], [key, text, ttl], end, 'write')
  }

  /** Returns the sum. It is never repeated, because it could count twice. */
  async add(key: string, n: number, ttl: string, end: number): Promise<number> {
    const [sum] = await this.#select(['raftable_add(?, ?, ?)'], [key, String(n), ttl], end, 'write')
    return Number(sum)
  }

  /** Returns the text that the key had just before. */
  async delete(key: string, end: number): Promise<Text> {
    const [text] = await this.#select([this.#getCall, 'raftable(?, NULL)'], [key, key], end, 'repeatable write')
    return text
  }

  /** Deletes a page of the keys with a prefix, and reports whether more may remain. */
  async deletePage(prefix: string, end: number): Promise<boolean> {
    await this.#getAlone([prefix], end) // the node catches up, because a list is local

    const page = `SELECT key FROM raftable() WHERE starts_with(key, $1) LIMIT ${PAGE}`
    const rows = await this.#nodes.query(`SELECT raftable(key, NULL) FROM (${page}) AS page`, [prefix], end, 'write')
    return rows.length === PAGE
  }

  /** A shared statement has the earliest end of its calls. So a call that is short of time must not join one. */
  #mayShare(end: number): boolean {
    return end - performance.now() > 0.9 * this.#nodes.timeLimit
  }

  async #getAlone(values: Row, end: number): Promise<Text> {
    const [text] = await this.#select([this.#getCall], values, end, 'read')
    return text
  }

  async #swapAlone(values: Row, end: number): Promise<boolean> {
    const [done] = await this.#select([SWAP], values, end, 'repeatable write')
    return done === 't'
  }

  async #sendGets(calls: Call<Text>[]): Promise<void> {
    try {
      const texts = await this.#selectShared(this.#getCall, calls, 'read')
      calls.forEach((call, i) => call.resolve(texts[i]))
    } catch (error) {
      if (calls.length === 1 || !(error instanceof NoRoomError)) throw error
      // Together, the values are too large for one result.
      for (const call of calls) call.resolve(this.#getAlone(call.values, call.end))
    }
  }

  async #sendSwaps(calls: Call<boolean>[]): Promise<void> {
    try {
      const results = await this.#selectShared(SWAP, calls, 'repeatable write')
      calls.forEach((call, i) => call.resolve(results[i] === 't'))
    } catch (error) {
      if (calls.length === 1 || error instanceof OutcomeUnknownError) throw error
      for (const call of calls) call.resolve(this.#recoverSwap(call))
    }
  }

  /** Completes a swap whose shared statement was refused. The swaps before the refused one have taken effect. */
  async #recoverSwap({ values, end }: Call<boolean>): Promise<boolean> {
    const [key, old, text] = values
    let current: Text
    try {
      current = await this.get(key as string, end)
    } catch (error) {
      throw outcomeUnknown(error as TableError)
    }
    return current === old ? this.#swapAlone(values, end) : current === text
  }

  #selectShared<Result>(column: string, calls: Call<Result>[], kind: Kind): Promise<Row> {
    const end = Math.min(...calls.map((call) => call.end))
    return this.#select(calls.map(() => column), calls.flatMap((call) => call.values), end, kind)
  }

  /** Returns the results of function calls that have a ? for each value. */
  async #select(columns: string[], values: Row, end: number, kind: Kind): Promise<Row> {
    let n = 0
    const sql = `SELECT ${columns.join(', ')}`.replaceAll('?', () => `$${++n}`)
    const [row] = await this.#nodes.query(sql, values, end, kind)
    return row
  }
}
