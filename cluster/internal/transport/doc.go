// Package transport carries Raft messages and snapshots between the processes of a group.
//
// Each process opens a connection to every other process, and sends only on the connections that it
// has opened. Such a connection is called a link. A link that ends is reestablished. Each link has a
// second one next to it, the express link, for small messages that must not wait behind large ones.
// The express link also carries notes, which are small messages that do not belong to Raft, and all
// messages while the main link is down.
//
// The caller sends a status message at the beginning of a connection and then every second, and the other side answers
// it. Status messages and answers identify both processes and carry the state reported by package cluster. While other
// data arrives, the receiver sends receipts. A connection without answers and receipts is dead, but a slow connection
// has no timeout. With TLS, both sides prove their identity by certificates. A process that is not a member can send
// only status messages, and the length of each frame is checked before memory is allocated for it.
//
// This package does not know the members of the group, the content of the log or the meaning of status messages. The
// Host does.
package transport
