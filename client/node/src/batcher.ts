import type { Call } from './call'
import type { Row } from './row'

// The limits of one statement. A larger call goes alone.
const MAX_CALLS = 50
const MAX_BYTES = 256 * 1024

// Calls wait at most so many milliseconds for the preceding statement, so a silent node does not use up their time.
const MAX_WAIT = 20

/** The part of a shared statement that belongs to one call. */
export interface Part<Result> {
  values: Row
  call: Call
  resolve(result: Result | Promise<Result>): void
  reject(error: unknown): void
}

/** Collects calls while a statement is running. A call never joins a statement that has been sent. */
export class Batcher<Result> {
  readonly #send: (parts: Part<Result>[]) => Promise<void>
  #waiting: Part<Result>[] = []
  #bytes = 0
  #running = 0
  #timer?: NodeJS.Timeout

  /** `send` resolves each part. If it throws, all its parts fail. */
  constructor(send: (parts: Part<Result>[]) => Promise<void>) {
    this.#send = send
  }

  add(values: Row, call: Call): Promise<Result> {
    const bytes = values.reduce((sum, value) => sum + Buffer.byteLength(value ?? ''), 0)
    const isFull = this.#waiting.length === MAX_CALLS || this.#bytes + bytes > MAX_BYTES
    // A shared statement has the earliest end of its calls, so a call that is short of time must not join fresh calls.
    if (isFull || this.#waiting[0]?.call.endsNear(call) === false) this.#flush()

    if (this.#waiting.length === 0) {
      if (this.#running === 0) this.#flushSoon()
      else this.#timer = setTimeout(() => this.#flush(), MAX_WAIT)
    }
    this.#bytes += bytes
    return new Promise((resolve, reject) => this.#waiting.push({ values, call, resolve, reject }))
  }

  /** Lets the other events of this turn of the event loop add their calls first. */
  #flushSoon(): void {
    setImmediate(() => this.#flush())
  }

  #flush(): void {
    const parts = this.#waiting
    if (parts.length === 0) return
    this.#waiting = []
    this.#bytes = 0
    clearTimeout(this.#timer)

    this.#running++
    this.#send(parts)
      .catch((error) => parts.forEach((part) => part.reject(error)))
      .finally(() => {
        this.#running--
        if (this.#waiting.length > 0) this.#flushSoon()
      })
  }
}
