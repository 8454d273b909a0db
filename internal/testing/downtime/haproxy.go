package downtime

import (
	"fmt"
	"os"
)

// Server is a server in the configuration of HAProxy.
type Server struct {
	Address string
	Check   int // port of Patroni's REST API
}

// ConfigureHAProxy writes a configuration like Patroni's template. HAProxy then connects clients to the primary.
// checks has the parameters of the health checks; the template has "inter 3s fall 3 rise 2", and 2 retries.
func ConfigureHAProxy(file, listen, checks string, retries int, servers []Server) error {
	text := fmt.Sprintf(`global
	maxconn 100
defaults
	mode tcp
	retries %d
	timeout client 30m
	timeout connect 4s
	timeout server 30m
	timeout check 5s
listen primary
	bind %s
	option httpchk
	http-check expect status 200
	default-server %s on-marked-down shutdown-sessions
`, retries, listen, checks)
	for i, s := range servers {
		text += fmt.Sprintf("\tserver s%d %s maxconn 100 check port %d\n", i+1, s.Address, s.Check)
	}
	return os.WriteFile(file, []byte(text), 0o644)
}
