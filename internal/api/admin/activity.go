package admin

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"strconv"
	"strings"
	"unicode/utf16"
)

// locks serves GET /v1/locks. By default, it needs no leader, whatever the node's default consistency is.
func (s *Server) locks(ctx context.Context, r *request) (any, error) {
	limit := r.count("limit")
	if err := r.catchUp(ctx, false); err != nil {
		return nil, err
	}
	list, err := s.o.Locks(limit)
	if err != nil {
		return nil, err
	}
	return PrintableJSON(list)
}

// sessions serves GET /v1/sessions.
func (s *Server) sessions(_ context.Context, r *request) (any, error) {
	if err := r.check(); err != nil {
		return nil, err
	}
	return PrintableJSON(s.o.Sessions())
}

// PrintableJSON encodes v as JSON that is safe for terminals: it escapes all characters that are not printable.
func PrintableJSON(v any) (json.RawMessage, error) {
	text, err := json.Marshal(v)
	out := make([]byte, 0, len(text))
	for _, r := range string(text) {
		if strconv.IsPrint(r) {
			out = append(out, string(r)...)
			continue
		}
		for _, unit := range utf16.AppendRune(nil, r) {
			out = fmt.Appendf(out, `\u%04x`, unit)
		}
	}
	return out, err
}

// Locks gets the locks and leases of the group, and decodes them into a struct.
func (c *Client) Locks(ctx context.Context, linearizable bool, into any) error {
	if linearizable {
		return c.decodeList(ctx, "/v1/locks?consistency="+string(Linearizable), into)
	}
	return c.decodeList(ctx, "/v1/locks", into)
}

// Sessions gets the sessions of the node, and decodes them into a struct.
func (c *Client) Sessions(ctx context.Context, into any) error {
	return c.decodeList(ctx, "/v1/sessions", into)
}

// decodeList is like decode, for a list that nodes of earlier versions do not serve.
func (c *Client) decodeList(ctx context.Context, path string, into any) error {
	err := c.decode(ctx, http.MethodGet, path, into)
	path, _, _ = strings.Cut(path, "?")
	if f := (*Failure)(nil); errors.As(err, &f) && f.Message == errNoPath(path).Error() {
		return c.nodeError(&Failure{
			Message: f.Message,
			Hint:    "The node runs an earlier version of raftproxy. Upgrade it, or ask another node.",
		})
	}
	return err
}
