package primary

import (
	"context"
	"slices"

	"github.com/raftproxy/raftproxy/internal/sqlstate"
)

// The commands with which an operator changes the record.
const (
	Forget = "raftproxy primary forget"
	Use    = "raftproxy primary use"
)

// ForgetPrimary makes the group forget its primary, for a cluster that was rebuilt. All nodes then accept the primary
// that they find, regardless of its timeline and its cluster. It returns the address of the forgotten primary, or "".
func ForgetPrimary(ctx context.Context, g Group) (address string, err error) {
	return replace(ctx, g, Record{})
}

// Use makes a server the group's primary, regardless of its timeline and its cluster. It returns the address of the
// previous primary, or "".
func (f *Finder) Use(ctx context.Context, address string) (previous string, err error) {
	f.mu.Lock()
	r, err := operatorChoice(f.view.servers, f.view.known, address)
	f.mu.Unlock()
	if err != nil {
		return "", err
	}
	return replace(ctx, f.config.Group, r)
}

// operatorChoice returns the record for the server that an operator has chosen.
func operatorChoice(servers []Server, known Record, address string) (Record, error) {
	refuse := func(message, hint string) (Record, error) {
		return Record{}, &sqlstate.Error{State: sqlstate.ObjectNotInPrerequisiteState, Message: message, Detail: "Nothing was changed.", Hint: hint}
	}
	const withPatroni = "Change the primary with patronictl."
	i := slices.IndexFunc(servers, func(s Server) bool { return s.Address == address })
	switch {
	case i < 0:
		return refuse(address+" is not in the setting upstream", "Write the address as raftproxy primary prints it.")
	case servers[i].State == Standby:
		return refuse(address+" is a standby", "Choose a server that accepts writes.")
	case servers[i].State != Writable:
		return refuse("this node cannot query "+address, "Run raftproxy status to see the reason, or use another node.")
	}
	known.Timeline = servers[i].Timeline // moveTo then bars all other servers
	r := moveTo(servers, known, i)
	switch leader := leaderOf(servers, r); {
	case leader >= 0 && !same(servers[leader], servers[i]):
		return refuse("Patroni reports that "+servers[leader].Address+" is the primary", withPatroni)
	case servers[i].Patroni == DoesNotLead:
		return refuse("Patroni does not confirm that "+address+" is the primary", withPatroni)
	}
	return r, nil
}

// replace stores a record in a new epoch, and returns the address in the previous record.
func replace(ctx context.Context, g Group, next Record) (previous string, err error) {
	for {
		e, revision, err := load(g)
		if err != nil {
			return "", err
		}
		next.Epoch = max(next.Epoch, e.Epoch+1)
		if stored, err := store(ctx, g, entry{Record: next}, revision); stored || err != nil {
			return e.Server, err
		}
	}
}
