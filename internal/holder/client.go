package holder

import (
	"strconv"
	"strings"
)

const (
	clientPrefix     = "a client at "
	backendSeparator = ", backend "
)

// Client describes an SQL client for Request.Who. pid is the process ID of its backend, or 0 if it is unknown.
func Client(address string, pid uint32) string {
	if pid == 0 {
		return clientPrefix + address
	}
	return clientPrefix + address + backendSeparator + strconv.FormatUint(uint64(pid), 10)
}

// CutBackend splits a result of Client into the description of the client and the process ID of its backend. It
// returns other descriptions unchanged, with the process ID 0.
func CutBackend(who string) (client string, pid uint32) {
	client, number, _ := strings.Cut(who, backendSeparator)
	n, err := strconv.ParseUint(number, 10, 32)
	if err != nil || !strings.HasPrefix(who, clientPrefix) {
		return who, 0
	}
	return client, uint32(n)
}
