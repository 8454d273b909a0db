package cluster

import (
	"crypto/tls"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"hash/crc32"
	"io"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/lni/dragonboat/v4/raftio"
	pb "github.com/lni/dragonboat/v4/raftpb"

	"github.com/raftproxy/raftproxy/cluster/internal/command"
	"github.com/raftproxy/raftproxy/cluster/internal/datadir"
	"github.com/raftproxy/raftproxy/cluster/internal/raft"
	"github.com/raftproxy/raftproxy/internal/certs"
	"github.com/raftproxy/raftproxy/internal/sys/durable"
	"github.com/raftproxy/raftproxy/internal/testing/need"
)

// newCA creates a certificate authority in a new directory.
func newCA(t testing.TB) (dir string) {
	t.Helper()
	dir = tempDir(t)
	if _, err := certs.Init(dir, 1, false); err != nil {
		t.Fatal(err)
	}
	return dir
}

// certificateOf issues a member's certificate.
func certificateOf(t testing.TB, caDir string, number uint64) certs.Files {
	t.Helper()
	if _, err := certs.Issue(caDir, caDir, number, 1, true); err != nil {
		t.Fatal(err)
	}
	return certs.FilesIn(caDir, number)
}

// rawConn is a connection to a member's Raft port that can send arbitrary bytes.
type rawConn struct {
	net.Conn
	t *testing.T
}

func dialRaw(t *testing.T, address string, secure *tls.Config) *rawConn {
	t.Helper()
	c, err := dial(t, address)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { c.Close() })
	c.SetDeadline(time.Now().Add(patienceOf(t)))

	if secure != nil {
		c = tls.Client(c, secure)
	}
	return &rawConn{c, t}
}

// frame encodes a frame of package transport.
func frame(kind byte, payload []byte) []byte {
	b := append([]byte{kind}, binary.BigEndian.AppendUint32(nil, uint32(len(payload)))...)
	b = binary.BigEndian.AppendUint32(b, crc32.Checksum(payload, crc32.MakeTable(crc32.Castagnoli)))
	return append(b, payload...)
}

const preamble = "raftproxy\x00\x00\x01"

// handshake sends the preamble and a status message. It returns the member's status message, or nil if there is none.
func (c *rawConn) handshake(number uint64, id raft.ID, g statusMessage) *statusMessage {
	text, _ := json.Marshal(g)
	b := binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64(nil, number), uint64(id))
	c.Write(append([]byte(preamble), frame('G', append(b, text...))...))

	head := make([]byte, 9)
	if _, err := io.ReadFull(c, head); err != nil {
		return nil
	}
	body := make([]byte, binary.BigEndian.Uint32(head[1:]))
	if _, err := io.ReadFull(c, body); err != nil {
		return nil
	}

	var answer statusMessage
	if err := json.Unmarshal(body[16:], &answer); err != nil {
		c.t.Error(err)
	}
	return &answer
}

func (c *rawConn) send(messages ...pb.Message) {
	batch := pb.MessageBatch{Requests: messages, BinVer: raftio.TransportBinVersion}
	payload, err := batch.Marshal()
	if err != nil {
		c.t.Fatal(err)
	}
	c.Write(frame('M', payload))
}

// wantClosed waits until the member has closed the connection.
func (c *rawConn) wantClosed() {
	c.t.Helper()
	c.CloseWrite()
	if _, err := io.Copy(io.Discard, c); err != nil && strings.Contains(err.Error(), "timeout") {
		c.t.Error("the connection stays open")
	}
}

// CloseWrite closes the sending direction, so that the member reads everything before it sees the end.
func (c *rawConn) CloseWrite() {
	if half, ok := c.Conn.(interface{ CloseWrite() error }); ok {
		half.CloseWrite()
	}
}

// forwarded returns a message that forwards a command from another member.
func forwarded(to, from raft.ID, command []byte) pb.Message {
	return pb.Message{Type: pb.Propose, ShardID: 1, To: uint64(to), From: uint64(from),
		Entries: []pb.Entry{{Type: pb.EncodedEntry, Cmd: append([]byte{0}, command...), Key: 1, ClientID: 99}}}
}

