package etcd

import (
	"bufio"
	"bytes"
	"context"
	"crypto/tls"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/rs/zerolog"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/raftproxy/raftproxy/cluster"
	"github.com/raftproxy/raftproxy/internal/api/etcd/pb"
	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/testing/poll"
	"github.com/raftproxy/raftproxy/internal/testing/simnet"
)

// limit is the time after which a test gives up waiting.
const limit = time.Minute

// clientURL is the URL that the member advertises.
const clientURL = "http://example:2379"

// startNode starts a member of a new group until the test ends. host is nil for real sockets.
func startNode(t testing.TB, number uint64, members map[uint64]string, host *simnet.Host) *cluster.Node {
	t.Helper()
	dir := t.TempDir()
	cfg := cluster.Config{
		Number: number, RaftAddress: members[number], Members: members, DataDir: filepath.Join(dir, "data"),
		ShmPath: filepath.Join(dir, "table"), Logger: zerolog.Nop(), KVURL: clientURL,
	}
	if host != nil {
		cfg.Network = host
	}

	node, err := cluster.Start(cfg)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := node.Close(); err != nil {
			t.Error(err)
		}
	})
	return node
}

// testLimits are the limits of a node with 128 MiB of memory.
var testLimits = Limits{Memory: 16 << 20, Connections: func() int { return 64 }, Scans: 1}

// serve serves etcd's API until the test ends.
func serve(t testing.TB, node *cluster.Node, l net.Listener, certificates *tls.Config) *Server {
	s := New(node.KV(), certificates, testLimits, zerolog.Nop())
	done := make(chan error, 1)
	go func() { done <- s.Serve(l) }()
	t.Cleanup(func() {
		if err := errors.Join(s.Close(), <-done); err != nil {
			t.Error(err)
		}
	})
	return s
}

// startRealServer serves etcd's API with real sockets and the real clock, for tests with other processes. It returns
// the URL.
func startRealServer(t testing.TB) (url string) {
	t.Helper()
	node := startNode(t, 1, map[uint64]string{1: pgtest.FreeAddress(t)}, nil)
	poll.Until(t, "the node is ready", func() bool { return node.Ready() == nil })
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	serve(t, node, l, nil)
	return "http://" + l.Addr().String()
}

// client calls the methods of a server. It shares no code with the server under test.
type client interface {
	// call sends a request and reads the first response. The error is a *statusError if the server returned it.
	call(ctx context.Context, method *method, request, response proto.Message) error
}

// grpcClient calls a server with gRPC.
type grpcClient struct {
	url  string
	http *http.Client
}

func newGRPCClient(t testing.TB, url string) *grpcClient {
	transport := &http.Transport{Protocols: &http.Protocols{}}
	transport.Protocols.SetHTTP2(true)
	transport.Protocols.SetUnencryptedHTTP2(true)
	t.Cleanup(transport.CloseIdleConnections)
	return &grpcClient{url: url, http: &http.Client{Transport: transport}}
}

func (c *grpcClient) transport() *http.Transport { return c.http.Transport.(*http.Transport) }

func frame(m proto.Message) []byte {
	text, err := proto.Marshal(m)
	if err != nil {
		panic(err)
	}
	return append(binary.BigEndian.AppendUint32([]byte{0}, uint32(len(text))), text...)
}

// begin starts a call. The caller must close the body of the response.
func (c *grpcClient) begin(ctx context.Context, name string, body io.Reader, header ...string) (*http.Response, error) {
	r, err := http.NewRequestWithContext(ctx, http.MethodPost, c.url+"/"+name, body)
	if err != nil {
		return nil, err
	}
	r.Header.Set("Content-Type", "application/grpc")
	for i := 0; i < len(header); i += 2 {
		r.Header.Set(header[i], header[i+1])
	}
	return c.http.Do(r)
}

// next reads a response. After the last one, it returns the status of the call, or io.EOF if the call was successful.
func next(r *http.Response, response proto.Message) error {
	var head [5]byte
	if _, err := io.ReadFull(r.Body, head[:]); errors.Is(err, io.EOF) {
		status, message := r.Trailer.Get("Grpc-Status"), r.Trailer.Get("Grpc-Message")
		if status == "" { // the response consists of trailers only
			status, message = r.Header.Get("Grpc-Status"), r.Header.Get("Grpc-Message")
		}
		text, err := url.PathUnescape(message)
		number, numberErr := strconv.Atoi(status)
		switch {
		case err != nil || numberErr != nil:
			return fmt.Errorf("status %q, message %q", status, message)
		case number == 0:
			return io.EOF
		}
		return &statusError{code(number), text}
	} else if err != nil {
		return err
	}

	text := make([]byte, binary.BigEndian.Uint32(head[1:]))
	if _, err := io.ReadFull(r.Body, text); err != nil {
		return err
	}
	return proto.Unmarshal(text, response)
}

func (c *grpcClient) call(ctx context.Context, m *method, request, response proto.Message) error {
	r, err := c.begin(ctx, m.name, bytes.NewReader(frame(request)))
	if err != nil {
		return err
	}
	defer r.Body.Close()
	return next(r, response)
}

// jsonClient calls a server like the clients of etcd's gateway.
type jsonClient struct {
	url  string
	http *http.Client
}

