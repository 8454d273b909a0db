// Package kubernetes tests docs/kubernetes.md on a real cluster.
//
// TestGuide runs the code blocks of the guide verbatim. Meanwhile a client sets keys and runs plain SQL through the
// Service. No acknowledged key may be lost, and no statement may fail during an upgrade, a drain or a change of
// members. The test builds its images from the programs on the local machine, so it needs no registry. It does not use
// deploy/Dockerfile.
//
// ".ci/nightly kubernetes" runs the test as root. internal/tools/kubernetes.sh starts a Kubernetes cluster for the
// test, using packages from Debian and conda-forge. That cluster has four nodes in three zones, and its DNS answers are
// cached for 30 seconds. The cluster stays inside its own namespaces and cgroups, needs cgroup v1, and does not enforce
// network policies.
//
// ".ci/nightly kubernetes LOADER…" instead uses the cluster in kubectl's current context. That cluster must be
// disposable, and have at least three nodes that can run pods. LOADER is a command that takes an image archive as its
// last argument, and loads the image into all nodes. The hosted job uses "kind load image-archive" as the loader, but
// that job has not run yet.
package kubernetes