// memberInfo is what an attacker knows about a member.
type memberInfo struct {
	number  uint64
	id      raft.ID
	origin  uint64
	address string
}

// attacker sends data to one member's Raft port. That data would stop or deceive a member that trusts its input. The
// attacker connects both without a certificate and with the certificate of another member.
type attacker struct {
	*testing.T
	victim, other, third memberInfo
	group                string
	outsider, insider    *tls.Config // nil if the members do not use TLS
}

// loadCertificate loads a member's certificate for the attacker if the members use TLS.
func (a *attacker) loadCertificate(files certs.Files) {
	if (files == certs.Files{}) {
		return
	}
	cert, err := tls.LoadX509KeyPair(files.Cert, files.Key)
	if err != nil {
		a.Fatal(err)
	}

	a.outsider = &tls.Config{InsecureSkipVerify: true}
	a.insider = &tls.Config{InsecureSkipVerify: true, Certificates: []tls.Certificate{cert}}
}

// connectAsMember connects as a.other. Without TLS, anybody who knows the group's ID can do this.
func (a *attacker) connectAsMember() *rawConn {
	c := dialRaw(a.T, a.victim.address, a.insider)
	answer := c.handshake(a.other.number, a.other.id, statusMessage{Group: a.group})
	if answer == nil || answer.Group != a.group {
		a.Errorf("status message as a member: got the answer %+v, want the group %s", answer, a.group)
	}
	return c
}

// strangerAttacks returns the attacks that need no certificate.
func (a *attacker) strangerAttacks() map[string]func() {
	set := writeCommand(1, put("k", "forged"))
	set.Origin = a.other.origin

	return map[string]func(){
		"a frame that claims 4 GiB": func() {
			c := dialRaw(a.T, a.victim.address, a.outsider)
			c.Write(append([]byte(preamble), 'G', 0xff, 0xff, 0xff, 0xff, 0, 0, 0, 0))
			c.wantClosed()
		},
		"another protocol": func() {
			c := dialRaw(a.T, a.victim.address, a.outsider)
			c.Write([]byte("\xae\x7d\x00\x64\x40\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00"))
			c.wantClosed()
		},
		"a set without a status message": func() {
			c := dialRaw(a.T, a.victim.address, a.outsider)
			c.Write([]byte(preamble))
			c.send(forwarded(a.victim.id, a.other.id, command.Append(nil, &set)))
			c.wantClosed()
		},
		"a request for the group's ID": func() {
			for _, p := range []memberInfo{a.victim, a.other, a.third} { // member IDs are not secret
				answer := dialRaw(a.T, a.victim.address, a.outsider).handshake(9, p.id, statusMessage{})
				if answer != nil && answer.Group != "" {
					a.Error("a stranger is told the group's ID")
				}
			}
		},
		"a set by a stranger": func() {
			c := dialRaw(a.T, a.victim.address, a.outsider)
			answer := c.handshake(a.other.number, a.other.id, statusMessage{})
			if a.outsider != nil && answer != nil {
				a.Error("a client without a certificate gets a status message")
			}
			c.send(forwarded(a.victim.id, a.other.id, command.Append(nil, &set)))
			c.wantClosed()
		},
	}
}

