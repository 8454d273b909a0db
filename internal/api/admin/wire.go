// Package admin provides the admin HTTP endpoint of a node, and the client that the command line uses. The endpoint
// serves operators and scripts: it has the health, readiness and status of the node, and access to the table. The
// package does not depend on the implementation of the table, but declares the interfaces that it needs. Monitor is a
// second endpoint, with only the health checks and the metrics.
package admin

import (
	"net/http"
	"strings"

	"github.com/raftproxy/raftproxy/internal/sqlstate"
)

// Readiness is the response to GET /readyz. Its status is 200 if the node is ready, and 503 otherwise.
type Readiness struct {
	Ready  bool          `json:"ready"`
	Checks []CheckResult `json:"checks"`
}

// CheckResult is the result of a readiness check.
type CheckResult struct {
	Name   string `json:"name"`
	OK     bool   `json:"ok"`
	Reason string `json:"reason,omitempty"` // reason of the failure, if OK is false
}

// Entry is a key with its value.
type Entry struct {
	Key   string `json:"key"`
	Value string `json:"value"`
}

// Failure is the body of all error responses, and the error that Client returns for them. It has no SQLSTATE if the
// HTTP request itself is wrong.
type Failure sqlstate.Error

// Error returns all fields in one line.
func (f *Failure) Error() string {
	var b strings.Builder
	b.WriteString(f.Message)
	if f.State != "" {
		b.WriteString(" (SQLSTATE " + f.State + ")")
	}
	if f.Detail != "" {
		b.WriteString("; detail: " + strings.TrimSuffix(f.Detail, "."))
	}
	if f.Hint != "" {
		b.WriteString("; hint: " + f.Hint)
	}
	return b.String()
}

func (f *Failure) status() int {
	if status, ok := httpStatus[f.State]; ok {
		return status
	}
	return http.StatusInternalServerError
}
