package agent_test

import (
	"bytes"
	"context"
	"errors"
	"io"
	"log/slog"
	"net"
	"os"
	"strings"
	"sync/atomic"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/worker/agent"
)

// countingStore is a store that counts the objects created through it.
type countingStore struct {
	isReadOnly bool // the store is read-only
	*deletionReportingStore
	createCount atomic.Int32
	closed      chan struct{}
}

func (s *countingStore) Create(ctx context.Context, name string, content io.Reader) error {
	switch trial := strings.HasPrefix(name, "store/probe"); {
	case trial && s.isReadOnly:
		return errors.New("access denied")
	case !trial:
		s.createCount.Add(1)
	}
	return s.deletionReportingStore.Create(ctx, name, content)
}

func (s *countingStore) Close() error {
	close(s.closed)
	return nil
}

// largeOutputGrant returns a batch whose output is too large to be sent in its outcome.
func largeOutputGrant(lease uint64) *workpb.SessionResponse {
	return commandGrant(lease, "seq", "100000")
}

// Outputs go to the coordinator's store. The worker writes them directly if it finds the coordinator's probe
// object in the store. Otherwise it writes them through the coordinator. Refused outputs are deleted.
func TestStoreAccess_IsDirectOnlyIfProbeObjectMatches(t *testing.T) {
	here := t.TempDir()
	if err := errors.Join(os.Mkdir(here+"/store", 0o700), os.WriteFile(here+"/store/probe", nil, 0o600)); err != nil {
		t.Fatal(err)
	}
	for name, c := range map[string]struct {
		address string
		probe   string // the probe object that the worker finds in the store
		open    error
		direct  bool
	}{
		"the same bucket":      {"s3://store", "store/probe", nil, true},
		"a late probe":         {"s3://late", "store/probe", nil, true},
		"the same folder":      {here, "store/probe", nil, true},
		"another store":        {here, "another", nil, false},
		"a bucket to be read":  {"s3://read", "store/probe", nil, false},
		"what can't be opened": {"s3://store", "", errors.New("no credentials"), false},
		"no folder":            {here + "/none", "store/probe", nil, false},
		"a folder somewhere":   {"store", "store/probe", nil, false},
		"none at all":          {"", "", nil, false},
	} {
		t.Run(name, func(t *testing.T) {
			s := &countingStore{closed: make(chan struct{}), isReadOnly: c.address == "s3://read"}
			b, h := startWorker(t, func(config *agent.Config) {
				config.OpenStore = func(_ context.Context, address string) (store.Store, error) {
					if address != c.address || !c.direct && c.open == nil && c.probe != "another" && !s.isReadOnly {
						t.Errorf("it opens %q", address)
					}
					return s, c.open
				}
			})
			s.deletionReportingStore = b.store
			if err := b.store.Create(t.Context(), "store/probe", strings.NewReader(c.probe)); err != nil {
				t.Fatal(err)
			}
			awaitRequest(t, b, matchAttach)
			hello := attachedResponse()
			hello.Attached.StoreAddress, hello.Attached.StoreProbe = c.address, "store/probe"
			if c.address == "s3://late" {
				hello.Attached.StoreProbe = ""
				b.responses <- hello
				hello = &workpb.SessionResponse{StoreProbe: "store/probe"}
			}
			b.responses <- hello
			for lease := uint64(1); ; lease++ { // repeat until the worker has found out how to reach the store
				b.responses <- largeOutputGrant(lease)
				done := awaitRequest(t, b, matchOutcome)
				object := done.GetOutput().GetObject()
				if done.GetClass() != pb.OutcomeClass_OUTCOME_CLASS_DONE || object == "" {
					t.Fatalf("the outcome is %v", done)
				}
				if _, err := b.store.Read(t.Context(), object, 0, 1); err != nil {
					t.Error(err)
				}
				if direct := s.createCount.Load() > 0; direct && !c.direct {
					t.Error("it writes to the store by itself")
				} else if direct == c.direct {
					b.responses <- &workpb.SessionResponse{Acks: []*workpb.OutcomeAck{{Fence: done.GetFence(), RefusalReason: "the batch is done"}}}
					if deleted := <-b.store.deleted; deleted != object {
						t.Errorf("%s is deleted, not %s", deleted, object)
					}
					break
				}
				b.responses <- &workpb.SessionResponse{Acks: []*workpb.OutcomeAck{{Fence: done.GetFence()}}}
			}
			h.stop()
			if c.direct {
				<-s.closed
			}
		})
	}
}

