// Runs our tests in one process, one after another, because one of them suspends a node.

import './session.mjs'
import './values.mjs'
import './rate-limit.mjs'
import './sharing.mjs'
import './queues.mjs'
import './connections.mjs'
