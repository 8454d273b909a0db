import type { Call } from './call'
import { type Entry, isCurrent } from './entries'
import { NoRoomError } from './errors'
import { Lane } from './lane'
import type { Operation } from './turn'

const DELETE_ROUNDS = 3 // swaps that a deletion may lose before it deletes without a condition

/** A call of a cache. An entry stands for a set. */
type Step = Entry | 'get' | 'delete'

/** The entry that a get or a delete has found. */
type Found = Entry | undefined

const isSet = (step: Step): step is Entry => typeof step === 'object'

/** Runs steps that begin with a set in memory. It returns their results, and the key's entry afterwards. */
function simulate(steps: Step[]): { results: Found[]; last: Found } {
  const results: Found[] = []
  let last: Found
  for (const step of steps) {
    results.push(!isSet(step) && isCurrent(last) ? last : undefined)
    if (isSet(step)) last = step
    else if (step === 'delete') last = undefined
  }
  return { results, last }
}

/** The operations of caches. */
export class CacheLane extends Lane {
  readonly #lastSets = new Map<string, Entry>() // of each key, unless that set has ended or a clear follows it

  /** A clear can take long, so a get that would only wait for it misses at once. */
  async get(key: string): Promise<Found> {
    if (this.order.isBeingCleared(key) && !this.#lastSets.has(key)) return undefined
    return this.order.join(key, this.#steps, 'get') ?? this.unseal(key, await this.read(key))
  }

  override clear(prefix: string): Promise<void> {
    for (const key of this.#lastSets.keys()) if (key.startsWith(prefix)) this.#lastSets.delete(key)
    return super.clear(prefix)
  }

  /** Stores an entry. It deletes the key before it throws NoRoomError, so that the old value does not remain. */
  async set(key: string, entry: Entry): Promise<void> {
    this.#lastSets.set(key, entry)
    try {
      await this.order.run(key, this.#steps, entry)
    } finally {
      if (this.#lastSets.get(key) === entry) this.#lastSets.delete(key)
    }
  }

  /**
   * A waiting set determines the results of the gets and deletes after it. So they join it, and only the last state is
   * written. Otherwise a busy key would need a round trip for each call. For example, set 1, get, set 2 and get become
   * one write of 2, and the gets return 1 and 2.
   */
  readonly #steps: Operation<Step, Found> = {
    effect: 'write',
    run: async (key, all, call, isLastAttempt) => {
      // Gets and deletes need the table if the set that they have joined has failed, for example in its queue.
      const steps = [...all]
      const found: Found[] = []
      while (steps.length > 0 && !isSet(steps[0])) {
        found.push(await (steps.shift() === 'get' ? this.getNow(key, call) : this.#deleteNow(key, call)))
      }
      if (steps.length === 0) return found

      const { results, last } = simulate(steps)
      try {
        await (last ? this.setNow(key, last, call) : this.statements.remove(key, call))
      } catch (error) {
        if (error instanceof NoRoomError && isLastAttempt) await this.statements.remove(key, call)
        throw error
      }
      return [...found, ...results]
    },
  }

  /** Deletes a key, and reports whether this call has removed an entry. Only one call can win the swap. */
  async delete(key: string): Promise<boolean> {
    const removed = this.order.join(key, this.#steps, 'delete') ?? this.order.run(key, this.#delete, undefined)
    return (await removed) !== undefined
  }

  readonly #delete: Operation<void, Found> = {
    effect: 'write',
    run: async (key, _, call) => [await this.#deleteNow(key, call)], // the later calls find nothing
  }

  /** Deletes a key, and returns the entry that this call has removed. */
  async #deleteNow(key: string, call: Call): Promise<Found> {
    for (let round = 0; round < DELETE_ROUNDS; round++) {
      const text = await this.statements.get(key, call)
      if (text === null || (await this.statements.removeIf(key, text, call))) return this.unseal(key, text)
    }
    await this.statements.remove(key, call) // other processes keep changing the value
    return undefined
  }
}
