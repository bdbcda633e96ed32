package remote_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"testing/iotest"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/test/bufconn"

	"github.com/millrace/millrace/api"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/remote"
)

// coordinator serves a store, and can be stopped.
type coordinator struct {
	*grpc.Server
	conn *grpc.ClientConn
}

func start(t *testing.T, s store.Store) coordinator {
	t.Helper()
	listener := bufconn.Listen(1 << 20)
	server := grpc.NewServer()
	remote.RegisterServer(server, s, func(context.Context, remote.Op, string, *workpb.LeaseProof) error { return nil }, nil, nil)
	go server.Serve(listener)
	t.Cleanup(server.Stop)
	conn, err := grpc.NewClient("passthrough:///store", grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return listener.DialContext(ctx) }))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return coordinator{server, conn}
}

// worker is a client whose leader the test chooses.
type worker struct {
	*remote.Client
	link remote.LeaderConn
	conn atomic.Pointer[grpc.ClientConn]
	term atomic.Uint64
}

func newWorker(t *testing.T) *worker {
	w := &worker{}
	w.link.Dial = func(string) (remote.Conn, error) { return w.conn.Load(), nil }
	w.Client = remote.NewClient(t.TempDir(), &w.link)
	return w
}

// switchLeader attaches the worker to a new leader.
func (w *worker) switchLeader(conn *grpc.ClientConn) {
	w.link.Close()
	w.conn.Store(conn)
	w.link.StartSession(remote.Leader{Term: w.term.Add(1)})
}

func client(t *testing.T, s store.Store) *remote.Client {
	c := newWorker(t)
	c.switchLeader(start(t, s).conn)
	return c.Client
}

func text(n int) string { return strings.Repeat("0123456789abcdef", n/16+1)[:n] }

func read(t *testing.T, s store.Store, name string, offset, length int64) string {
	t.Helper()
	r, err := s.Read(t.Context(), name, offset, length)
	if err != nil {
		t.Fatal(err)
	}
	defer r.Close()
	data, err := io.ReadAll(r)
	if err != nil {
		t.Fatal(err)
	}
	return string(data)
}

func TestClient_CreatesReadsAndDeletes(t *testing.T) {
	m := store.NewMemory()
	c := client(t, m)
	for name, size := range map[string]int{"jobs/1/empty": 0, "jobs/1/small": 10, "jobs/1/piece": 256 << 10, "jobs/1/large": 3<<20 + 1} {
		want := text(size)
		if err := c.Create(t.Context(), name, strings.NewReader(want)); err != nil {
			t.Fatal(err)
		}
		if read(t, m, name, 0, -1) != want || read(t, c, name, 0, -1) != want {
			t.Errorf("%s differs from the sent content", name)
		}
		from, to := size/3, size/2
		if got := read(t, c, name, int64(from), int64(to-from)); got != want[from:to] {
			t.Errorf("%s from %d to %d: got %d bytes that differ from the sent ones", name, from, to, len(got))
		}
		if err := c.Create(t.Context(), name, strings.NewReader("other")); !errors.Is(err, store.ErrExists) {
			t.Errorf("create %s again: got %v, want ErrExists", name, err)
		}
		if err := c.Delete(t.Context(), name); err != nil {
			t.Error(err)
		}
		if _, err := c.Read(t.Context(), name, 0, -1); !errors.Is(err, store.ErrMissing) {
			t.Errorf("read %s after Delete: got %v, want ErrMissing", name, err)
		}
	}
}

// Workers must not reach the log, which is in the same store as the outputs.
func TestServer_ForbidsAccessOutsideJobs(t *testing.T) {
	m := store.NewMemory()
	if err := m.Create(t.Context(), "log/1", strings.NewReader("fact")); err != nil {
		t.Fatal(err)
	}
	c := client(t, m)
	for _, name := range []string{"log/1", "jobs/../log/1", "/jobs/1", "jobs/", "", "jobs/" + text(1000)} {
		_, err := c.Read(t.Context(), name, 0, -1)
		for _, err := range []error{err, c.Create(t.Context(), name, strings.NewReader("x")), c.Delete(t.Context(), name)} {
			if api.CodeOf(err) != api.Forbidden {
				t.Errorf("%.20q: got %v, want FORBIDDEN", name, err)
			}
		}
	}
	if got := read(t, m, "log/1", 0, -1); got != "fact" {
		t.Errorf("the log's object changed to %q", got)
	}
}

// triggerReader is a reader that calls a function once, after a given number of bytes have been read.
type triggerReader struct {
	io.Reader
	bytes int
	do    func()
}

func (a *triggerReader) Read(into []byte) (int, error) {
	n, err := a.Reader.Read(into[:min(len(into), 10_000)])
	if a.bytes -= n; a.bytes <= 0 && a.do != nil {
		a.do()
		a.do = nil
	}
	return n, err
}

