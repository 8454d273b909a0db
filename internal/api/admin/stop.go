package admin

import (
	"context"
	"net/http"
	"strconv"
)

// announceStop serves POST /v1/stopping.
func (s *Server) announceStop(_ context.Context, r *request) (any, error) {
	begun := r.flag("begun")
	if err := r.check(); err != nil {
		return nil, err
	}

	s.o.AnnounceStop(begun)
	return nil, nil
}

// AnnounceStop tells the group for a few seconds that the node is about to stop. begun means that it no longer waits
// for the other members.
func (c *Client) AnnounceStop(ctx context.Context, begun bool) error {
	return c.discard(c.do(ctx, http.MethodPost, "/v1/stopping?begun="+strconv.FormatBool(begun), nil))
}