// forgedMessages returns messages that no member sends, or that only another member may send.
func (a *attacker) forgedMessages() map[string]pb.Message {
	from := func(typ pb.MessageType, change func(m *pb.Message)) pb.Message {
		m := pb.Message{Type: typ, ShardID: 1, To: uint64(a.victim.id), From: uint64(a.other.id), Term: 1 << 20}
		change(&m)
		return m
	}
	same := func(*pb.Message) {}
	proposal := func(c command.Command) pb.Message { return forwarded(a.victim.id, a.other.id, command.Append(nil, &c)) }
	change := func(c pb.ConfigChange) pb.Message {
		bytes, _ := c.Marshal()
		return from(pb.Propose, func(m *pb.Message) {
			m.Term = 0
			m.Entries = []pb.Entry{{Type: pb.ConfigChangeEntry, Cmd: bytes, Key: 1}}
		})
	}

	invalidChange := change(pb.ConfigChange{})
	invalidChange.Entries[0].Cmd = []byte{0xff}
	noClient := proposal(command.Command{Kind: command.KindRemoveMember, Member: command.Member{ID: 1}})
	noClient.Entries[0].ClientID = 0
	// If it were applied, this command would mark all sequence numbers of the victim's session as done. The group would
	// then skip the victim's later sets as duplicates.
	abandon := writeCommand(command.MaxSequence, del("k"))
	abandon.Low = command.MaxSequence
	abandon.Origin = a.victim.origin

	return map[string]pb.Message{
		"a heartbeat with another sender":        from(pb.Heartbeat, func(m *pb.Message) { m.From = uint64(a.victim.id) }),
		"a heartbeat for another member":         from(pb.Heartbeat, func(m *pb.Message) { m.To = 4711 }),
		"an impossibly high term":                from(pb.Heartbeat, func(m *pb.Message) { m.Term = 1<<64 - 2 }),
		"a local message":                        from(pb.Election, same),
		"a snapshot as a message":                from(pb.InstallSnapshot, same),
		"a vote without a term":                  from(pb.RequestPreVote, func(m *pb.Message) { m.Term = 0 }),
		"a leadership transfer without a target": from(pb.LeaderTransfer, func(m *pb.Message) { m.Term = 0 }),
		"entries with a gap": from(pb.Replicate, func(m *pb.Message) {
			m.Entries = []pb.Entry{{Index: 9, Term: 1}}
		}),
		"a read index":                         from(pb.ReadIndex, func(m *pb.Message) { m.Term, m.Hint = 0, 7 }),
		"a command of 2 bytes":                 forwarded(a.victim.id, a.other.id, []byte{1, 2}),
		"an empty command":                     forwarded(a.victim.id, a.other.id, nil),
		"the end of another member's commands": proposal(abandon),
		"a new session for the victim": proposal(command.Command{
			Kind: command.KindRegister, Origin: 5, Replaces: a.victim.origin, Member: command.Member{ID: a.victim.id},
		}),
		"an invalid membership change": invalidChange,
		"a non-voting member": change(pb.ConfigChange{
			Type: pb.AddNonVoting, ReplicaID: uint64(a.victim.id), Address: "x",
		}),
		"a new address for a member": change(pb.ConfigChange{
			Type: pb.AddNode, ReplicaID: uint64(a.victim.id), Address: "x",
		}),
		"an entry without a client": noClient,
	}
}

// allAttacks returns the attacks without a certificate, and those with the certificate of another member.
func (a *attacker) allAttacks() map[string]func() {
	attacks := a.strangerAttacks()

	for name, m := range a.forgedMessages() {
		attacks[name] = func() {
			c := a.connectAsMember()
			c.send(m)
			c.wantClosed()
		}
	}

	attacks["thousands of origins"] = func() {
		c := a.connectAsMember()
		for i := range uint64(5000) {
			c.send(forwarded(a.victim.id, a.other.id, command.Append(nil, &command.Command{
				Kind: command.KindRegister, Origin: 1000 + i, Replaces: 999 + i, Member: command.Member{ID: a.other.id},
			})))
		}
	}
	attacks["thousands of members"] = func() {
		c := a.connectAsMember()
		for i := range uint64(1000) {
			c.send(forwarded(a.victim.id, a.other.id, command.Append(nil, &command.Command{
				Kind:   command.KindSetMember,
				Member: command.Member{Number: 100 + i, ID: raft.ID(100 + i), Address: strings.Repeat("a", 255)},
			})))
		}
	}

	attacks["a chunk of a missing file"] = func() {
		c := a.connectAsMember()
		deployment, _ := datadir.Identity{Group: a.group}.GroupNumber()
		chunk := pb.Chunk{
			ShardID: 1, ReplicaID: uint64(a.victim.id), From: uint64(a.other.id), Index: 5000, Term: 9, ChunkCount: 5,
			HasFileInfo: true, FileChunkId: 1, FileChunkCount: 3, Filepath: "x", DeploymentId: deployment,
			BinVer: raftio.TransportBinVersion,
		}
		b, _ := chunk.Marshal()
		c.Write(frame('S', b))
		c.wantClosed()
	}
	attacks["a damaged frame"] = func() {
		c := a.connectAsMember()
		b := frame('M', []byte("no messages"))
		b[6]++
		c.Write(b)
		c.wantClosed()
	}
	attacks["an invalid message batch"] = func() {
		c := a.connectAsMember()
		c.Write(frame('M', []byte("no messages")))
		c.wantClosed()
	}

	if a.insider != nil {
		attacks["another member's certificate"] = func() {
			if dialRaw(a.T, a.victim.address, a.insider).handshake(a.victim.number, a.victim.id,
				statusMessage{Group: a.group}) != nil {
				a.Error("a member is accepted under another member's number")
			}
		}
		attacks["another member's directory"] = func() {
			c := dialRaw(a.T, a.victim.address, a.insider)
			c.handshake(a.other.number, a.third.id, statusMessage{Group: a.group})
			end := command.Command{
				Kind: command.KindRegister, Origin: 5, Replaces: a.third.origin, Member: command.Member{ID: a.third.id},
			}
			c.send(forwarded(a.victim.id, a.third.id, command.Append(nil, &end)))
			c.wantClosed()
		}
	}
	return attacks
}

