package admin

import (
	"context"
	"net/http"
	"net/url"

	"github.com/raftproxy/raftproxy/internal/sqlstate"
)

// forgotten is the response to POST /v1/primary/forget and /v1/primary/use.
type forgotten struct {
	Server string `json:"server"` // address of the forgotten primary, or ""
}

var errOneServer = &sqlstate.Error{
	State:   sqlstate.ObjectNotInPrerequisiteState,
	Message: "this node does not detect a primary, because upstream names only one server",
	Detail:  "Nothing was changed.",
	Hint:    "Use a node whose upstream names several servers.",
}

// usePrimary serves POST /v1/primary/use.
func (s *Server) usePrimary(ctx context.Context, r *request) (any, error) {
	if s.o.UsePrimary == nil {
		return nil, refused(errOneServer)
	}
	previous, err := s.o.UsePrimary(ctx, r.URL.Query().Get("server"))
	return forgotten{previous}, refused(err)
}

// UsePrimary makes a server the group's primary, and returns the address of the previous one, or "".
func (c *Client) UsePrimary(ctx context.Context, address string) (previous string, err error) {
	var f forgotten
	err = c.decode(ctx, http.MethodPost, "/v1/primary/use?server="+url.QueryEscape(address), &f)
	return f.Server, err
}

// forgetPrimary serves POST /v1/primary/forget.
func (s *Server) forgetPrimary(ctx context.Context, _ *request) (any, error) {
	if s.o.ForgetPrimary == nil {
		return nil, refused(errOneServer)
	}
	server, err := s.o.ForgetPrimary(ctx)
	return forgotten{server}, refused(err)
}

// ForgetPrimary makes the group forget its primary, and returns the address of that server, or "".
func (c *Client) ForgetPrimary(ctx context.Context) (server string, err error) {
	var f forgotten
	err = c.decode(ctx, http.MethodPost, "/v1/primary/forget", &f)
	return f.Server, err
}