func TestClient_TransfersSurviveFailover(t *testing.T) {
	m, want := store.NewMemory(), text(5<<20)
	first, second, third := start(t, m), start(t, m), start(t, m)
	c := newWorker(t)
	c.switchLeader(first.conn)
	content := &triggerReader{strings.NewReader(want), 2 << 20, func() { first.Stop(); c.switchLeader(second.conn) }}
	if err := c.Create(t.Context(), "jobs/1/o", content); err != nil {
		t.Fatal(err)
	}
	r, err := c.Read(t.Context(), "jobs/1/o", 1, int64(len(want)-2))
	if err != nil {
		t.Fatal(err)
	}
	got, err := io.ReadAll(&triggerReader{r, 2 << 20, func() { second.Stop(); c.switchLeader(third.conn) }})
	if err != nil || string(got) != want[1:len(want)-1] {
		t.Errorf("got %d bytes, %v; want the sent content", len(got), err)
	}
}

// stoppingStore is a store whose coordinator stops after a Create, before it responds.
type stoppingStore struct {
	*store.Memory
	end func()
}

func (m stoppingStore) Create(ctx context.Context, name string, content io.Reader) error {
	err := m.Memory.Create(ctx, name, content)
	m.end()
	return err
}

func TestClient_CreateSurvivesLostResponse(t *testing.T) {
	m := store.NewMemory()
	next := start(t, m)
	c := newWorker(t)
	var first coordinator
	first = start(t, stoppingStore{m, func() { go first.Stop(); c.switchLeader(next.conn) }})
	c.switchLeader(first.conn)
	if err := c.Create(t.Context(), "jobs/1/o", strings.NewReader("text")); err != nil {
		t.Error(err)
	}
	if got := read(t, m, "jobs/1/o", 0, -1); got != "text" {
		t.Errorf("got %q, want the sent content", got)
	}
}

var errAbandoned = errors.New("abandoned")

// A Create whose content fails, or whose context ends, leaves no object.
func TestClient_InterruptedCreateLeavesNoObject(t *testing.T) {
	m := store.NewMemory()
	c := client(t, m)
	half := io.MultiReader(bytes.NewReader(make([]byte, 1<<20)), failingReader{})
	if err := c.Create(t.Context(), "jobs/1/o", half); !errors.Is(err, errAbandoned) {
		t.Errorf("failing content: got %v, want its error", err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	if err := c.Create(ctx, "jobs/1/o", &triggerReader{strings.NewReader(text(1 << 20)), 1 << 19, cancel}); !errors.Is(err, context.Canceled) && api.CodeOf(err) != api.Cancelled {
		t.Errorf("a cancelled context: got %v, want a cancellation", err)
	}
	for o := range m.List(t.Context(), "", "") {
		t.Errorf("the object %v was left behind", o)
	}
	if _, err := newWorker(t).Read(ctx, "jobs/1/o", 0, -1); err == nil {
		t.Error("Read succeeded without a coordinator")
	}
}

type failingReader struct{}

func (failingReader) Read([]byte) (int, error) { return 0, errAbandoned }

func TestServer_UploadsAreReadOnly(t *testing.T) {
	c := client(t, store.NewMemory())
	for _, name := range []string{"jobs/1/upload/0", "jobs/1/upload", "jobs/1/Upload/0"} {
		for _, err := range []error{c.Create(t.Context(), name, strings.NewReader("x")), c.Delete(t.Context(), name)} {
			if api.CodeOf(err) != api.Forbidden {
				t.Errorf("%s: got %v, want FORBIDDEN", name, err)
			}
		}
	}
}

// brokenReadStore is a store whose readers fail after delivering the content, as a broken connection to a bucket may.
type brokenReadStore struct{ store.Store }

func (brokenReadStore) Read(context.Context, string, int64, int64) (io.ReadCloser, error) {
	return io.NopCloser(io.MultiReader(strings.NewReader("half"), iotest.ErrReader(io.ErrUnexpectedEOF))), nil
}

func TestClient_ReportsBrokenReadsAndWrites(t *testing.T) {
	m := store.NewMemory()
	c := client(t, brokenReadStore{m})
	if data, err := store.ReadAll(t.Context(), c, "jobs/1/a", 0, -1); err == nil {
		t.Errorf("got %q, want an error", data)
	}
	content, _ := brokenReadStore{}.Read(t.Context(), "", 0, 0)
	if err := c.Create(t.Context(), "jobs/1/b", content); err == nil {
		t.Error("broken content was accepted")
	}
	if data, err := store.ReadAll(t.Context(), m, "jobs/1/b", 0, -1); !errors.Is(err, store.ErrMissing) {
		t.Errorf("the store has %q, %v; want no object", data, err)
	}
}

func TestServer_ListsOnlyBookmarkFolders(t *testing.T) {
	const folder, objects = "bookmarks/bu00000000000000/", 1_001 // more than one page
	m := store.NewMemory()
	for i := range objects {
		if err := m.Create(t.Context(), fmt.Sprint(folder, i), strings.NewReader("")); err != nil {
			t.Fatal(err)
		}
	}
	c := client(t, m)
	for prefix, want := range map[string]int{folder: objects, "bookmarks/": 0, "": 0} {
		got := 0
		for _, err := range c.List(t.Context(), prefix, "") {
			if err == nil {
				got++
			}
		}
		if got != want {
			t.Errorf("%q: got %d objects, want %d", prefix, got, want)
		}
	}
}
