// Checks of options, so that a mistake fails at the start and not at the first request.

export function checkNoOthers(others: object): void {
  const [name] = Object.keys(others)
  if (name !== undefined) throw new TypeError(`raftproxy-stores has no option ${name} here.`)
}

/** The driver ignores these options beside a URL, even if the URL lacks them. */
export function checkNoUrlParts(connection: Record<string, unknown>): void {
  const name = ['host', 'port', 'user', 'password', 'database'].find((part) => connection[part] !== undefined)
  if (name) throw new TypeError(`connection.${name} has no effect together with url. Put it into the URL.`)
}

export function checkInteger(name: string, value: number, min: number, max: number): number {
  if (!Number.isInteger(value) || value < min || value > max) {
    throw new TypeError(`${name} must be an integer from ${min} to ${max}.`)
  }
  return value
}

export function checkPrefix(prefix: string): string {
  // The store's keys have up to 64 characters. The hash needs 32 of them, and Keyv's namespace 9.
  if (!/^[a-z0-9/_-]{1,22}\/$/.test(prefix)) {
    throw new TypeError('prefix must end with /, and have up to 23 characters of a-z, 0-9, _, - and /.')
  }
  return prefix
}
