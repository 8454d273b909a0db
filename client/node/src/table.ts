import { setTimeout as sleep } from 'node:timers/promises'
import { checkConfig, splitHosts } from './connection'
import { type Entry, hashKey, seal, type Sealed, ttlUntil, unseal } from './entries'
import { outcomeUnknown, TableError } from './errors'
import { Nodes } from './nodes'
import { checkInteger, checkNoOthers, checkNoUrlParts, checkPrefix } from './options'
import { Statements } from './statements'

export interface TableOptions {
  /** One or more URLs of nodes. A URL may have several hosts. By default, PGHOST and the related variables apply. */
  url?: string | readonly string[]
  /** Further options of node-postgres for each connection, such as `ssl`. The URL overrides them. */
  connection?: object
  /** The secret that signs the values. In a list, the first one signs, and all are accepted. */
  secret: string | readonly string[]
  /** A fixed text that is hashed with each key. Changing it ends all sessions. It is empty by default. */
  salt?: string
  /** The limit for the connections to all nodes together, by default 10. */
  maxConnections?: number
  /** The milliseconds after which a call fails, by default 5000. */
  timeLimit?: number
}

/** The replicated table of a group. All stores of a process can share one. It connects at the first call. */
export class Table {
  /** @internal */
  readonly statements: Statements

  readonly #nodes: Nodes
  readonly #secrets: string[]
  readonly #salt: string
  readonly #owners = new Map<string, string>() // the kind of store for each prefix

  constructor({ url, connection, secret, salt = '', maxConnections = 10, timeLimit = 5000, ...others }: TableOptions) {
    checkNoOthers(others)
    this.#secrets = [secret].flat()
    if (this.#secrets.length === 0 || !this.#secrets.every((one) => typeof one === 'string' && one !== '')) {
      throw new TypeError('secret must be a string, or a list of strings, and must not be empty.')
    }
    if (typeof salt !== 'string') throw new TypeError('salt must be a string.')
    this.#salt = salt

    const urls = [url ?? ''].flat().flatMap(splitHosts)
    if (urls.length === 0) throw new TypeError('url must not be an empty list.')
    if (urls.some(Boolean)) checkNoUrlParts({ ...connection })
    const configs = urls.map((one) => (one ? { ...connection, connectionString: one } : { ...connection }))
    configs.forEach(checkConfig)

    checkInteger('maxConnections', maxConnections, 1, 1000)
    checkInteger('timeLimit', timeLimit, 100, 3_600_000)
    this.#nodes = new Nodes(configs, maxConnections, timeLimit)
    this.statements = new Statements(this.#nodes)
  }

  /** Closes the connections. Running statements finish, and later calls fail. A process can also exit without it. */
  close(): void {
    this.#nodes.close()
  }

  /** @internal Checks a prefix. Clearing one kind of store must not delete the keys of another. */
  claim(prefix: string, owner: string): string {
    checkPrefix(prefix)
    for (const [other, otherOwner] of this.#owners) {
      if (otherOwner !== owner && (prefix.startsWith(other) || other.startsWith(prefix))) {
        throw new TypeError(`the prefix ${prefix} overlaps with the prefix ${other} of a ${otherOwner}.`)
      }
    }
    this.#owners.set(prefix, owner)
    return prefix
  }

  /** @internal Returns the time of performance.now() by which a call that begins now must end. */
  callEnd(): number {
    return performance.now() + this.#nodes.timeLimit
  }

  /** @internal */
  hash(name: string): string {
    return hashKey(this.#salt, name)
  }

  /** @internal */
  async get(key: string, end: number): Promise<Sealed | undefined> {
    return unseal(this.#secrets, key, await this.statements.get(key, end))
  }

  /** @internal */
  async set(key: string, entry: Entry, end: number): Promise<Sealed> {
    const sealed = seal(this.#secrets[0], key, entry)
    await this.statements.set(key, sealed.text, ttlUntil(entry.deadline), end)
    return sealed
  }

  /**
   * @internal Atomically replaces an existing entry with the result of `change`, unless that is undefined. It returns
   * the key's entry afterwards. `known` is an earlier entry of the key, which saves a read if it is still current.
   */
  async update(
    key: string, known: Sealed | undefined, change: (old: Entry) => Entry | undefined, end: number,
  ): Promise<Sealed | undefined> {
    let old = known && known.deadline > Date.now() ? known : await this.get(key, end)
    for (let conflicts = 0; old; conflicts++) {
      const entry = change(old)
      if (!entry) return old

      const sealed = seal(this.#secrets[0], key, entry)
      if (await this.statements.swap(key, old.text, sealed.text, ttlUntil(entry.deadline), end)) return sealed

      const pause = Math.random() * Math.min(100, 5 * conflicts)
      if (performance.now() + pause >= end) {
        throw new TableError('40001', 'too many requests are changing this session.')
      }
      if (pause > 0) await sleep(pause)

      // A node may have failed after it had applied the swap.
      old = await this.get(key, end).catch((error) => Promise.reject(outcomeUnknown(error)))
      if (old?.text === sealed.text) return old
    }
    return undefined
  }

  /** @internal Reports whether the key had an entry. Two concurrent calls may both report true. */
  async delete(key: string, end: number): Promise<boolean> {
    return unseal(this.#secrets, key, await this.statements.delete(key, end)) !== undefined
  }

  /** @internal Deletes the keys with a prefix. The time limit applies to each page. */
  async clear(prefix: string): Promise<void> {
    let more = true
    while (more) more = await this.statements.deletePage(prefix, this.callEnd())
  }
}
