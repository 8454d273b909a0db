package etcd

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/rs/zerolog"

	"github.com/raftproxy/raftproxy/cluster"
	"github.com/raftproxy/raftproxy/internal/api/etcd/pb"
	"github.com/raftproxy/raftproxy/internal/certs"
	"github.com/raftproxy/raftproxy/internal/testing/simnet"
)

// TestGRPC checks the status codes for unusual requests that generated gRPC clients do not send.
func TestGRPC(t *testing.T) {
	t.Parallel()
	simulate(t, testGRPC)
}

func testGRPC(t *testing.T, network *simnet.Network) {
	// Use three members. With only one, a get takes no simulated time, and so meets any deadline.
	c := startGroup(t, network, 3, nil)[0].grpc(t)
	const get = "etcdserverpb.KV/Range"
	one := frame(&pb.RangeRequest{Key: []byte("k")})
	for _, test := range []struct {
		name   string
		body   []byte
		header []string
		want   string
	}{
		{get, one, nil, "<nil>"},
		{get, one, []string{"Content-Type", "application/grpc+proto", "Grpc-Timeout", "99999999H"}, "<nil>"},
		{get, nil, nil, "3 etcdserver: key is not provided"},
		{get, one[:7], nil, "13 grpc: incomplete request"},
		{get, []byte{0, 0, 0, 0, 1, 0xff}, nil, "13 grpc: error unmarshalling request"},
		{get, []byte{0, 0x7f, 0xff, 0xff, 0xff}, nil, "8 grpc: received message larger than max (2147483647 vs. 2097152)"},
		{get, append([]byte{1}, one[1:]...), nil, "13 grpc: compressed flag set with identity or empty encoding"},
		{get, one, []string{"Grpc-Encoding", "gzip"}, `12 grpc: Decompressor is not installed for grpc-encoding "gzip"`},
		{get, one, []string{"Grpc-Timeout", "1n"}, "4 context deadline exceeded"},
		{"etcdserverpb.KV/Täst", one, nil, "12 unknown method Täst for service etcdserverpb.KV"},
		{"etcdserverpb.Auth/UserAdd", one, nil, "12 unknown method UserAdd for service etcdserverpb.Auth"},
		{"a.B/C", one, nil, "12 unknown service a.B"},
	} {
		r, err := c.begin(t.Context(), test.name, bytes.NewReader(test.body), test.header...)
		if err != nil {
			t.Fatal(err)
		}

		got := "<nil>"
		if err, status := next(r, &pb.RangeResponse{}), (*statusError)(nil); errors.As(err, &status) {
			got = fmt.Sprint(int(status.code), " ", status.text)
		} else if err != nil {
			t.Errorf("%s returns %v, want a status of gRPC", test.name, err)
		}
		if got != test.want {
			t.Errorf("%s with %x and %q: %s, not %s", test.name, test.body, test.header, got, test.want)
		}
		r.Body.Close()
	}
}

// TestGateway checks the status and the body that each HTTP endpoint returns.
func TestGateway(t *testing.T) {
	t.Parallel()
	simulate(t, testGateway)
}

// TestKeepAliveDuringStop checks that a lease renewal, sent as Patroni sends it, gets exactly one result while the
// server ends its streams.
func TestKeepAliveDuringStop(t *testing.T) {
	t.Parallel()
	simulate(t, func(t *testing.T, network *simnet.Network) {
		m := startMember(t, network)
		c := m.json(t)
		m.server.end()

		for range 50 {
			response, err := c.http.Post(c.url+"/v3/lease/keepalive", "application/json", strings.NewReader(`{"ID":7}`))
			if err != nil {
				t.Fatal(err)
			}
			text, err := io.ReadAll(response.Body)
			response.Body.Close()
			if err != nil || !strings.HasPrefix(string(text), `{"result"`) || strings.Count(string(text), "\n") != 1 {
				t.Fatalf("the response is %q (%v), want one result and nothing else", text, err)
			}
		}
	})
}

