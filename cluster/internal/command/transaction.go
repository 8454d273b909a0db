package command

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"slices"
)

// Txn is a transaction. It executes the operations in Then if all conditions in If hold, and those in Else otherwise.
// They take effect together. The conditions of a nested transaction are evaluated before any operation is executed.
//
// Transactions require version 4. An encoded transaction has the fields of a write up to the time, and then
//
//	space       uvarint, the space whose revision the outcome contains
//	conditions  uvarint number of conditions; for each
//	    target, relation    1 byte each
//	    space, key, end     uvarint; uvarint length and bytes; uvarint length and bytes
//	    value, number       uvarint length and bytes; uvarint
//	then        uvarint number of operations; for each
//	    op, options         1 byte each
//	    space, key, end     as above
//	    value, lease, renewal, number
//	    and for OpTransaction the nested transaction, starting with its conditions
//	    or for OpCount the ttl, as a uvarint
//	otherwise   like then
//
// A range contains the keys from key up to, but not including, end. If end is a single zero byte, the range has
// no upper bound. A set has a single key. Its number is the time of the change, or 0 for the time of the
// command.
type Txn struct {
	If         []Condition
	Then, Else []Operation
}

// Condition compares an attribute of a key, or of each key in a range from key up to, but not including, end. A
// key that does not exist has no value, so no condition on its value holds, and its other attributes are 0.
type Condition struct {
	Target   Target
	Relation Relation
	Space    Space
	Key, End []byte // if end is empty, the condition applies only to key
	Value    []byte
	Number   uint64
}

// Attributes are the attributes of a key that a Condition compares.
type Attributes struct {
	Value                                       []byte
	ModRevision, CreateRevision, Version, Lease uint64
}

// Target is the attribute that a Condition compares.
type Target byte

// The attributes that a Condition can compare.
const (
	Value          Target = 1
	ModRevision    Target = 2 // revision of the last change
	CreateRevision Target = 3 // revision of the change that created the key; not for the table
	Version        Target = 4 // number of changes since the key was created, including that one; not for the table
	LeaseID        Target = 5
	TargetGranted  Target = 6 // number is the ID of a lease; Equal holds if it exists, NotEqual if not
)

// Relation is the operator of a Condition.
type Relation byte

// The comparison operators of a Condition.
const (
	Equal    Relation = 1
	NotEqual Relation = 2
	Less     Relation = 3
	Greater  Relation = 4
)

// Options modify an operation.
type Options byte

// The option flags of an operation.
const (
	KeepLease   Options = 1 // the key keeps its lease
	KeepValue   Options = 2 // the key keeps its value; not for the table
	WithGranted Options = 4 // the key belongs to the lease that the transaction has granted
	StaysEmpty  Options = 8 // the lease continues to exist without keys
	// MustExist refuses the whole transaction if the lease does not exist, or if the key does not exist and should keep
	// its value or its lease. It requires version 6.
	MustExist Options = 16
	// Expiring marks the lease that OpGrant grants in the table as the lease of an expiring value. It requires version 8.
	Expiring   Options = 32
	allOptions         = KeepLease | KeepValue | WithGranted | StaysEmpty | MustExist | Expiring
)

// Limits for nested transactions.
const (
	maxDepth = 16
	maxInner = 64 // transactions in one command, including the outer one
)

// leastPart is the size of the smallest encoded condition or operation.
const leastPart = 7

func (t *Txn) append(dst []byte) []byte {
	dst = binary.AppendUvarint(dst, uint64(len(t.If)))
	for i := range t.If {
		c := &t.If[i]
		dst = append(dst, byte(c.Target), byte(c.Relation))
		dst = appendRange(dst, c.Space, c.Key, c.End)
		dst = binary.AppendUvarint(AppendBytes(dst, c.Value), c.Number)
	}

	for _, branch := range [][]Operation{t.Then, t.Else} {
		dst = binary.AppendUvarint(dst, uint64(len(branch)))
		for i := range branch {
			o := &branch[i]
			dst = append(dst, byte(o.Op), byte(o.Options))
			dst = appendRange(dst, o.Space, o.Key, o.End)
			dst = binary.AppendUvarint(AppendBytes(dst, o.Value), o.Lease)
			dst = binary.AppendUvarint(binary.AppendUvarint(dst, o.Renewal), o.Number)
			if o.Op == OpTransaction {
				dst = o.Inner.append(dst)
			}
			if o.Op == OpCount {
				dst = binary.AppendUvarint(dst, o.TTL)
			}
		}
	}
	return dst
}

