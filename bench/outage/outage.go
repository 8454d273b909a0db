// Package outage measures for how long clients cannot use a server after a failure.
//
// It is for benchmarks outside this module, and wraps an internal package. Applications should use
// [github.com/raftproxy/raftproxy/client].
package outage

import (
	"context"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/raftproxy/raftproxy/internal/testing/downtime"
)

// Client makes calls one after the other, and connects again after an error.
type Client downtime.Client

// Run makes calls until ctx is done.
func (c *Client) Run(ctx context.Context, call func(context.Context, *pgx.Conn) error) {
	c.inner().Run(ctx, call)
}

// Since returns the calls that began after t.
func (c *Client) Since(t time.Time) []Call {
	return convert(c.inner().Since(t), func(one downtime.Call) Call { return Call(one) })
}

// Success returns when the first successful call that began after t ended, or zero.
func (c *Client) Success(t time.Time) time.Time { return c.inner().Success(t) }

func (c *Client) inner() *downtime.Client { return (*downtime.Client)(c) }

// Call is a completed call, or a failed attempt to connect.
type Call downtime.Call

// Server is a server in the configuration of HAProxy.
type Server downtime.Server

// Await waits until each client has succeeded with a call that began after t. It returns when these calls ended.
func Await(ctx context.Context, clients []*Client, t time.Time) (ended []time.Time, err error) {
	return downtime.Await(ctx, convert(clients, (*Client).inner), t)
}

// Longest returns the longest time without a successful call of any client. It only considers times that ended after t.
func Longest(clients []*Client, t time.Time) time.Duration {
	return downtime.Longest(convert(clients, (*Client).inner), t)
}

// Errors counts the errors of all clients by kind.
func Errors(clients []*Client) map[string]int {
	return downtime.Errors(convert(clients, (*Client).inner))
}

// Percentile returns the duration that this percentage of all durations does not exceed.
func Percentile(all []time.Duration, percent int) time.Duration {
	return downtime.Percentile(all, percent)
}

// Sleep waits until the time has elapsed or ctx is done.
func Sleep(ctx context.Context, d time.Duration) { downtime.Sleep(ctx, d) }

// ConfigureHAProxy writes a configuration like Patroni's template. HAProxy then connects clients to the primary.
// checks has the parameters of the health checks; the template has "inter 3s fall 3 rise 2", and 2 retries.
func ConfigureHAProxy(file, listen, checks string, retries int, servers []Server) error {
	inner := convert(servers, func(s Server) downtime.Server { return downtime.Server(s) })
	return downtime.ConfigureHAProxy(file, listen, checks, retries, inner)
}

// convert converts each element of a slice. Aliases would need no conversion, but apidiff counts them as incompatible.
func convert[From, To any](all []From, one func(From) To) (converted []To) {
	for _, from := range all {
		converted = append(converted, one(from))
	}
	return converted
}