func testGateway(t *testing.T, network *simnet.Network) {
	c := startMember(t, network).json(t)
	put(t, c, "k", "v")
	for _, test := range []struct {
		method, path, body, origin string
		status                     int
		want                       string // part of the response, without white space
	}{
		{"POST", "/v3/kv/range", `{"key":"aw==","unknown":1}`, "", 200, `"count":"1"}`},
		{"POST", "/v3/kv/range", `{"key":"aw==","revision":"99999999999999999"}`, "", 400,
			`"code":11,"error":"etcdserver:mvcc:requiredrevisionisafuturerevision"`},
		{"POST", "/v3beta/kv/lease/timetolive", `{"ID":"7"}`, "", 200, `"ID":"7","TTL":"-1"}`},
		{"POST", "/v3/lease/keepalive", `{"ID":7} {"ID":8}`, "", 200, `"ID":"7"}}{"result":{`},
		{"POST", "/v3/maintenance/status", ``, "", 200, `"version":"3.`},
		{"POST", "/v3/auth/authenticate", `{"name":"a","password":"b"}`, "", 400,
			`"error":"etcdserver:authenticationisnotenabled"`},
		{"POST", "/v3/kv/range", `{"key"`, "", 400, `"code":3`},
		{"POST", "/v3/kv/range", `{"key":1}`, "", 400, `"code":3`},
		{"POST", "/v3/kv/put", `{"key":"aw==","value":"` + strings.Repeat("aaaa", maxRequest/3) + `"}`, "", 400,
			`"error":"etcdserver:requestistoolarge"`},
		{"POST", "/v3/kv/put", `{"key":"aw==","value":"` + strings.Repeat("aaaa", maxRequest) + `"}`, "", 400,
			`"error":"etcdserver:requestistoolarge"`},
		{"POST", "/v3/watch", `{"create_request":7}`, "", 400, `{"error":{"code":3`},
		{"POST", "/v3/auth/enable", `{}`, "", 404, `"code":5`},
		{"GET", "/v3/kv/range", ``, "", 501, `"code":12`},
		{"POST", "/v3/kv/put", `{"key":"aw=="}`, c.url, 403, "webpages"},
		{"GET", "/version", "", "", 200, `"etcdcluster":"3.`},
		{"GET", "/health", "", "", 200, `{"health":"true","reason":""}`},
		{"GET", "/livez", "", "", 200, `ok`},
		{"GET", "/readyz", "", "", 200, `ok`},
		{"POST", "/health", "", "", 405, ``},
		{"GET", "/v2/keys", "", "", 404, ``},
	} {
		r, err := http.NewRequestWithContext(t.Context(), test.method, c.url+test.path, strings.NewReader(test.body))
		if err != nil {
			t.Fatal(err)
		}
		if test.origin != "" {
			r.Header.Set("Origin", test.origin)
		}

		response, err := c.http.Do(r)
		if err != nil {
			t.Fatal(err)
		}

		text, err := io.ReadAll(response.Body)
		got := strings.Join(strings.Fields(string(text)), "")
		if err != nil || response.StatusCode != test.status || !strings.Contains(got, test.want) {
			t.Errorf("%s %s %.50s: %d %s, %v, not %d %s",
				test.method, test.path, test.body, response.StatusCode, got, err, test.status, test.want)
		}
		response.Body.Close()
	}
}

// TestTransactionLimits checks that the server refuses transactions that are too deep, too large or malformed. The
// errors must be permanent ones, so that clients do not retry.
func TestTransactionLimits(t *testing.T) {
	t.Parallel()
	simulate(t, testTransactionLimits)
}

