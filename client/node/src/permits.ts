import { type Call, timeUntil } from './call'
import { busyError } from './errors'

/** A semaphore for connections that serves its waiters in order. */
export class Permits {
  #free: number
  readonly #waiters = new Set<() => void>()

  constructor(count: number) {
    this.#free = count
  }

  /** Runs `work` while it holds a permit. */
  async run<Result>(call: Call, work: () => Promise<Result>): Promise<Result> {
    if (this.#free > 0) this.#free--
    else await this.#wait(call)

    try {
      return await work()
    } finally {
      const [grant] = this.#waiters
      if (grant) grant()
      else this.#free++
    }
  }

  #wait(call: Call): Promise<void> {
    return new Promise((resolve, reject) => {
      const grant = () => {
        clearTimeout(timer)
        this.#waiters.delete(grant)
        resolve()
      }
      const timer = setTimeout(() => {
        this.#waiters.delete(grant)
        reject(busyError('Check the nodes, or raise maxConnections.'))
      }, timeUntil(call.waitEnd))
      this.#waiters.add(grant)
    })
  }
}
