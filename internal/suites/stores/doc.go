// Package stores tests the packages for Django and Node after their installation, with real nodes. It contains only
// tests.
//
// It runs Django's and Keyv's own tests, the contract in docs/dev/stores.md, and random histories. Requests must keep
// succeeding while a node is killed or suspended, and must fail within their timeout when the group has lost quorum.
package stores