func testTransactionLimits(t *testing.T, network *simnet.Network) {
	c := startMember(t, network).grpc(t)
	key := []byte("k")
	nested := func(depth int) *pb.TxnRequest {
		q := &pb.TxnRequest{}
		for range depth {
			q = &pb.TxnRequest{Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestTxn{RequestTxn: q}}}}
		}
		return q
	}

	wide := &pb.TxnRequest{}
	for range maxTransactions {
		wide.Success = append(wide.Success, &pb.RequestOp{Request: &pb.RequestOp_RequestTxn{RequestTxn: &pb.TxnRequest{}}})
	}
	long := make([]byte, maxKey+1)

	for _, test := range []struct {
		request *pb.TxnRequest
		want    *statusError
	}{
		{nested(maxDepth - 1), nil},
		{nested(maxDepth), errTooManyOps},
		{wide, errTooManyOps},
		{&pb.TxnRequest{Compare: make([]*pb.Compare, maxOperations+1)}, errTooManyOps},
		{&pb.TxnRequest{Compare: []*pb.Compare{{Key: long}}}, errTooLarge},
		{&pb.TxnRequest{
			Success: []*pb.RequestOp{{
				Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: key, RangeEnd: long}},
			}},
		}, errTooLarge},
		{&pb.TxnRequest{Failure: []*pb.RequestOp{{}}}, errKeyNotFound},
	} {
		err := c.call(t.Context(), methodNamed("etcdserverpb.KV/Txn"), test.request, &pb.TxnResponse{})
		if (test.want == nil && err != nil) || (test.want != nil && !isError(err, test.want)) {
			t.Errorf("%.200v: %v, not %v", test.request, err, test.want)
		}
	}
}

// TestPastRanges checks that a transaction can read earlier revisions of a key that it also changes.
func TestPastRanges(t *testing.T) {
	t.Parallel()
	simulate(t, testPastRanges)
}

func testPastRanges(t *testing.T, network *simnet.Network) {
	c := startMember(t, network).grpc(t)
	revision := put(t, c, "k", "1")
	put(t, c, "k", "2")
	r := must[pb.TxnResponse](t, c, "etcdserverpb.KV/Txn", &pb.TxnRequest{Success: []*pb.RequestOp{
		{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte("k"), Value: []byte("3")}}},
		{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: []byte("k"), Revision: revision}}},
		{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: []byte("k")}}},
	}})
	for i, want := range map[int]string{1: "1", 2: "3"} {
		if kvs := r.Responses[i].GetResponseRange().Kvs; len(kvs) != 1 || string(kvs[0].Value) != want {
			t.Errorf("range %d: %v, not %s", i, kvs, want)
		}
	}
}

// TestUnreadableRevision checks that a read at a compacted or future revision makes a transaction fail only if the read
// is in the branch that is executed. The failed transaction must change nothing.
func TestUnreadableRevision(t *testing.T) {
	t.Parallel()
	simulate(t, testUnreadableRevision)
}

func testUnreadableRevision(t *testing.T, network *simnet.Network) {
	c := startMember(t, network).grpc(t)
	get := &pb.RangeRequest{Key: []byte("k")}
	first := put(t, c, "k", "1")
	must[pb.CompactionResponse](t, c, "etcdserverpb.KV/Compact", &pb.CompactionRequest{Revision: put(t, c, "k", "2")})
	for revision, want := range map[int64]*statusError{first: errCompacted, first + 100: errFutureRevision} {
		unreadable := rangeOp(&pb.RangeRequest{Key: []byte("k"), Revision: revision})
		for _, other := range []*pb.RequestOp{rangeOp(get), putOp("k", "3")} {
			before := must[pb.TxnResponse](t, c, "etcdserverpb.KV/Txn", &pb.TxnRequest{
				Success: []*pb.RequestOp{other},
				Failure: []*pb.RequestOp{unreadable},
			})
			wantError(t, c, "etcdserverpb.KV/Txn", &pb.TxnRequest{Success: []*pb.RequestOp{other, unreadable}}, want)
			after := must[pb.RangeResponse](t, c, "etcdserverpb.KV/Range", get)
			if after.Header.Revision != before.Header.Revision {
				t.Errorf("the failed transaction has changed the key: %v", after)
			}
		}
	}
}

// health returns the body of a response from /health, and checks that the status agrees with it.
func (c jsonClient) health(t *testing.T, query string) (healthy bool, reason string) {
	t.Helper()
	r, err := c.http.Get(c.url + "/health" + query)
	if err != nil {
		t.Fatal(err)
	}
	defer r.Body.Close()
	var body struct{ Health, Reason string }
	err = json.NewDecoder(r.Body).Decode(&body)
	if err != nil || body.Health != fmt.Sprint(r.StatusCode == http.StatusOK) {
		t.Fatalf("/health returns %s with %v, %v; want a body that agrees with the status", r.Status, body, err)
	}
	return r.StatusCode == http.StatusOK, body.Reason
}

