import { setTimeout as sleep } from 'node:timers/promises'
import type { Call } from './call'
import { type Entry, isCurrent, type Sealed, ttlUntil } from './entries'
import { TableError } from './errors'
import { Lane, shared } from './lane'
import type { Operation } from './turn'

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

interface Addition {
  amount: number
  ttl: string
}

/** The operations of sessions and counters. */
export class MainLane extends Lane {
  async get(key: string): Promise<Sealed | undefined> {
    return this.unseal(key, await this.read(key))
  }

  /** Stores an entry, and returns the key's entry afterwards. */
  set(key: string, entry: Entry): Promise<Sealed> {
    return this.order.run(key, this.#set, entry)
  }

  readonly #set = shared<Entry, Sealed>('write', (key, all, call) => this.setNow(key, all[all.length - 1], call))

  /** Atomically changes an existing entry. If `change` would keep the entry in `memory`, nothing is sent. */
  async update(key: string, memory: Memory, change: Change): Promise<void> {
    if (!isCurrent(memory.known) || change(memory.known)) await this.order.run(key, this.#update, { memory, change })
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
    let old = isCurrent(known) ? known : await this.getNow(key, call)
    for (let conflicts = 0; old; conflicts++) {
      const entry = change(old)
      if (entry === old) return old

      const sealed = this.seal(key, entry)
      if (await this.statements.swap(key, old.text, sealed.text, ttlUntil(entry.deadline), call)) return sealed

      if (conflicts > 0) {
        const pause = Math.random() * Math.min(100, 5 * conflicts)
        if (performance.now() + pause >= call.waitEnd) {
          throw new TableError('40001', 'too many processes are changing this session.')
        }
        await sleep(pause)
      }

      old = await this.getNow(key, call)
      if (old?.text === sealed.text) return old // a node has failed after it had applied the swap
    }
    return undefined
  }

  /** Adds to a counter, and returns the sum. `ttl` applies if the counter is new. */
  async add(key: string, amount: number, ttl: string): Promise<number> {
    return this.order.run(key, this.#add, { amount, ttl })
  }

  /** Each addition has its own outcome. If a turn failed as a whole, it could repeat additions that have counted. */
  readonly #add: Operation<Addition, Promise<number>> = {
    effect: 'addition',
    run: async (key, additions, call) => {
      const sums = additions.map(({ amount, ttl }) => this.statements.add(key, amount, ttl, call))
      await Promise.allSettled(sums)
      return sums
    },
  }

  /** Deletes a key without a condition. */
  remove(key: string): Promise<void> {
    return this.order.run(key, this.#remove, undefined)
  }

  readonly #remove = shared<void, void>('write', (key, _, call) => this.statements.remove(key, call))
}
