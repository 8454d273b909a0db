package change

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/raftproxy/raftproxy/internal/sqlstate"
)

// Writers are the access rules of the table. A rule maps a key prefix to a PostgreSQL role. Only members of this role
// may change keys and acquire locks whose names begin with the prefix. If several prefixes match, the longest one
// applies. If no rule matches, or if its role is "", everybody may change the key.
type Writers map[string]string

// Role returns the role whose members may change a key. ok is false if everybody may change it.
func (w Writers) Role(key []byte) (role string, ok bool) {
	longest := -1
	for prefix, r := range w {
		if len(prefix) > longest && strings.HasPrefix(string(key), prefix) {
			longest = len(prefix)
			role = r
		}
	}
	return role, role != ""
}

// Roles returns all roles in the rules, without duplicates.
func (w Writers) Roles() (roles []string) {
	for _, role := range w {
		if role != "" && !slices.Contains(roles, role) {
			roles = append(roles, role)
		}
	}
	return roles
}

// OpenBelow returns the longer prefixes that begin with prefix, and whose rules let everybody change their keys. They
// are sorted.
func (w Writers) OpenBelow(prefix string) (open []string) {
	for other, role := range w {
		if role == "" && other != prefix && strings.HasPrefix(other, prefix) {
			open = append(open, other)
		}
	}
	slices.Sort(open)
	return open
}

type checkedKey struct{}

// Checked returns a context for changes that the rules w permit. The table applies such changes only if the group has
// exactly these rules. Otherwise they fail with ErrRulesChanged, and the local replica then has other rules.
func Checked(ctx context.Context, w Writers) context.Context {
	return context.WithValue(ctx, checkedKey{}, w)
}

// CheckedAgainst returns the rules that were passed to Checked. ok is false if access rules do not apply to ctx.
func CheckedAgainst(ctx context.Context) (w Writers, ok bool) {
	w, ok = ctx.Value(checkedKey{}).(Writers)
	return w, ok
}

// ErrRulesChanged is the error of a change that must be checked again, with the new access rules.
var ErrRulesChanged = &sqlstate.Error{
	State: sqlstate.SerializationFailure, Message: "the raftable access rules changed during this statement",
	Detail: "This call changed nothing.", Hint: "Run the statement again.",
}

// RulesChanged reports whether err is ErrRulesChanged, or a copy of it with another detail.
func RulesChanged(err error) bool {
	if err == nil {
		return false // before the allocation for errors.As
	}
	var e *sqlstate.Error
	return errors.As(err, &e) && e.State == ErrRulesChanged.State && e.Message == ErrRulesChanged.Message
}

// Guard calls permit with the rules that current returns. If permit returns nil, Guard calls apply with a context from
// Checked. It repeats both steps if apply finds that the rules were outdated.
func Guard(
	ctx context.Context, current func() (Writers, error), permit func(Writers) error, apply func(context.Context) error,
) error {
	for {
		w, err := current()
		if err != nil {
			return err
		}
		if err := permit(w); err != nil {
			return err
		}
		if err := apply(Checked(ctx, w)); !RulesChanged(err) || ctx.Err() != nil {
			return err
		}
	}
}

// Membership is a standby's claim that a user has the privileges of a role. The standby may not have replayed a REVOKE
// yet, so the primary should confirm the claim. A primary and its standbys have the same OIDs.
type Membership struct {
	SessionUser uint32 // OID of session_user, who must be allowed to SET ROLE to CurrentUser
	CurrentUser uint32 // OID of current_user
	Role        string
}

// ParseMembership returns a Membership with OIDs in text format. An invalid OID becomes 0, which no role has.
func ParseMembership(sessionUser, currentUser []byte, role string) Membership {
	oid := func(text []byte) uint32 {
		n, err := strconv.ParseUint(string(text), 10, 32)
		if err != nil {
			return 0
		}
		return uint32(n)
	}
	return Membership{SessionUser: oid(sessionUser), CurrentUser: oid(currentUser), Role: role}
}

// ErrDenied returns the error for a client that may not change a key, or acquire a lock. kind is "key" or "lock".
func ErrDenied(kind, name, role string) *sqlstate.Error {
	may := "change it"
	if kind == "lock" {
		may = "acquire it"
	}
	return &sqlstate.Error{
		State: sqlstate.InsufficientPrivilege, Message: fmt.Sprintf("permission denied for raftable %s %q", kind, name),
		Detail: "This call changed nothing.", Hint: fmt.Sprintf("Only members of the role %q may %s.", role, may),
	}
}

// ErrOutsider returns the error for a user who may not use the table at all. role is the setting table-role, and exists
// is set if the PostgreSQL server has that role.
func ErrOutsider(role string, exists bool) *sqlstate.Error {
	e := &sqlstate.Error{
		State:   sqlstate.InsufficientPrivilege,
		Message: "permission denied for raftable",
		Detail:  fmt.Sprintf("Only members of the role %q may use the table. This call changed nothing.", role),
		Hint: "The user with which you log in must inherit the role. SET ROLE does not count. Ask an administrator " +
			`to grant it, or for the functions of companion-sql, to run the SQL that "raftproxy writers" prints.`,
	}
	if !exists {
		e.Detail += fmt.Sprintf(" This PostgreSQL server has no role %q.", role)
		e.Hint = "Create the role and grant it, or correct the setting table-role."
	}
	return e
}

// ErrNoRole is like ErrDenied, for a PostgreSQL server that does not have the role.
func ErrNoRole(kind, name, role string) *sqlstate.Error {
	e := ErrDenied(kind, name, role)
	e.Detail += fmt.Sprintf(" This PostgreSQL server has no role %q.", role)
	e.Hint = "Create the role, or choose another role with \"raftproxy writers\"."
	return e
}
