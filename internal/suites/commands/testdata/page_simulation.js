// This script runs before the status page, and replaces its clock and its network. Time passes only in sim.tick, and
// responses arrive as microtasks, so the page has settled when the next expression is evaluated.
const sim = {
  now: 0,
  timers: new Set(),
  responses: {}, // by path
  held: new Set(), // paths whose responses wait for release
  waiting: [],

  tick(milliseconds) {
    sim.now += milliseconds
    for (const timer of [...sim.timers]) if (timer.at <= sim.now && sim.timers.delete(timer)) timer.run()
  },
  release() {
    sim.held.clear()
    for (const respond of sim.waiting.splice(0)) respond()
  },
}

window.setTimeout = (run, delay) => {
  const timer = { run, at: sim.now + delay }
  sim.timers.add(timer)
  return timer
}
window.clearTimeout = timer => sim.timers.delete(timer)
AbortSignal.timeout = delay => {
  const controller = new AbortController()
  setTimeout(() => controller.abort(new Error('timed out')), delay)
  return controller.signal
}

window.fetch = (address, { signal }) => new Promise((resolve, reject) => {
  const { pathname, searchParams } = new URL(address, location)
  const respond = () => {
    const body = structuredClone(sim.responses[pathname])
    if (pathname === '/v1/keys') body.keys &&= body.keys.filter(e => e.key.startsWith(searchParams.get('prefix')))
    resolve({ json: async () => body })
  }
  signal.addEventListener('abort', () => reject(signal.reason))
  if (sim.held.has(pathname)) sim.waiting.push(respond)
  else respond()
})