func appendRange(dst []byte, space Space, key, end []byte) []byte {
	return AppendBytes(AppendBytes(binary.AppendUvarint(dst, uint64(space)), key), end)
}

// transaction decodes a transaction into t. *left is how many more transactions, including t, the command may contain.
func (d *Decoder) transaction(t *Txn, depth int, left *int) {
	*left--
	if *left < 0 || depth > maxDepth {
		d.Failed = true
		return
	}

	if n := d.count(leastPart); n > 0 {
		t.If = slices.Grow(t.If, int(n))[:n]
	}
	for i := range t.If {
		c := &t.If[i]
		c.Target = Target(d.known("condition", uint64(TargetGranted)))
		c.Relation = Relation(d.known("relation", uint64(Greater)))
		c.Space, c.Key, c.End = d.between()
		c.Value = d.Bytes(MaxValue)
		c.Number = d.Number()
		d.Failed = d.Failed || !c.valid()
	}

	for _, branch := range []*[]Operation{&t.Then, &t.Else} {
		if n := d.count(leastPart); n > 0 {
			*branch = slices.Grow(*branch, int(n))[:n]
		}
		for i := range *branch {
			o := &(*branch)[i]
			o.Op = Opcode(d.known("operation", uint64(OpCount)))
			o.Options = Options(d.known("option", uint64(allOptions)))
			o.Space, o.Key, o.End = d.between()
			o.Value = d.Bytes(MaxValue)
			o.Lease = d.Number()
			o.Renewal = d.Number()
			o.Number = d.Number()

			switch o.Op {
			case OpTransaction:
				o.Inner = new(Txn)
				d.transaction(o.Inner, depth+1, left)
			case OpLimit:
				d.limit(string(o.Key), o.Number)
			case OpCount:
				o.TTL = d.Number()
				d.Failed = d.Failed || o.Space != SpaceTable
			case OpAdd:
				d.Failed = d.Failed || o.Space != SpaceTable
			case OpSet, OpDelete, OpRead, OpGrant, OpRevoke, OpCheckpoint, OpCompact:
			}

			d.Failed = d.Failed || !o.valid()
			if d.Failed || d.Unknown != nil {
				return
			}
		}
	}
}

// valid reports whether the format allows the condition. A condition on a key of the table must not have a range, and
// must not compare CreateRevision or Version.
func (c *Condition) valid() bool {
	notForTable := len(c.End) > 0 || c.Target == CreateRevision || c.Target == Version
	if c.Space == SpaceTable && notForTable {
		return false
	}
	return c.Target != 0 && c.Relation != 0
}

// valid reports whether the operation's range and options are allowed in the operation's key space.
func (o *Operation) valid() bool {
	hasRange := len(o.End) > 0
	if o.Op == 0 || (o.Op == OpSet && hasRange) {
		return false
	}

	if o.Space == SpaceTable {
		return !hasRange && o.Options&KeepValue == 0
	}
	return o.Options&Expiring == 0
}

// Refusal is the reason why a command has changed nothing. Snapshots contain it.
type Refusal uint64

// The reasons for refusing a command.
const (
	NotRefused     Refusal = 0
	ExceedsQuota   Refusal = 1
	LeaseNotFound  Refusal = 2 // since version 6, as the next one
	KeyNotFound    Refusal = 3
	NoSum          Refusal = 4 // Sum has failed for an addition; since version 7
	UnknownRefusal Refusal = 5
)

// Outcome is the result of a command.
type Outcome struct {
	Refused Refusal
	Space   Space // space whose quota was exceeded
	// Held has one bit for each transaction in the command, which is set if all of its conditions held. The lowest
	// bit belongs to the transaction that was evaluated first.
	Held     uint64
	Revision uint64 // revision of the command's space after the command
	Sum      int64  // result of the last OpAdd
	Counts   Counts // results of all OpCount
}

// Holds reports whether the conditions of transaction i held.
func (o Outcome) Holds(i int) bool { return o.Held&(1<<i) != 0 }