// eachSecurity runs a test with and without TLS.
func eachSecurity(t *testing.T, test func(t *testing.T, secure bool)) {
	for _, secure := range []bool{false, true} {
		t.Run(fmt.Sprint("tls=", secure), func(t *testing.T) {
			t.Parallel()
			test(t, secure)
		})
	}
}

// withTLS returns a function that issues a certificate for each member, or nil if secure is false.
func withTLS(t *testing.T, secure bool) func(*Config) {
	if !secure {
		return nil
	}
	ca := newCA(t)
	return func(c *Config) { c.TLS = certificateOf(t, ca, c.Number) }
}

// TestAttacks attacks the leader of a group and checks that this has no effect.
func TestAttacks(t *testing.T) {
	t.Parallel()
	eachSecurity(t, func(t *testing.T, secure bool) {
		g := startGroup(t, 3, withTLS(t, secure))
		mustSet(t, g.nodes[1], "k", "v")

		info := func(number uint64) memberInfo {
			n := g.nodes[number]
			return memberInfo{number, n.id, n.sess.origin, n.cfg.RaftAddress}
		}
		leader := g.leader()
		other, third := otherMembers(leader)
		a := &attacker{
			T: t, victim: info(leader), other: info(other), third: info(third),
			group: g.nodes[1].data.Identity().Group,
		}
		a.loadCertificate(g.configs[a.other.number].TLS)

		for name, attack := range a.allAttacks() {
			t.Run(name, func(*testing.T) {
				attack()
				for id, n := range g.nodes {
					mustSet(t, n, fmt.Sprint("after ", id), name)
				}
				wantValue(t, g.nodes[leader], "k", "v")
			})
		}

		if got := g.nodes[leader].fsm.Sessions(); got != 3 {
			t.Errorf("there are %d sessions for 3 members", got)
		}
		if content := g.agree(); content["k"] != "v" || len(content) != 4 {
			t.Errorf("after the attacks, the table has %q; want k=v and one key of each member", content)
		}
	})
}

// TestForgedPosition tells a starting member about terms that no log contains. The member must still become ready.
func TestForgedPosition(t *testing.T) {
	t.Parallel()
	eachSecurity(t, func(t *testing.T, secure bool) {
		simulate(t, func(t *testing.T) { testForgedPosition(t, secure) })
	})
}

func testForgedPosition(t *testing.T, secure bool) {
	g := startGroup(t, 3, withTLS(t, secure))
	// Restart the member, since only a starting member asks the others how far their logs reach.
	g.stop(1)
	n := g.start(1)

	a := &attacker{T: t, victim: memberInfo{address: n.cfg.RaftAddress}, group: n.data.Identity().Group}
	a.loadCertificate(g.configs[2].TLS)
	dialRaw(t, a.victim.address, a.insider).handshake(2, g.nodes[2].id, statusMessage{
		Group: a.group,
		Log:   &raft.Position{Term: 1<<64 - 3, LastEntry: raft.LastEntry{Term: 1<<64 - 3, Index: 1}},
	})

	g.awaitReady()
	mustSet(t, n, "k", "v")
}

