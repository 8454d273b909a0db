import { type Session, type SessionData, Store } from 'express-session'
import { deadlineIn, type Entry, LONGEST_TTL, type Sealed } from './entries'
import { OutcomeUnknownError } from './errors'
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
interface State {
  key: string
  /** It is true until a session that was not loaded has been stored. Only then may a save create the key. */
  isNew: boolean
  /** The entry that the object has last read or written. */
  known?: Sealed
  /** The failure of a creation that may still take effect. */
  unconfirmed?: OutcomeUnknownError
  /** The last write. The writes of one object run in order. */
  pending?: Promise<unknown>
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
  readonly #creations = new Map<string, Promise<unknown>>() // the running writes that may create a key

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
    reply(() => {
      const entry = { deadline: this.#deadline(session), data: JSON.stringify(session) }
      return this.#write(id, session, (state, end) =>
        state.isNew ? this.#create(session, state, entry, end) : this.#update(state, () => entry, end))
    }, callback)
  }

  /** Renews a session that still exists. It keeps the stored data, which another request may have changed. */
  touch(id: string, session: SessionData, callback?: Callback): void {
    reply(() => {
      const deadline = this.#deadline(session)
      const slack = Math.min(this.#touchAfter, (deadline - Date.now()) / 10)
      const renew = (old: Entry) =>
        Math.abs(deadline - old.deadline) < slack ? undefined : { deadline, data: old.data }
      return this.#write(id, session, (state, end) => this.#update(state, renew, end))
    }, callback)
  }

  destroy(id: string, callback?: Callback): void {
    reply(async () => {
      const key = this.#key(id)
      const end = this.#table.callEnd()
      await this.#creations.get(key) // the deletion could overtake it on another connection
      await this.#table.delete(key, end)
    }, callback)
  }

  /** Ends all sessions. */
  clear(callback?: Callback): void {
    reply(() => this.#table.clear(this.#prefix), callback)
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
    const known = await this.#table.get(key, this.#table.callEnd())
    if (!known) return null

    const session = JSON.parse(known.data)
    // A renewal moves only the deadline.
    if (session.cookie?.expires) session.cookie.expires = new Date(known.deadline).toISOString()
    this.#states.set(session, { key, isNew: false, known })
    return session
  }

  /** Runs a write after the object's earlier writes. Their time limits end before its own. */
  #write(id: string, session: SessionData, write: (state: State, end: number) => Promise<void>): Promise<void> {
    const key = this.#key(id)
    const seen = this.#states.get(session)
    const state = seen?.key === key ? seen : { key, isNew: true }
    this.#states.set(session, state)

    const end = this.#table.callEnd()
    const start = () => write(state, end)
    const done = state.pending ? state.pending.then(start, start) : start()
    state.pending = done
    if (state.isNew) this.#trackCreation(key, done)
    return done
  }

  #trackCreation(key: string, write: Promise<void>): void {
    const all = Promise.allSettled([this.#creations.get(key), write]).then(() => {
      if (this.#creations.get(key) === all) this.#creations.delete(key)
    })
    this.#creations.set(key, all)
  }

  async #update(state: State, change: (old: Entry) => Entry | undefined, end: number): Promise<void> {
    state.known = await this.#table.update(state.key, state.known, change, end)
  }

  async #create(session: SessionData, state: State, entry: Entry, end: number): Promise<void> {
    // If a second attempt succeeded, a suspended node could apply the first one after a logout.
    if (state.unconfirmed) throw state.unconfirmed

    try {
      state.known = await this.#table.set(state.key, entry, end)
      state.isNew = false
    } catch (error) {
      if (error instanceof OutcomeUnknownError) {
        state.unconfirmed = error
        this.#abandon(session)
      }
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
