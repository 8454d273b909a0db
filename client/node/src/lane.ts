// The operations of the stores. docs/dev/stores.md has their contract.

import { setTimeout as sleep } from 'node:timers/promises'
import { Call } from './call'
import { type Entry, seal, type Sealed, ttlUntil, unseal } from './entries'
import { NoRoomError, TableError } from './errors'
import type { Nodes } from './nodes'
import { type Operation, Order } from './order'
import { Statements, type Text } from './statements'

const DELETE_ROUNDS = 3 // swaps that a deletion may lose before it deletes without a condition

/** Returns the entry that replaces `old`, or undefined to keep it. */
export type Change = (old: Entry) => Entry | undefined

/** The entry that a caller has last read or written. It saves a read if it is still current. */
export interface Memory {
  known?: Sealed
}

interface Update {
  memory: Memory
  change: Change
}

/** A call of a cache. An entry stands for a set. */
type Step = Entry | 'get' | 'delete'

interface Addition {
  amount: number
  ttl: string
}

/** Returns an operation whose consecutive calls have one result. */
function shared<Argument, Result>(
  effect: 'read' | 'write', run: (key: string, all: Argument[], call: Call) => Promise<Result>,
): Operation<Argument, Result> {
  return { effect, run: async (key, all, call) => Array(all.length).fill(await run(key, all, call)) }
}

function isCurrent<Kind extends Entry>(entry?: Kind): entry is Kind {
  return entry !== undefined && entry.deadline > Date.now()
}

/** A way to the table with its own queues, so that its backlog delays no other lane. Lanes must share no key. */
export class Lane {
  readonly #statements: Statements
  readonly #order: Order
  readonly #secrets: readonly string[]
  readonly #timeLimit: number

  constructor(nodes: Nodes, maxConnections: number, secrets: readonly string[]) {
    this.#statements = new Statements(nodes, maxConnections)
    this.#order = new Order(nodes.timeLimit)
    this.#secrets = secrets
    this.#timeLimit = nodes.timeLimit
  }

  /** Returns the text of a key, which need not have a signature. */
  read(key: string): Promise<Text> {
    return this.#order.run(key, this.#read, undefined)
  }

  async get(key: string): Promise<Sealed | undefined> {
    return unseal(this.#secrets, key, await this.read(key))
  }

  /** Like `get`, for a key that `setOrRemove` writes. */
  getCached(key: string): Promise<Entry | undefined> {
    return this.#order.join(key, this.#steps, 'get') ?? this.get(key)
  }

  readonly #read = shared<void, Text>('read', (key, _, call) => this.#statements.get(key, call))

  async #getNow(key: string, call: Call): Promise<Sealed | undefined> {
    return unseal(this.#secrets, key, await this.#statements.get(key, call))
  }

  /** Stores an entry, and returns the key's entry afterwards. */
  set(key: string, entry: Entry): Promise<Sealed> {
    return this.#order.run(key, this.#set, entry)
  }

  readonly #set = shared<Entry, Sealed>('write', async (key, entries, call) => {
    const sealed = seal(this.#secrets[0], key, entries[entries.length - 1])
    await this.#statements.set(key, sealed.text, ttlUntil(sealed.deadline), call)
    return sealed
  })

  /** Like `set`, but deletes the key before it throws NoRoomError, so that the old value does not remain. */
  async setOrRemove(key: string, entry: Entry): Promise<void> {
    await this.#order.run(key, this.#steps, entry)
  }

