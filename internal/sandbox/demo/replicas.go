package demo

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/raftproxy/raftproxy/internal/sandbox/group"
)

// checkPrimary tells the user about a new primary, once all nodes route clients to that primary.
func (s *supervisor) checkPrimary(ctx context.Context) error {
	if s.primary == nil {
		return nil
	}
	now := s.g.Primary(ctx)
	if now == nil || now == s.primary || !s.g.Replicated(ctx, now) {
		return nil
	}
	s.primary = now
	return s.printf("All nodes now connect clients to the new primary, the server of node %d. Kill it, too:\n  %s",
		now.ID, killing(now))
}

// checkServer handles a PostgreSQL server that was killed, by restarting it as a standby of the new primary. If the
// servers do not replicate, it returns an error instead.
func (s *supervisor) checkServer(ctx context.Context, n *group.Node) error {
	select {
	case <-n.Postgres.Done():
	default:
		return nil
	}

	if s.primary == nil {
		return fmt.Errorf("the PostgreSQL server of node %d has exited. This is the end of its log:\n%s",
			n.ID, n.Postgres.LogTail())
	}

	if !slices.Contains(s.away, n) {
		s.away = append(s.away, n)
		return s.printf("The server of node %d has exited. Clients wait until there is a primary.", n.ID)
	}

	primary := s.g.Primary(ctx)
	if primary == nil || primary == n {
		return nil
	}
	if err := n.Rejoin(ctx, primary); err != nil {
		return err
	}
	s.away = slices.DeleteFunc(s.away, func(one *group.Node) bool { return one == n })

	commands := promotion(n)
	if !s.Patroni { // clients stay on a primary that runs
		commands = killing(primary) + "\n  " + commands
	}
	return s.printf("The server of node %d is back as a standby. To promote it:\n  %s", n.ID, commands)
}

// killing returns the command that kills the server of a node.
func killing(n *group.Node) string {
	return "kill -9 " + strings.Trim(fmt.Sprint(n.Postgres.Pids()), "[]")
}

// promotion returns the command that makes the server of a node the primary.
func promotion(n *group.Node) string {
	if config := n.Postgres.PatroniConfig(); config != "" {
		return fmt.Sprintf("patronictl -c %s switchover --candidate node%d --force", config, n.ID)
	}
	return psql(n, n.Postgres.Addr()) + " -c 'select pg_promote()'"
}

// explainReplicas returns the text with the commands for failovers.
func (s *supervisor) explainReplicas(ctx context.Context) (string, error) {
	if !s.Patroni {
		if err := s.g.FollowNodes(ctx); err != nil {
			return "", err
		}
	}

	s.primary = s.g.Primary(ctx)
	if s.primary == nil {
		return "", errors.New("the nodes have not found a primary")
	}

	other := s.other(s.primary)
	var b strings.Builder
	fmt.Fprintf(&b, "\nReady: %s. All of them connect you to the primary:\n\n", count(s.Nodes))
	for _, n := range s.g.Nodes() {
		fmt.Fprintf(&b, "  node %d:  %s\n", n.ID, psql(n, n.Listen))
	}
	b.WriteString(statusPage(other))
	fmt.Fprintf(&b, "\nSee which server is the primary:\n  %s primary --admin %s\n", s.Binary, other.Admin)

	if config := other.Postgres.PatroniConfig(); config == "" {
		fmt.Fprintf(&b, "\nKill it, and promote a standby:\n  %s\n  %s\n", killing(s.primary), promotion(other))
	} else {
		fmt.Fprintf(&b, `  patronictl -c %s list

Switch over to another server:
  %s

Or kill the primary and its Patroni. A standby replaces it after up to 20 seconds:
  %s
`, config, promotion(other), killing(s.primary))
	}
	b.WriteString(`
Meanwhile, use psql on any of the ports above. An open session gets one error, and a new one waits for the new primary.

Ctrl-C ends everything and removes it.`)
	return b.String(), nil
}
