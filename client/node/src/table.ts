import { CacheLane } from './cache-lane'
import { checkConfig, splitHosts } from './connection'
import { hashKey } from './entries'
import { MainLane } from './main-lane'
import { Nodes } from './nodes'
import { checkInteger, checkNoOthers, checkNoUrlParts, checkPrefix } from './options'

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
  /** @internal The lane of sessions and counters. */
  readonly main: MainLane
  /** @internal The lane of caches, which leaves a connection for the other lane. */
  readonly cache: CacheLane

  readonly #nodes: Nodes
  readonly #salt: string
  readonly #owners = new Map<string, string>() // the kind of store for each prefix

  constructor({ url, connection, secret, salt = '', maxConnections = 10, timeLimit = 5000, ...others }: TableOptions) {
    checkNoOthers(others)
    const secrets = [secret].flat()
    if (secrets.length === 0 || !secrets.every((one) => typeof one === 'string' && one !== '')) {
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
    this.main = new MainLane(this.#nodes, maxConnections, secrets)
    this.cache = new CacheLane(this.#nodes, Math.max(1, maxConnections - 1), secrets)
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

  /** @internal */
  hash(name: string): string {
    return hashKey(this.#salt, name)
  }
}