// Compare reports whether the condition holds for a key.
func (c *Condition) Compare(r Attributes) bool {
	order := 0
	switch c.Target {
	case Value:
		order = bytes.Compare(r.Value, c.Value)
	case ModRevision:
		order = cmp.Compare(r.ModRevision, c.Number)
	case CreateRevision:
		order = cmp.Compare(r.CreateRevision, c.Number)
	case Version:
		order = cmp.Compare(r.Version, c.Number)
	case LeaseID:
		order = cmp.Compare(r.Lease, c.Number)
	case TargetGranted: // not an attribute of a key
	}
	return c.Relation.Fits(order)
}

// Fits reports whether the relation holds for the result of cmp.Compare.
func (r Relation) Fits(order int) bool {
	switch r {
	case Equal:
		return order == 0
	case NotEqual:
		return order != 0
	case Less:
		return order < 0
	case Greater:
	}
	return order > 0
}

// Choose appends the operations to execute to chosen, and sets the bit of the transaction in out if its
// conditions hold. looked is the number of transactions that were evaluated so far.
func (t *Txn) Choose(holds func(*Condition) bool, chosen []*Operation, out *Outcome, looked *int) []*Operation {
	held := true
	for i := range t.If {
		held = held && holds(&t.If[i])
	}

	branch := t.Else
	if held {
		out.Held |= 1 << *looked
		branch = t.Then
	}
	*looked++

	for i := range branch {
		if branch[i].Op == OpTransaction {
			chosen = branch[i].Inner.Choose(holds, chosen, out, looked)
		} else {
			chosen = append(chosen, &branch[i])
		}
	}
	return chosen
}

// Operation reads or changes keys, leases or limits.
type Operation struct {
	Op      Opcode
	Options Options
	Space   Space
	Key     []byte
	End     []byte // end of a range that begins with key; empty for a single key
	Value   []byte
	// Lease is the ID of a lease, or 0. OpGrant with 0 creates a lease whose ID is the revision of the next change.
	Lease uint64
	// Renewal is the index of the last log entry that renewed the lease. If the lease was renewed again, OpRevoke and
	// OpCheckpoint change nothing. With renewal 0, OpRevoke always ends the lease.
	Renewal uint64
	// Number is the duration or the remaining time of the lease in milliseconds, the value of a limit, a revision, or the
	// time at which a key was set. An existing lease keeps its duration if number is 0, which requires version 6.
	// For OpAdd and OpCount, it is the amount in two's complement.
	Number uint64
	TTL    uint64 // OpCount only: milliseconds after which a new key expires, or 0
	Inner  *Txn

	Changed uint64 // time of the command, set when the operation is applied
}

// Size returns the total size of the keys and values in bytes.
func (t *Txn) Size() int64 {
	if t == nil {
		return 0
	}
	return sizeOf(t.Then) + sizeOf(t.Else)
}

// partMemory is the approximate memory overhead in bytes of one decoded condition or operation, and of a key that an
// operation creates.
const partMemory = 200

// Length is like Size, but also counts the conditions, the ends of ranges, and partMemory for each condition and
// operation.
func (t *Txn) Length() (n int64) {
	if t == nil {
		return 0
	}

	for i := range t.If {
		n += int64(partMemory + len(t.If[i].Key) + len(t.If[i].End) + len(t.If[i].Value))
	}
	for _, branch := range [...][]Operation{t.Then, t.Else} {
		for i := range branch {
			o := &branch[i]
			n += int64(partMemory+len(o.Key)+len(o.End)+len(o.Value)) + o.Inner.Length()
		}
	}
	return n
}

// Sets reports whether any branch of the transaction sets a key.
func (t *Txn) Sets() bool {
	sets := func(o Operation) bool { return o.Op == OpSet || (o.Op == OpTransaction && o.Inner.Sets()) }
	return t != nil && (slices.ContainsFunc(t.Then, sets) || slices.ContainsFunc(t.Else, sets))
}

// OnlyReads reports whether no branch of the transaction changes anything.
func (t *Txn) OnlyReads() bool {
	changes := func(o Operation) bool { return o.Op != OpRead && (o.Op != OpTransaction || !o.Inner.OnlyReads()) }
	return !slices.ContainsFunc(t.Then, changes) && !slices.ContainsFunc(t.Else, changes)
}

func sizeOf(ops []Operation) (size int64) {
	for i := range ops {
		size += int64(len(ops[i].Key)+len(ops[i].Value)) + ops[i].Inner.Size()
	}
	return size
}
