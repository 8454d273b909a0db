package admin

import (
	"context"
	"fmt"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"time"
)

// Members changes the members and the limits of the group. All methods return when the change is complete, or with the
// reason why it failed. They can be called again.
type Members interface {
	// AddMember adds a new member as a learner or as a voter. Its process must be waiting to join. If learner is false, an
	// existing learner becomes a voter.
	AddMember(ctx context.Context, number uint64, learner bool) error
	// ExpectMember adds the process of a new member when it contacts the group. address is the address of the member.
	ExpectMember(ctx context.Context, number uint64, address string, learner bool) error
	// ReplaceMember replaces the directory of a member. A process with the same number and a new directory must be waiting
	// to join. If the process with the old directory still answers, force is required.
	ReplaceMember(ctx context.Context, number uint64, force bool) error
	// MoveMember changes the address of a member.
	MoveMember(ctx context.Context, number uint64, address string) error
	// RemoveMember removes a member from the group.
	RemoveMember(ctx context.Context, number uint64) error
	// Lead makes a member the leader.
	Lead(ctx context.Context, number uint64) error
	// NamedLimits returns the limits of the group by name, such as "quota". It fails if they are not known.
	NamedLimits() (map[string]int64, error)
	// SetLimit sets a limit of the group. It requires force to set a quota below the current size of the table.
	SetLimit(ctx context.Context, name string, value int64, force bool) error
}

// limits serves GET /v1/limits, and GET /v1/limits/NAME.
func (s *Server) limits(_ context.Context, r *request) (any, error) {
	if err := r.check(); err != nil {
		return nil, err
	}

	all, err := r.table.NamedLimits()
	if name := string(r.name); err == nil && name != "" {
		value, known := all[name]
		if !known {
			return nil, &httpError{http.StatusNotFound, &Failure{Message: fmt.Sprintf("the group has no limit %q", name)}}
		}
		return map[string]int64{name: value}, nil
	}
	return all, err
}

// setLimit serves PUT /v1/limits/NAME?value=N.
func (s *Server) setLimit(ctx context.Context, r *request) (any, error) {
	text, _ := r.text("value")
	value, err := strconv.ParseInt(text, 10, 64)
	if err != nil {
		r.refuse(fmt.Sprintf("value %q is not a number of bytes", text), "")
	}

	force := r.flag("force")
	if err := r.check(); err != nil {
		return nil, err
	}
	return nil, refused(r.table.SetLimit(ctx, string(r.name), value, force))
}

// Limits returns the limits of the group by name.
func (c *Client) Limits(ctx context.Context) (all map[string]int64, err error) {
	err = c.decode(ctx, http.MethodGet, "/v1/limits", &all)
	return all, err
}

// SetLimit sets a limit of the group. It requires force to set a quota below the current size of the table.
func (c *Client) SetLimit(ctx context.Context, name string, value int64, force bool) error {
	path := fmt.Sprintf("/v1/limits/%s?value=%d&force=%t", url.PathEscape(name), value, force)
	return c.discard(c.do(ctx, http.MethodPut, path, nil))
}

// changeMember serves POST /v1/members/N/add, …/replace, …/move, …/remove and …/lead.
func (s *Server) changeMember(_ context.Context, r *request) (any, error) {
	number, action, _ := strings.Cut(string(r.name), "/")
	n, err := strconv.ParseUint(number, 10, 64)
	if err != nil || n == 0 {
		return nil, &httpError{http.StatusNotFound, &Failure{Message: fmt.Sprintf("%q is not a member number", number)}}
	}

	patience := r.milliseconds("timeout_ms", responseTimeout)
	var do func(context.Context) error
	switch action {
	case "add":
		address, given := r.text("address")
		learner := r.flag("learner")
		do = func(ctx context.Context) error {
			if given {
				return r.table.ExpectMember(ctx, n, address, learner)
			}
			return r.table.AddMember(ctx, n, learner)
		}
	case "replace":
		force := r.flag("force")
		do = func(ctx context.Context) error { return r.table.ReplaceMember(ctx, n, force) }
	case "move":
		address, _ := r.text("address")
		do = func(ctx context.Context) error { return r.table.MoveMember(ctx, n, address) }
	case "remove":
		do = func(ctx context.Context) error { return r.table.RemoveMember(ctx, n) }
	case "lead":
		do = func(ctx context.Context) error { return r.table.Lead(ctx, n) }
	default:
		return nil, errNoPath(r.URL.Path)
	}

	if err := r.check(); err != nil {
		return nil, err
	}

	_ = http.NewResponseController(r.w).SetWriteDeadline(time.Now().Add(patience + responseTimeout))
	ctx, cancel := context.WithTimeout(r.Context(), patience)
	defer cancel()
	return nil, refused(do(ctx))
}

// ChangeMember calls POST /v1/members/N/ACTION with the given parameters.
func (c *Client) ChangeMember(ctx context.Context, number uint64, action string, q url.Values) error {
	if q == nil {
		q = url.Values{}
	}
	if end, ok := ctx.Deadline(); ok { // the node must have time to respond with the reason of a timeout
		left := time.Until(end)
		q.Set("timeout_ms", strconv.FormatInt((left-min(left/4, time.Second)).Milliseconds(), 10))
	}

	path := fmt.Sprintf("/v1/members/%d/%s?%s", number, action, q.Encode())
	return c.discard(c.do(ctx, http.MethodPost, path, nil))
}