// byMember counts keys by the member number that they begin with.
func byMember(keys []string) map[string]int {
	count := make(map[string]int)
	for _, key := range keys {
		number, _, _ := strings.Cut(key, "/")
		count[number]++
	}
	return count
}

// TestAttacksOnProcesses attacks members that run as separate processes, which exit when a set fails. All of them
// must keep running.
func TestAttacksOnProcesses(t *testing.T) {
	need.CI(t)
	t.Parallel()
	eachSecurity(t, func(t *testing.T, secure bool) {
		g := newGroup(t, 3, withTLS(t, secure))
		runAndKill(t, g, 5, 0, func(keys func() []string) {
			parties := make(map[uint64]*memberInfo)
			a := &attacker{T: t}
			for number, cfg := range g.configs {
				var id datadir.Identity
				raw, err := os.ReadFile(filepath.Join(cfg.DataDir, datadir.IdentityFile))
				if err != nil || json.Unmarshal(raw, &id) != nil {
					t.Fatal(err)
				}
				a.group = id.Group
				parties[number] = &memberInfo{number: number, id: id.ID, address: cfg.RaftAddress}
			}

			for _, key := range keys() { // each key begins with its writer's member number and session ID
				var number, origin uint64
				if _, err := fmt.Sscanf(key, "%d/%x/", &number, &origin); err != nil {
					t.Fatal(err)
				}
				parties[number].origin = origin
			}

			a.victim = *parties[1]
			a.other = *parties[2]
			a.third = *parties[3]
			a.loadCertificate(g.configs[2].TLS)
			for name, attack := range a.allAttacks() {
				attack()
				before := byMember(keys())
				poll(t, "sets through each after "+name, func() error {
					for member, sets := range byMember(keys()) {
						if sets < before[member]+5 {
							return fmt.Errorf("member %s sets nothing", member)
						}
					}
					return nil
				})
			}
		})
	})
}

// TestIdleConnections checks that many idle connections do not keep members from connecting.
func TestIdleConnections(t *testing.T) {
	need.CIWithRace(t)
	t.Parallel()
	g := startGroup(t, 3, nil)
	for range 600 {
		dialRaw(t, g.nodes[1].cfg.RaftAddress, nil)
	}

	g.stop(2)
	g.start(2) // the member must reconnect despite the idle connections
	g.awaitReady()
	mustSet(t, g.nodes[2], "k", "v")
}

// TestCertificateRenewed checks that running members load new certificates, even from another CA.
func TestCertificateRenewed(t *testing.T) {
	t.Parallel()
	simulate(t, testCertificateRenewed)
}

func testCertificateRenewed(t *testing.T) {
	old, next := newCA(t), newCA(t)
	g := startGroup(t, 3, func(c *Config) { c.TLS = certificateOf(t, old, c.Number) })
	mustSet(t, g.nodes[1], "k", "1")

	read := func(name string) []byte {
		t.Helper()
		b, err := os.ReadFile(name)
		if err != nil {
			t.Fatal(err)
		}
		return b
	}
	replace := func(to string, content []byte) {
		t.Helper()
		if err := durable.WriteFile(to, content, 0o600); err != nil {
			t.Fatal(err)
		}
	}

	// Trust both CAs first, then replace the certificates, then remove the old CA.
	trusted, nextCA := certs.FilesIn(old, 1).CA, read(certs.FilesIn(next, 1).CA)
	replace(trusted, append(read(trusted), nextCA...))
	for id, cfg := range g.configs {
		fresh := certificateOf(t, next, id)
		replace(cfg.TLS.Key, read(fresh.Key))
		replace(cfg.TLS.Cert, read(fresh.Cert))
	}
	replace(trusted, nextCA)

	g.stop(2)
	g.start(2)
	g.awaitReady()
	mustSet(t, g.nodes[2], "k", "2")
}

// writeCommand returns a write with an origin that no process of the group has.
func writeCommand(seq uint64, operations ...command.Operation) command.Command {
	return command.Command{
		Kind: command.KindWrite, Origin: 1<<32 | 1, Seq: seq, Low: 1, Txn: command.Txn{Then: operations},
	}
}
