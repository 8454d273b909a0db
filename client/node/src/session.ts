import { type Session, type SessionData, Store } from 'express-session'
import { deadlineIn, type Entry, LONGEST_TTL } from './entries'
import { OutcomeUnknownError } from './errors'
import type { Memory } from './main-lane'
import { checkInteger, checkNoOthers } from './options'
import type { Table } from './table'

export interface SessionStoreOptions {
  table: Table
  /** The beginning of the keys, by default `session/`. */
  prefix?: string
  /** The milliseconds for which an unused session lasts if its cookie has no `maxAge`, by default a day. */
  ttl?: number
  /** A renewal must gain so many milliseconds, by default a minute, or a tenth of the session's time. */
  touchAfter?: number
}

type Request = Parameters<Store['createSession']>[0]
type Callback<Result = void> = (error: unknown, result?: Result) => void

/** The store's knowledge of one session object. */
interface State extends Memory {
  key: string
  /** It is true for a session that was neither loaded nor saved. Only then may a save create the key. */
  isNew: boolean
  /** The first save of a new session. Later saves fail with it. */
  creation?: Promise<void>
  /** It resolves when the last save has ended, even with an error. */
  saving?: Promise<unknown>
}

/** Calls back outside the promise, so that an exception of the callback is not mistaken for a rejection. */
function reply<Result>(work: () => Promise<Result>, callback: Callback<Result> = () => {}): void {
  new Promise<Result>((resolve) => resolve(work())).then(
    (result) => process.nextTick(callback, null, result),
    (error) => process.nextTick(callback, error),
  )
}

/** A store for express-session. An outage is no logout, and saving a loaded session cannot undo a logout. */
export class SessionStore extends Store {
  readonly #table: Table
  readonly #prefix: string
  readonly #ttl: number
  readonly #touchAfter: number
  readonly #states = new WeakMap<object, State>()

  constructor({ table, prefix = 'session/', ttl = 86_400_000, touchAfter = 60_000, ...others }: SessionStoreOptions) {
    super()
    checkNoOthers(others)
    this.#table = table
    this.#ttl = checkInteger('ttl', ttl, 1, LONGEST_TTL)
    this.#touchAfter = checkInteger('touchAfter', touchAfter, 0, LONGEST_TTL)
    this.#prefix = table.claim(prefix, 'SessionStore')
  }

  get(id: string, callback: Callback<SessionData | null>): void {
    reply(() => this.#load(this.#key(id)), callback)
  }

  /**
   * Saves a session, unless it has ended since this object was loaded or saved. The last save wins. An object that the
   * store has not seen, such as a copy, counts as a new session.
   */
  set(id: string, session: SessionData, callback?: Callback): void {
    reply(async () => {
      const entry = { deadline: this.#deadline(session), data: JSON.stringify(session) }
      const state = this.#stateOf(id, session)
      const save = state.isNew
        ? (state.creation = this.#create(session, state, entry))
        : Promise.all([state.creation, this.#table.main.update(state.key, state, () => entry)])
      state.saving = save.catch(() => {})
      await save
    }, callback)
  }

  /** Renews a session that still exists. It keeps the stored data, which another request may have changed. */
  touch(id: string, session: SessionData, callback?: Callback): void {
    reply(async () => {
      const deadline = this.#deadline(session)
      const slack = Math.min(this.#touchAfter, (deadline - Date.now()) / 10)
      const renew = (old: Entry) =>
        Math.abs(deadline - old.deadline) < slack ? undefined : { deadline, data: old.data }
      const state = this.#stateOf(id, session)
      // express-session ends its response after this call. It must not overtake a save that nobody has awaited.
      await Promise.all([state.saving, this.#table.main.update(state.key, state, renew)])
    }, callback)
  }

  destroy(id: string, callback?: Callback): void {
    reply(() => this.#table.main.remove(this.#key(id)), callback)
  }

  /** Ends all sessions. */
  clear(callback?: Callback): void {
    reply(() => this.#table.main.clear(this.#prefix), callback)
  }

  /** express-session calls this with each result of get, also in `reload` and `load`, and saves the new object. */
  createSession(request: Request, data: SessionData): Session & SessionData {
    const session = super.createSession(request, data)
    const state = this.#states.get(data)
    if (state) this.#states.set(session, state)
    return session
  }

  #key(id: string): string {
    return this.#prefix + this.#table.hash(id)
  }

  #deadline({ cookie }: SessionData): number {
    return deadlineIn(cookie?.expires ? new Date(cookie.expires).getTime() - Date.now() : this.#ttl)
  }

  async #load(key: string): Promise<SessionData | null> {
    const known = await this.#table.main.get(key)
    if (!known) return null

    const session = JSON.parse(known.data)
    // A renewal moves only the deadline.
    if (session.cookie?.expires) session.cookie.expires = new Date(known.deadline).toISOString()
    this.#states.set(session, { key, isNew: false, known })
    return session
  }

  #stateOf(id: string, session: SessionData): State {
    const key = this.#key(id)
    const seen = this.#states.get(session)
    const state = seen?.key === key ? seen : { key, isNew: true }
    this.#states.set(session, state)
    return state
  }

  async #create(session: SessionData, state: State, entry: Entry): Promise<void> {
    state.isNew = false
    try {
      state.known = await this.#table.main.set(state.key, entry)
    } catch (error) {
      // If a second attempt followed an unknown outcome, a suspended node could apply the first one after a logout.
      if (error instanceof OutcomeUnknownError) this.#abandon(session)
      else state.isNew = true
      throw error
    }
  }

  /** Gives the request an empty session with another ID, so that no client receives an ID that may appear later. */
  #abandon(session: SessionData): void {
    // express-session adds both properties, but does not declare them.
    const { req } = session as { req?: Request }
    const store = this as { generate?(request: Request): void }
    if (req?.session === session && !req.res?.headersSent) store.generate?.(req)
  }
}
