/** A semaphore that serves its waiters in order. */
export class Permits {
  #free: number
  readonly #waiters = new Set<() => void>()

  constructor(count: number) {
    this.#free = count
  }

  /** Reports whether it has acquired a permit before `end`, a time of performance.now(). */
  async acquire(end: number): Promise<boolean> {
    if (this.#free > 0) {
      this.#free--
      return true
    }

    return new Promise((resolve) => {
      const finish = (acquired: boolean) => {
        clearTimeout(timer)
        this.#waiters.delete(grant)
        resolve(acquired)
      }
      const grant = () => finish(true)
      const timer = setTimeout(finish, Math.max(0, end - performance.now()), false)
      this.#waiters.add(grant)
    })
  }

  release(): void {
    const [grant] = this.#waiters
    if (grant) grant()
    else this.#free++
  }
}
