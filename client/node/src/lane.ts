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

interface Update {
  known?: Sealed
  change: Change
}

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

const isCurrent = (entry?: Sealed): entry is Sealed => entry !== undefined && entry.deadline > Date.now()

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

  readonly #read = shared<void, Text>('read', (key, _, call) => this.#statements.get(key, call))

  /** Stores an entry, and returns the key's entry afterwards. */
  set(key: string, entry: Entry): Promise<Sealed> {
    return this.#order.run(key, this.#set, entry)
  }

  /** Like `set`, but deletes the key before it throws NoRoomError, so that the old value does not remain. */
  setOrRemove(key: string, entry: Entry): Promise<Sealed> {
    return this.#order.run(key, this.#setOrRemove, entry)
  }

  readonly #set = shared<Entry, Sealed>('write', (key, entries, call) => this.#storeLast(key, entries, call))

  readonly #setOrRemove = shared<Entry, Sealed>('write', async (key, entries, call) => {
    try {
      return await this.#storeLast(key, entries, call)
    } catch (error) {
      if (error instanceof NoRoomError) await this.#statements.remove(key, call)
      throw error
    }
  })

  async #storeLast(key: string, entries: Entry[], call: Call): Promise<Sealed> {
    const sealed = seal(this.#secrets[0], key, entries[entries.length - 1])
    await this.#statements.set(key, sealed.text, ttlUntil(sealed.deadline), call)
    return sealed
  }

  /**
   * Atomically changes an existing entry, and returns the key's entry afterwards. `known` is an earlier entry of the
   * key, which saves a read if it is still current. If `change` would keep that entry, nothing is sent.
   */
  async update(key: string, known: Sealed | undefined, change: Change): Promise<Sealed | undefined> {
    if (isCurrent(known) && !change(known)) return known
    return this.#order.run(key, this.#update, { known, change })
  }

  readonly #update = shared<Update, Sealed | undefined>('write', async (key, updates, call) => {
    const read = async () => unseal(this.#secrets, key, await this.#statements.get(key, call))
    const [{ known }] = updates
    let old = isCurrent(known) ? known : await read()
    for (let conflicts = 0; old; conflicts++) {
      const entry = updates.reduce<Entry>((before, { change }) => change(before) ?? before, old)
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

      old = await read()
      if (old?.text === sealed.text) return old // a node has failed after it had applied the swap
    }
    return undefined
  })

  /** Adds to a counter, and returns the sum. `ttl` applies if the counter is new. */
  add(key: string, amount: number, ttl: string): Promise<number> {
    return this.#order.run(key, this.#add, { amount, ttl })
  }

  readonly #add: Operation<Addition, number> = {
    effect: 'addition',
    run: async (key, additions, call) => {
      const total = additions.reduce((sum, { amount }) => sum + amount, 0)
      let sum = (await this.#statements.add(key, total, additions[0].ttl, call)) - total
      return additions.map(({ amount }) => (sum += amount))
    },
  }

  /** Deletes a key, and reports whether this call has removed an entry. Only one call can win the swap. */
  delete(key: string): Promise<boolean> {
    return this.#order.run(key, this.#delete, undefined)
  }

  readonly #delete: Operation<void, boolean> = {
    effect: 'write',
    run: async (key, all, call) => {
      const removed = await this.#take(key, call)
      return all.map((_, i) => removed && i === 0)
    },
  }

  async #take(key: string, call: Call): Promise<boolean> {
    for (let round = 0; round < DELETE_ROUNDS; round++) {
      const text = await this.#statements.get(key, call)
      if (text === null) return false
      if (await this.#statements.removeIf(key, text, call)) return unseal(this.#secrets, key, text) !== undefined
    }
    await this.#statements.remove(key, call) // other processes keep changing the value
    return false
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