// The worker warns if jobs can read the store as files.
func TestStoreAccess_WarnsIfStoreIsInDataRoot(t *testing.T) {
	here := t.TempDir()
	if err := errors.Join(os.Mkdir(here+"/store", 0o700), os.WriteFile(here+"/store/probe", nil, 0o600)); err != nil {
		t.Fatal(err)
	}
	for folder, want := range map[string]bool{here: true, t.TempDir(): false} {
		served, err := dataroots.Open([]string{folder})
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { served.Close() })
		var log bytes.Buffer
		opened := make(chan struct{})
		b, h := startWorker(t, func(config *agent.Config) {
			config.DataRoots, config.Logger = served, slog.New(slog.NewTextHandler(&log, &slog.HandlerOptions{Level: slog.LevelWarn}))
			config.OpenStore = func(context.Context, string) (store.Store, error) {
				close(opened)
				return nil, errors.New("no store")
			}
		})
		awaitRequest(t, b, matchAttach)
		hello := attachedResponse()
		hello.Attached.StoreAddress, hello.Attached.StoreProbe = here, "store/probe"
		b.responses <- hello
		// Wait until the store is opened, which happens after the warning is logged.
		<-opened
		h.stop()
		if told := strings.Contains(log.String(), "is in a data folder"); told != want {
			t.Errorf("jobs read %s, and the store is in %s: %s", folder, here, &log)
		}
	}
}

// fakeAddrConn is a connection from 192.0.2.1 to another address.
type fakeAddrConn struct {
	net.Conn
	remoteIP string
}

func (fakeAddrConn) LocalAddr() net.Addr { return &net.TCPAddr{IP: net.ParseIP("192.0.2.1")} }

func (a fakeAddrConn) RemoteAddr() net.Addr { return &net.TCPAddr{IP: net.ParseIP(a.remoteIP)} }

func TestStoreAccess_CompressesOnlyOverNetwork(t *testing.T) {
	type route struct{ coordinator, store string }
	for through, want := range map[route]bool{
		{"127.0.0.1", ""}: false, {"192.0.2.1", ""}: false, {"192.0.2.2", ""}: true, {"127.0.0.1", "s3://bucket"}: true,
	} {
		b := newFakeCoordinator(t)
		_, h := startWorker(t, func(config *agent.Config) {
			config.Dial = func(string) (agent.Conn, error) {
				return grpc.NewClient("passthrough:///boss", grpc.WithTransportCredentials(insecure.NewCredentials()),
					grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) {
						conn, err := b.listener.DialContext(ctx)
						return fakeAddrConn{conn, through.coordinator}, err
					}))
			}
		})
		awaitRequest(t, b, matchAttach)
		attached := attachedResponse()
		attached.Attached.StoreAddress, attached.Attached.IsStorePrivate = through.store, true
		b.responses <- attached
		b.responses <- commandGrant(1, "head", "-c", "500000", "/dev/zero")
		o := awaitRequest(t, b, matchOutcome).GetOutput()
		if compressed := o.GetObjectBytes() < o.GetBytes(); compressed != want || o.GetBytes() < 500_000 {
			t.Errorf("through %v, the output is %v", through, o)
		}
		h.stop()
	}
}

// brokenMount is direct access that finds the probe object, but fails at the end of each output.
type brokenMount struct {
	store.Store
	failures atomic.Int32
}

func (s *brokenMount) Create(ctx context.Context, name string, content io.Reader) error {
	if strings.HasPrefix(name, "store/probe") {
		return s.Store.Create(ctx, name, content)
	}
	_, _ = io.Copy(io.Discard, content)
	s.failures.Add(1)
	return errors.New("input/output error")
}

func TestStoreAccess_FallsBackToCoordinator(t *testing.T) {
	mount := &brokenMount{}
	b, h := startWorker(t, func(config *agent.Config) {
		config.OpenStore = func(context.Context, string) (store.Store, error) { return mount, nil }
	})
	defer h.stop()
	mount.Store = b.store
	if err := b.store.Create(t.Context(), "store/probe", strings.NewReader("store/probe")); err != nil {
		t.Fatal(err)
	}
	awaitRequest(t, b, matchAttach)
	hello := attachedResponse()
	hello.Attached.StoreAddress, hello.Attached.StoreProbe = "s3://store", "store/probe"
	b.responses <- hello

	lease := uint64(0)
	runBatch := func() {
		lease++
		b.responses <- largeOutputGrant(lease)
		done := awaitRequest(t, b, matchOutcome)
		if _, err := b.store.Read(t.Context(), done.GetOutput().GetObject(), 0, 1); err != nil {
			t.Fatalf("the outcome is %v: %v", done, err)
		}
		b.responses <- &workpb.SessionResponse{Acks: []*workpb.OutcomeAck{{Fence: done.GetFence()}}}
	}
	for mount.failures.Load() == 0 { // until the worker has found the store
		runBatch()
	}
	runBatch()
	if n := mount.failures.Load(); n != 1 {
		t.Errorf("direct access was tried %d times, want once", n)
	}
}