  /**
   * A waiting set determines the results of the gets and deletes after it. So they join it, and only the last state is
   * written. Otherwise a busy key would need a round trip for each call. Each result is the entry before its step.
   */
  readonly #steps: Operation<Step, Entry | undefined> = {
    effect: 'write',
    run: async (key, steps, call) => {
      const results: (Entry | undefined)[] = []
      let entry: Entry | undefined
      let hasSet = false
      for (const step of steps) {
        if (typeof step === 'object') {
          results.push(undefined)
          entry = step
          hasSet = true
        } else if (hasSet) {
          results.push(isCurrent(entry) ? entry : undefined)
          if (step === 'delete') entry = undefined
        } else { // the set has failed
          results.push(await (step === 'get' ? this.#getNow(key, call) : this.#take(key, call)))
        }
      }
      if (!hasSet) return results

      try {
        await (entry ? this.#set.run(key, [entry], call) : this.#statements.remove(key, call))
      } catch (error) {
        const isLastAttempt = steps.length === 1 // several steps are repeated one by one
        if (error instanceof NoRoomError && isLastAttempt) await this.#statements.remove(key, call)
        throw error
      }
      return results
    },
  }

  /** Atomically changes an existing entry. If `change` would keep the entry in `memory`, nothing is sent. */
  async update(key: string, memory: Memory, change: Change): Promise<void> {
    if (!isCurrent(memory.known) || change(memory.known)) await this.#order.run(key, this.#update, { memory, change })
  }

  readonly #update = shared<Update, void>('write', async (key, updates, call) => {
    // An entry that has expired deletes the key, so the later changes find nothing.
    const changeAll = (old: Entry) =>
      updates.reduce((entry, { change }) => (isCurrent(entry) && change(entry)) || entry, old)
    const known = await this.#swap(key, updates[0].memory.known, changeAll, call)
    for (const { memory } of updates) memory.known = known
  })

  /** Repeats a swap until it wins, and returns the key's entry afterwards. */
  async #swap(key: string, known: Sealed | undefined, change: (old: Entry) => Entry, call: Call) {
    let old = isCurrent(known) ? known : await this.#getNow(key, call)
    for (let conflicts = 0; old; conflicts++) {
      const entry = change(old)
      if (entry === old) return old

      const sealed = seal(this.#secrets[0], key, entry)
      if (await this.#statements.swap(key, old.text, sealed.text, ttlUntil(entry.deadline), call)) return sealed

      if (conflicts > 0) {
        const pause = Math.random() * Math.min(100, 5 * conflicts)
        if (performance.now() + pause >= call.waitEnd) {
          throw new TableError('40001', 'too many processes are changing this session.')
        }
        await sleep(pause)
      }

      old = await this.#getNow(key, call)
      if (old?.text === sealed.text) return old // a node has failed after it had applied the swap
    }
    return undefined
  }

  /** Adds to a counter, and returns the sum. `ttl` applies if the counter is new. */
  async add(key: string, amount: number, ttl: string): Promise<number> {
    return this.#order.run(key, this.#add, { amount, ttl })
  }

  /** Each addition has its own outcome. If a turn failed as a whole, it could repeat additions that have counted. */
  readonly #add: Operation<Addition, Promise<number>> = {
    effect: 'addition',
    run: async (key, additions, call) => {
      const sums = additions.map(({ amount, ttl }) => this.#statements.add(key, amount, ttl, call))
      await Promise.allSettled(sums)
      return sums
    },
  }

  /** Deletes a key, and reports whether this call has removed an entry. Only one call can win the swap. */
  async delete(key: string): Promise<boolean> {
    const removed = this.#order.join(key, this.#steps, 'delete') ?? this.#order.run(key, this.#delete, undefined)
    return (await removed) !== undefined
  }

  readonly #delete: Operation<void, Entry | undefined> = {
    effect: 'write',
    run: async (key, _, call) => [await this.#take(key, call)], // the later calls find nothing
  }

  /** Deletes a key, and returns the entry that this call has removed. */
  async #take(key: string, call: Call): Promise<Entry | undefined> {
    for (let round = 0; round < DELETE_ROUNDS; round++) {
      const text = await this.#statements.get(key, call)
      if (text === null || (await this.#statements.removeIf(key, text, call))) return unseal(this.#secrets, key, text)
    }
    await this.#statements.remove(key, call) // other processes keep changing the value
    return undefined
  }

  /** Deletes a key without a condition. */
  remove(key: string): Promise<void> {
    return this.#order.run(key, this.#remove, undefined)
  }

  readonly #remove = shared<void, void>('write', (key, _, call) => this.#statements.remove(key, call))

  /** Deletes the keys with a prefix. The time limit applies to each page. */
  clear(prefix: string): Promise<void> {
    return this.#order.runForPrefix(prefix, this.#clear)
  }

  readonly #clear = shared<void, void>('write', async (prefix, _, first) => {
    let call = first
    try {
      while (await this.#statements.removePage(prefix, call)) call = new Call(this.#timeLimit)
    } catch (error) {
      throw call.failure(error)
    }
  })
}