// TestNoSpace fills the table up to its size limit (the quota). As long as even small puts fail, etcd's alarm list, the
// Status call and /health must all report that there is no space.
func TestNoSpace(t *testing.T) {
	t.Parallel()
	simulate(t, testNoSpace)
}

func testNoSpace(t *testing.T, network *simnet.Network) {
	m := startMember(t, network)
	if err := m.node.SetLimit(t.Context(), cluster.LimitKVQuota, 100_000, false); err != nil {
		t.Fatal(err)
	}
	c, gateway := m.grpc(t), m.json(t)

	check := func(when string, full bool) {
		t.Helper()
		alarms := must[pb.AlarmResponse](t, c, "etcdserverpb.Maintenance/Alarm", &pb.AlarmRequest{}).Alarms
		status := must[pb.StatusResponse](t, c, "etcdserverpb.Maintenance/Status", &pb.StatusRequest{}).Errors
		healthy, reason := gateway.health(t, "")
		if (len(alarms) > 0) != full || strings.Contains(fmt.Sprint(status), "cannot fail over") != full || healthy == full ||
			strings.Contains(reason, "cannot fail over") != full {
			t.Errorf("%s: alarms %v, status %q, health %v, %q; want all to report a full quota: %v",
				when, alarms, status, healthy, reason, full)
		}
	}

	wantError(t, c, "etcdserverpb.KV/Put", &pb.PutRequest{Key: []byte("large"), Value: make([]byte, 200_000)}, errNoSpace)
	check("after a large put was refused", false)

	for i := 0; ; i++ {
		err := c.call(t.Context(), methodNamed("etcdserverpb.KV/Put"),
			&pb.PutRequest{Key: fmt.Append(nil, i), Value: make([]byte, 900)}, &pb.PutResponse{})
		if isError(err, errNoSpace) {
			break
		} else if err != nil || i > 1000 {
			t.Fatalf("put %d returns %v, want %v before 1000 puts", i, err, errNoSpace)
		}
	}

	must[pb.AlarmResponse](t, c, "etcdserverpb.Maintenance/Alarm", &pb.AlarmRequest{Action: pb.AlarmRequest_DEACTIVATE})
	check("after a small put was refused", true)
	if healthy, reason := gateway.health(t, "?exclude=NOSPACE"); !healthy {
		t.Errorf("/health without the alarm reports %q, want a healthy member", reason)
	}

	must[pb.DeleteRangeResponse](t, c, "etcdserverpb.KV/DeleteRange",
		&pb.DeleteRangeRequest{Key: []byte{0}, RangeEnd: []byte{0}})
	check("after a delete", false)
}

// TestUnreadBody checks that net/http does not panic if the server ends a JSON stream before it has read the whole
// request body.
func TestUnreadBody(t *testing.T) {
	t.Parallel()
	simulate(t, testUnreadBody)
}

func testUnreadBody(t *testing.T, network *simnet.Network) {
	m := startMember(t, network)
	l, err := network.Host(m.host).Listen(network.NewAddress())
	if err != nil {
		t.Fatal(err)
	}

	var lines bytes.Buffer
	s := New(m.node.KV(), nil, testLimits, zerolog.New(&lines))
	go func() { _ = s.Serve(l) }()
	c := m.json(t)
	c.url = "http://" + l.Addr().String()

	for _, size := range []int{2000, 2000, 20_000, 20_000} {
		text, err := io.ReadAll(c.post(t, "/v3/watch", strings.Repeat("x", size)))
		if err != nil || !bytes.Contains(text, []byte("invalid character")) {
			t.Errorf("an invalid body of %d bytes: got %s, %v; want \"invalid character\"", size, text, err)
		}
		time.Sleep(moment)
	}
	if err := s.Close(); err != nil || lines.Len() > 0 {
		t.Errorf("Close returns %v, and the log has %q; want nil and an empty log", err, &lines)
	}
}

// TestMembers checks the fields from which Patroni and etcdctl learn about the members.
func TestMembers(t *testing.T) {
	t.Parallel()
	simulate(t, testMembers)
}

