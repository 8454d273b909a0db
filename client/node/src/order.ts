// A Redis client has one connection, so its calls run in order, and applications rely on that. Here, calls use several
// connections. So each call waits until the earlier calls of its key have ended.

import { Call, timeUntil, whenOverdue } from './call'
import { lateError, NoRoomError, outcomeUnknown, TableError } from './errors'

export interface Operation<Argument, Result> {
  /** Reads need no order among themselves, and neither do additions. */
  effect: 'read' | 'addition' | 'write'
  /** Has the effect of several consecutive calls, and returns the result of each. */
  run(key: string, all: Argument[], call: Call): Promise<Result[]>
}

interface Member<Argument, Result> {
  argument: Argument
  call: Call
  resolve(result: Result): void
  reject(error: unknown): void
  /** Cancels the member's timer. */
  cancel?(): void
}

/** Consecutive calls of one operation and one key, which run as one. Calls can join it until it starts. */
class Turn<Argument, Result> {
  readonly key: string
  readonly operation: Operation<Argument, Result>
  started = false
  /** It resolves when this turn and all earlier turns of the key have ended. */
  done!: Promise<unknown>
  readonly #members = new Set<Member<Argument, Result>>()

  constructor(key: string, operation: Operation<Argument, Result>) {
    this.key = key
    this.operation = operation
  }

  join(argument: Argument, call: Call, mustWait: boolean): Promise<Result> {
    return new Promise((resolve, reject) => {
      const member: Member<Argument, Result> = { argument, call, resolve, reject }
      this.#members.add(member)
      if (!mustWait) return

      const timer = setTimeout(() => {
        this.#members.delete(member)
        reject(new TableError('53300', 'the call has spent its time limit in a queue, behind earlier calls of its key '
          + 'or a clear. Run raftproxy status, or raise timeLimit.'))
      }, timeUntil(call.waitEnd))
      member.cancel = () => clearTimeout(timer)
    })
  }

  async start(): Promise<void> {
    this.started = true
    const members = [...this.#members]
    for (const member of members) member.cancel?.()
    if (members.length > 0) await this.#run(members)
  }

  /** The operation has the time of the latest call, and the earlier calls fail at their own limits. */
  async #run(members: Member<Argument, Result>[]): Promise<void> {
    const { call } = members[members.length - 1]
    const timers = members.slice(0, -1).map((one) => whenOverdue(one.call.end, () => one.reject(this.#overdueError())))
    let failure: unknown
    try {
      const results = await this.operation.run(this.key, members.map(({ argument }) => argument), call)
      return members.forEach((member, i) => member.resolve(results[i]))
    } catch (error) {
      failure = call.failure(error)
    } finally {
      for (const cancel of timers) cancel()
    }

    // One value that is too large must not fail the other calls.
    const mayFitAlone = failure instanceof NoRoomError && members.length > 1
    for (const member of members) {
      if (!mayFitAlone) member.reject(failure)
      else if (performance.now() < member.call.waitEnd) await this.#run([member])
      else member.reject(lateError())
    }
  }

  #overdueError(): TableError {
    return this.operation.effect === 'read' ? lateError() : outcomeUnknown(lateError())
  }
}

type AnyTurn = Turn<unknown, unknown>

/** Runs the calls of each key in their order. A call that was rejected in its queue never runs. */
export class Order {
  readonly #timeLimit: number
  readonly #last = new Map<string, AnyTurn>() // the last turn of each key, unless it has ended or a clear follows it
  readonly #clears = new Set<AnyTurn>() // each has a prefix as its key

  constructor(timeLimit: number) {
    this.#timeLimit = timeLimit
  }

  /** Adds a call to the key's last turn, if that is a turn of this operation and still waits. */
  join<Argument, Result>(key: string, operation: Operation<Argument, Result>, argument: Argument) {
    const last = this.#last.get(key)
    if (last?.operation !== operation || last.started) return undefined
    return last.join(argument, new Call(this.#timeLimit), true) as Promise<Result>
  }

  run<Argument, Result>(key: string, operation: Operation<Argument, Result>, argument: Argument): Promise<Result> {
    const joined = this.join(key, operation, argument)
    if (joined) return joined

    const last = this.#last.get(key)
    const runsBesideLast = last?.operation === operation && operation.effect !== 'write'
    const earlier = last ? [last] : [...this.#clears].filter((clear) => key.startsWith(clear.key))
    const turn = new Turn(key, operation)
    const result = this.#schedule(turn, argument, runsBesideLast ? [] : earlier)
    if (runsBesideLast) turn.done = Promise.all([last.done, turn.done]).then(() => {})

    this.#last.set(key, turn)
    void turn.done.then(() => this.#last.get(key) === turn && this.#last.delete(key))
    return result
  }

  /** Runs an operation after the earlier calls of all keys with a prefix, and before their later calls. */
  runForPrefix(prefix: string, operation: Operation<void, void>): Promise<void> {
    const earlier = [...this.#clears].filter(({ key }) => key.startsWith(prefix) || prefix.startsWith(key))
    for (const [key, turn] of this.#last) {
      if (!key.startsWith(prefix)) continue
      earlier.push(turn)
      this.#last.delete(key)
    }

    const turn = new Turn(prefix, operation)
    const result = this.#schedule(turn, undefined, earlier)
    this.#clears.add(turn)
    void turn.done.then(() => this.#clears.delete(turn))
    return result
  }

  #schedule<Argument, Result>(turn: Turn<Argument, Result>, argument: Argument, earlier: AnyTurn[]): Promise<Result> {
    const mustWait = earlier.length > 0
    const result = turn.join(argument, new Call(this.#timeLimit), mustWait)
    turn.done = mustWait ? Promise.all(earlier.map(({ done }) => done)).then(() => turn.start()) : turn.start()
    return result
  }
}
