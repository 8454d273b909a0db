const PAUSE = 1000 // milliseconds after an attempt that has failed

/** Runs attempts for which no call has to wait: one at a time, and with a pause after each failure. */
export class Background {
  /** It resolves when the latest attempt has ended, even with an error. */
  latest?: Promise<unknown>
  #next = 0 // when the next attempt may begin; infinite during an attempt

  /** Begins an attempt, if one is due. */
  begin(attempt: () => Promise<void>): void {
    if (performance.now() < this.#next) return
    this.#next = Infinity
    this.latest = attempt().then(() => (this.#next = 0), () => (this.#next = performance.now() + PAUSE))
  }
}
