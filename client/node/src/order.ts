// A Redis client has one connection, so its calls run in order, and applications rely on that. Here, calls use several
// connections. So each call waits until the earlier calls of its key have ended.

import { Call } from './call'
import { type Operation, Turn } from './turn'

type AnyTurn = Turn<unknown, unknown>

/** Runs the calls of each key in their order. A call that was rejected in its queue never runs. */
export class Order {
  readonly #timeLimit: number
  readonly #last = new Map<string, AnyTurn>() // the last turn of each key, unless it has ended or a clear follows it
  readonly #clears = new Set<AnyTurn>() // in their order. Each has a prefix as its key

  constructor(timeLimit: number) {
    this.#timeLimit = timeLimit
  }

  /** Adds a call to the key's last turn, if that is a turn of this operation and still waits. */
  join<Argument, Result>(key: string, operation: Operation<Argument, Result>, argument: Argument) {
    const last = this.#last.get(key)
    if (last?.operation !== operation || last.started) return undefined
    return last.join(argument, new Call(this.#timeLimit), true) as Promise<Result>
  }

  /** Runs an operation after the earlier calls of a key, including the clears of its prefixes. */
  run<Argument, Result>(key: string, operation: Operation<Argument, Result>, argument: Argument): Promise<Result> {
    const joined = this.join(key, operation, argument)
    if (joined) return joined

    const last = this.#last.get(key)
    const turn = new Turn(key, operation)
    let result: Promise<Result>
    if (last?.operation === operation && operation.effect !== 'write') { // for example, a read beside a running read
      result = this.#schedule(turn, argument, [])
      turn.done = Promise.all([last.done, turn.done]).then(() => {})
    } else {
      result = this.#schedule(turn, argument, last ? [last] : this.#clearsOf(key))
    }

    this.#last.set(key, turn)
    void turn.done.then(() => this.#last.get(key) === turn && this.#last.delete(key))
    return result
  }

  /** Runs a clear after the earlier calls of all keys with a prefix, and before their later calls. */
  runClear(prefix: string, operation: Operation<void, void>): Promise<void> {
    const clears = [...this.#clears].filter(({ key }) => key.startsWith(prefix) || prefix.startsWith(key))
    const turns = [...this.#last.values()].filter(({ key }) => key.startsWith(prefix))

    const previous = clears.at(-1)
    const followsWaitingClear = turns.length === 0 && previous?.key === prefix && !previous.started
    if (followsWaitingClear) return previous.join(undefined, new Call(this.#timeLimit), true) as Promise<void>

    const clear = new Turn(prefix, operation)
    const result = this.#schedule(clear, undefined, [...clears, ...turns])
    for (const { key } of turns) this.#last.delete(key) // later calls of these keys wait for the clear
    this.#clears.add(clear)
    void clear.done.then(() => this.#clears.delete(clear))
    return result
  }

  /** Reports whether a clear that covers a key is waiting or running. */
  isBeingCleared(key: string): boolean {
    return this.#clearsOf(key).some((clear) => clear.isPending)
  }

  #clearsOf(key: string): AnyTurn[] {
    return [...this.#clears].filter((clear) => key.startsWith(clear.key))
  }

  /** Adds the first call to a turn, and starts it when the earlier turns are done. */
  #schedule<Argument, Result>(turn: Turn<Argument, Result>, argument: Argument, earlier: AnyTurn[]): Promise<Result> {
    const mustWait = earlier.length > 0
    const result = turn.join(argument, new Call(this.#timeLimit), mustWait)
    turn.done = mustWait ? Promise.all(earlier.map(({ done }) => done)).then(() => turn.start()) : turn.start()
    return result
  }
}
