package admin

import (
	"context"
	_ "embed"
)

//go:embed page.html
var pageHTML []byte

// page serves the status page. The page gets its data from the other paths of the endpoint, loads nothing from other
// servers, and cannot be embedded in other sites.
func (s *Server) page(_ context.Context, r *request) (any, error) {
	h := r.w.Header()
	h.Set("Content-Type", "text/html; charset=utf-8")
	h.Set("Content-Security-Policy", "default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'; "+
		"connect-src 'self'; frame-ancestors 'none'; form-action 'none'")
	_, _ = r.w.Write(pageHTML)
	return responded{}, nil
}