func (c jsonClient) call(ctx context.Context, m *method, request, response proto.Message) error {
	text, err := protojson.MarshalOptions{UseProtoNames: true}.Marshal(request)
	if err != nil {
		return err
	}

	r, err := http.NewRequestWithContext(ctx, http.MethodPost, c.url+m.path, bytes.NewReader(text))
	if err != nil {
		return err
	}

	answer, err := c.http.Do(r)
	if err != nil {
		return err
	}
	defer answer.Body.Close()

	var body json.RawMessage
	if err := json.NewDecoder(answer.Body).Decode(&body); err != nil {
		return fmt.Errorf("%s: %w", answer.Status, err)
	}
	if answer.StatusCode != http.StatusOK {
		var e struct {
			Message string
			Code    int
		}
		if err := json.Unmarshal(body, &e); err != nil {
			return fmt.Errorf("%s: %s: %w", answer.Status, body, err)
		}
		return &statusError{code(e.Code), e.Message}
	}

	if m.streams {
		var line struct{ Result json.RawMessage }
		if err := json.Unmarshal(body, &line); err != nil {
			return err
		}
		body = line.Result
	}
	return protojson.Unmarshal(body, response)
}

// post sends JSON, and returns the body of the response, which is closed when the test ends.
func (c jsonClient) post(t *testing.T, path, body string) *bufio.Reader {
	t.Helper()
	r, err := c.http.Post(c.url+path, "application/json", strings.NewReader(body))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { r.Body.Close() })
	return bufio.NewReader(r.Body)
}

// isError reports whether the server has returned this error.
func isError(err error, want *statusError) bool {
	var status *statusError
	return errors.As(err, &status) && *status == *want
}

// wantError checks that a call fails.
func wantError(t *testing.T, c client, name string, request proto.Message, want *statusError) {
	t.Helper()
	if err := c.call(t.Context(), methodNamed(name), request, &emptypb.Empty{}); !isError(err, want) {
		t.Errorf("%s %.100v with %T: %v, not %v", name, request, c, err, want)
	}
}

// hasCode reports whether the server has returned an error with this code.
func hasCode(err error, want code) bool {
	var status *statusError
	return errors.As(err, &status) && status.code == want
}

func methodNamed(name string) *method {
	m := find(func(m *method) bool { return m.name == name })
	if m == nil {
		panic("no method " + name)
	}
	return m
}

// must calls a method and returns the response.
func must[R any, PR message[R]](t testing.TB, c client, name string, request proto.Message) PR {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), limit)
	defer cancel()
	response := PR(new(R))
	if err := c.call(ctx, methodNamed(name), request, response); err != nil {
		t.Fatalf("%s with %v returns %v, want a response", name, request, err)
	}
	return response
}

func put(t *testing.T, c client, key, value string) (revision int64) {
	t.Helper()
	return must[pb.PutResponse](t, c, "etcdserverpb.KV/Put",
		&pb.PutRequest{Key: []byte(key), Value: []byte(value)}).Header.Revision
}

func putOp(key, value string) *pb.RequestOp {
	return &pb.RequestOp{
		Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte(key), Value: []byte(value)}},
	}
}

func deleteOp(key, end string) *pb.RequestOp {
	return &pb.RequestOp{
		Request: &pb.RequestOp_RequestDeleteRange{
			RequestDeleteRange: &pb.DeleteRangeRequest{Key: []byte(key), RangeEnd: []byte(end)},
		},
	}
}

func rangeOp(q *pb.RangeRequest) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: q}}
}

func txnOp(q *pb.TxnRequest) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestTxn{RequestTxn: q}}
}

// openStream is a call with several requests and responses.
type openStream struct {
	t        *testing.T
	requests *io.PipeWriter
	response *http.Response
}

// open begins a streaming call, which ends with the test.
func (c *grpcClient) open(t *testing.T, name string, first proto.Message) *openStream {
	t.Helper()
	ctx, cancel := context.WithCancel(context.Background())
	body, requests := io.Pipe()
	s := &openStream{t: t, requests: requests}
	go func() { _, _ = requests.Write(frame(first)) }() // the server answers after the first request, or refuses the call
	var err error
	s.response, err = c.begin(ctx, name, body)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		cancel()
		s.response.Body.Close()
	})
	return s
}

func (s *openStream) send(request proto.Message) {
	if _, err := s.requests.Write(frame(request)); err != nil {
		s.t.Error(err)
	}
}

// watch opens a stream with one watch, which has the ID 0, and waits until it exists.
func (c *grpcClient) watch(t *testing.T, q *pb.WatchCreateRequest) *openStream {
	t.Helper()
	s := c.open(t, "etcdserverpb.Watch/Watch", create(q))
	if r := s.next(); !r.Created || r.Canceled || r.WatchId != 0 {
		t.Fatalf("the watch was not created: %v", r)
	}
	return s
}

func create(q *pb.WatchCreateRequest) *pb.WatchRequest {
	return &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: q}}
}

var progressRequest = &pb.WatchRequest{
	RequestUnion: &pb.WatchRequest_ProgressRequest{ProgressRequest: &pb.WatchProgressRequest{}},
}

// next returns the next response to a watch.
func (s *openStream) next() *pb.WatchResponse {
	s.t.Helper()
	r := &pb.WatchResponse{}
	if err := next(s.response, r); err != nil {
		s.t.Fatal(err)
	}
	return r
}
