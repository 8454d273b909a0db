// Package kubernetes tests docs/kubernetes.md on a real cluster. ".ci/nightly kubernetes" runs it.
package kubernetes
