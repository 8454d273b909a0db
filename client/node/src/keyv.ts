import { EventEmitter } from 'node:events'
import { deadlineIn, LONGEST_TTL } from './entries'
import { checkNoOthers } from './options'
import type { Table } from './table'

export interface KeyvStoreOptions {
  table: Table
  /** The beginning of the keys, by default `keyv/`. */
  prefix?: string
}

/** A store for one instance of Keyv. It has no iterator, because the keys are hashed. */
export class KeyvStore extends EventEmitter {
  /** Keyv requires this property. */
  readonly opts = {}
  /** Keyv sets this property. */
  namespace?: string

  readonly #table: Table
  readonly #prefix: string

  constructor({ table, prefix = 'keyv/', ...others }: KeyvStoreOptions) {
    super()
    checkNoOthers(others)
    this.#table = table
    this.#prefix = table.claim(prefix, 'KeyvStore')
  }

  async get<Value>(name: string): Promise<Value | undefined> {
    try {
      const entry = await this.#table.cache.getCached(this.#key(name))
      return entry && JSON.parse(entry.data)
    } catch (error) {
      // Keyv reports the errors of other calls, but turns this one into a silent miss.
      if (this.listenerCount('error') > 0) this.emit('error', error)
      throw error
    }
  }

  /** Stores a value for `ttl` milliseconds, but at most for 366 days. */
  async set(name: string, value: unknown, ttl?: number): Promise<void> {
    const entry = { deadline: deadlineIn(ttl || LONGEST_TTL), data: JSON.stringify(value ?? null) }
    await this.#table.cache.setOrRemove(this.#key(name), entry)
  }

  /** Of concurrent calls for one value, at most one reports true, so a token is accepted only once. */
  delete(name: string): Promise<boolean> {
    return this.#table.cache.delete(this.#key(name))
  }

  /** Deletes the values of this namespace. */
  clear(): Promise<void> {
    return this.#table.cache.clear(this.#folder())
  }

  #folder(): string {
    return `${this.#prefix}${this.#table.hash(this.namespace ?? '').slice(0, 8)}/`
  }

  #key(name: string): string {
    return this.#folder() + this.#table.hash(name)
  }
}
