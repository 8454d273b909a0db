// The format of keys and values in the table. Later versions must still read it.
//
// A key is a prefix and 32 characters of a SHA-256 hash. It does not depend on the secret, so a rotation cannot leave a
// second copy of a session behind. A value is "v1 SIGNATURE DEADLINE NONCE DATA". The signature covers the key, so that
// other users of the table can neither move a value nor forge one. The nonce makes each text unique: a read shows
// whether a swap has taken effect, and a late swap never finds its expected text again.

import { createHash, createHmac, randomUUID, timingSafeEqual } from 'node:crypto'

const VERSION = 'v1'
const SHORTEST_TTL = 2000
export const LONGEST_TTL = 366 * 86_400_000

export interface Entry {
  /** Milliseconds since 1970. It is exact, whereas a key can outlast its ttl by two seconds. */
  deadline: number
  /** JSON, which has no NUL. */
  data: string
}

/** An entry and its text in the table. After the deadline, the text is null, which deletes the key. */
export interface Sealed extends Entry {
  text: string | null
}

export function isCurrent<Kind extends Entry>(entry?: Kind): entry is Kind {
  return entry !== undefined && entry.deadline > Date.now()
}

export function hashKey(salt: string, name: string): string {
  return createHash('sha256').update(JSON.stringify([salt, name])).digest('base64url').slice(0, 32)
}

/** Returns the deadline after a time. All values expire, so that they never use the reserve for permanent keys. */
export function deadlineIn(ms: number): number {
  return Date.now() + Math.round(Math.min(ms, LONGEST_TTL))
}

/** Returns the ttl of a key that must exist until a deadline. */
export function ttlUntil(deadline: number): string {
  return `${Math.ceil(Math.min(Math.max(deadline - Date.now(), SHORTEST_TTL), LONGEST_TTL) / 1000)} s`
}

function signature(secret: string, key: string, body: string): string {
  const hmac = createHmac('sha256', secret).update(`raftproxy node ${VERSION} ${key} ${body}`)
  return hmac.digest('base64url').slice(0, 32)
}

export function seal(secret: string, key: string, { deadline, data }: Entry): Sealed {
  const body = `${deadline} ${randomUUID().slice(-12)} ${data}`
  return { deadline, data, text: deadline > Date.now() ? `${VERSION} ${signature(secret, key, body)} ${body}` : null }
}

const VALUE = new RegExp(`^${VERSION} ([\\w-]{32}) ((\\d+) \\w+ (.*))$`, 's')

/** Returns undefined for a text that is missing, is past its deadline, or has no signature of one of the secrets. */
export function unseal(secrets: readonly string[], key: string, text: string | null): Sealed | undefined {
  const match = VALUE.exec(text ?? '')
  if (!match) return undefined

  const [, found, body, deadline, data] = match
  const signedBy = (secret: string) => timingSafeEqual(Buffer.from(found), Buffer.from(signature(secret, key, body)))
  if (Number(deadline) <= Date.now() || !secrets.some(signedBy)) return undefined
  return { deadline: Number(deadline), data, text }
}