func testMembers(t *testing.T, network *simnet.Network) {
	c := startMember(t, network).grpc(t)
	list := must[pb.MemberListResponse](t, c, "etcdserverpb.Cluster/MemberList", &pb.MemberListRequest{})
	status := must[pb.StatusResponse](t, c, "etcdserverpb.Maintenance/Status", &pb.StatusRequest{})
	if len(list.Members) != 1 || len(list.Members[0].ClientURLs) != 1 || list.Members[0].ClientURLs[0] != clientURL ||
		list.Members[0].ID != list.Header.MemberId {
		t.Errorf("the members are %v, want only this member, with the URL %s", list, clientURL)
	}
	if status.Leader != list.Members[0].ID || status.RaftTerm == 0 || status.RaftIndex == 0 || len(status.Errors) > 0 ||
		status.Header.ClusterId == 0 {
		t.Errorf("the status is %v, want this member as the leader, a term, an index, a cluster ID and no errors", status)
	}

	for _, test := range []struct {
		url, address string
		want         bool
	}{
		{"http://127.0.0.1:2379", "10.0.0.1:7000", true},
		{"http://localhost:2379", "db1:7000", true},
		{"http://127.0.0.1:2379", "127.0.0.1:7000", false},
		{"https://db1:2379", "10.0.0.1:7000", false},
	} {
		if got := onlyLocal(cluster.KVMember{URL: test.url, Address: test.address}); got != test.want {
			t.Errorf("onlyLocal for %s at %s: got %v, want %v", test.url, test.address, got, test.want)
		}
	}
}

// TestTLS checks that both gRPC and JSON work with TLS, and that clients need a certificate.
func TestTLS(t *testing.T) {
	t.Parallel()
	simulate(t, testTLS)
}

func testTLS(t *testing.T, network *simnet.Network) {
	dir := t.TempDir()
	if _, err := certs.Ensure(dir, 1); err != nil {
		t.Fatal(err)
	}
	pair, roots, err := certs.FilesIn(certs.MemberDir(dir, 1), 1).Load(1)
	if err != nil {
		t.Fatal(err)
	}

	m := startGroup(t, network, 1, &tls.Config{
		Certificates: []tls.Certificate{pair},
		ClientCAs:    roots,
		ClientAuth:   tls.RequireAndVerifyClientCert,
	})[0]

	for _, certificates := range [][]tls.Certificate{{pair}, nil} {
		c := m.grpc(t)
		c.url = "https://" + m.address
		c.transport().TLSClientConfig = &tls.Config{
			Certificates: certificates, RootCAs: roots, ServerName: certs.Name(1),
		}

		ctx, cancel := context.WithTimeout(t.Context(), limit)
		defer cancel()
		err := c.call(ctx, methodNamed("etcdserverpb.KV/Put"), &pb.PutRequest{Key: []byte("k")}, &pb.PutResponse{})
		if (err == nil) != (certificates != nil) {
			t.Errorf("a put with %d certificates returns %v, want success only with a certificate", len(certificates), err)
		}
		if certificates == nil {
			continue
		}

		r, err := c.http.Post(c.url+"/v3/kv/range", "application/json", strings.NewReader(`{"key":"aw=="}`))
		if err != nil {
			t.Fatal(err)
		}
		if text, err := io.ReadAll(r.Body); err != nil || !strings.Contains(string(text), `"count":"1"`) {
			t.Errorf("JSON with TLS: got %s, %v; want one key", text, err)
		}
		r.Body.Close()
	}
}

// TestErrorLog checks that clients cannot fill the log by causing errors.
func TestErrorLog(t *testing.T) {
	t.Parallel()
	simulate(t, testErrorLog)
}

func testErrorLog(t *testing.T, network *simnet.Network) {
	var lines bytes.Buffer
	s := New(startMember(t, network).node.KV(), nil, testLimits, zerolog.New(&lines))
	for range 2 * maxErrorLines {
		s.http.ErrorLog.Println("http: TLS handshake error")
	}
	const want = `{"level":"warn","message":"http: TLS handshake error"}` + "\n"
	if got := lines.String(); got != strings.Repeat(want, maxErrorLines) {
		t.Errorf("the log is %q, want %d times %q", got, maxErrorLines, want)
	}
}

// TestWithoutMajority checks that writes and linearizable reads on an isolated member fail within seven seconds, with a
// code that makes clients try another member. Serializable reads still succeed, and all calls work again after the
// partition.
func TestWithoutMajority(t *testing.T) {
	t.Parallel()
	simulate(t, testWithoutMajority)
}

func testWithoutMajority(t *testing.T, network *simnet.Network) {
	group := startGroup(t, network, 3, nil)
	c := group[0].grpc(t)
	put(t, c, "k", "1")
	group[0].isolate()
	time.Sleep(electionTimeout) // wait until the other members could have elected a new leader

	get := &pb.RangeRequest{Key: []byte("k")}
	began := time.Now()
	err := c.call(t.Context(), methodNamed("etcdserverpb.KV/Range"), get, &pb.RangeResponse{})
	if !hasCode(err, unavailable) {
		t.Errorf("a get returns %v, want the code unavailable", err)
	}
	wantElapsed(t, "the get has ended", began, 0, 7*time.Second+moment)

	began = time.Now()
	err = c.call(t.Context(), methodNamed("etcdserverpb.KV/Put"), &pb.PutRequest{Key: []byte("other")}, &pb.PutResponse{})
	if !hasCode(err, unavailable) {
		t.Errorf("a put returns %v, want the code unavailable", err)
	}
	wantElapsed(t, "the put has ended", began, 0, 7*time.Second+moment)

	local := rangeOp(&pb.RangeRequest{Key: []byte("k"), Serializable: true})
	must[pb.TxnResponse](t, c, "etcdserverpb.KV/Txn", &pb.TxnRequest{Success: []*pb.RequestOp{local}})
	mixed := &pb.TxnRequest{Success: []*pb.RequestOp{local}, Failure: []*pb.RequestOp{rangeOp(get)}}
	err = c.call(t.Context(), methodNamed("etcdserverpb.KV/Txn"), mixed, &pb.TxnResponse{})
	if !hasCode(err, unavailable) {
		t.Errorf("a transaction with a linearizable read returns %v, want the code unavailable", err)
	}

	if healthy, reason := group[0].json(t).health(t, ""); healthy || !strings.Contains(reason, "cannot fail over") {
		t.Errorf("health: got %v, %q; want false, because Patroni cannot fail over", healthy, reason)
	}
	if healthy, reason := group[0].json(t).health(t, "?serializable=true"); !healthy {
		t.Errorf("the health of the member itself is %q, want a healthy member", reason)
	}

	time.Sleep(startTime)
	put(t, group[1].grpc(t), "k", "2")
	network.Cut(nil)
	time.Sleep(startTime)
	if r := must[pb.RangeResponse](t, c, "etcdserverpb.KV/Range", get); len(r.Kvs) != 1 || string(r.Kvs[0].Value) != "2" {
		t.Errorf("a get after the partition returns %v, want the value 2", r)
	}
	put(t, c, "k", "3")
	must[pb.TxnResponse](t, c, "etcdserverpb.KV/Txn", mixed)
	if healthy, reason := group[0].json(t).health(t, ""); !healthy {
		t.Errorf("the health after the partition is %q, want a healthy member", reason)
	}
}

// TestClose checks that Close ends streams with an error that makes clients connect to another member. A client that
// does not read delays Close by only one second.
func TestClose(t *testing.T) {
	t.Parallel()
	simulate(t, testClose)
}

func testClose(t *testing.T, network *simnet.Network) {
	m := startMember(t, network)
	c := m.grpc(t)
	w := c.watch(t, &pb.WatchCreateRequest{Key: []byte("k")})
	m.rawRequest(t, "/v3/watch", `{"create_request":{"key":"bGFyZ2U="}}`) // the key is "large" in base64
	for range 20 {                                                        // more data than the socket's buffers hold
		put(t, c, "large", string(make([]byte, 1<<20)))
	}

	began := time.Now()
	if err := m.server.Close(); err != nil {
		t.Error(err)
	}
	wantElapsed(t, "Close has returned", began, time.Second, 0)
	if err := next(w.response, &pb.WatchResponse{}); err == nil || err.Error() != errStopped.text {
		t.Errorf("the watch ends with %v, want %v", err, errStopped)
	}

	if connection, err := m.dial(t.Context(), "tcp", m.address); err == nil {
		connection.Close()
		t.Error("the server still listens")
	}
}
