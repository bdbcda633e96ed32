package shuffle

import (
	"bytes"
	"context"
	"errors"
	"io"
	"log/slog"
	"math/rand/v2"
	"net"
	"slices"
	"sync/atomic"
	"testing"
	"testing/iotest"
	"testing/synctest"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/cluster/identity"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/output"
	"github.com/millrace/millrace/internal/storage/store/remote"
	"github.com/millrace/millrace/internal/tests/must"
)

// proofOf returns the lease with the given number in job 1, and objectOf returns the name of its output.
func proofOf(lease int) *workpb.LeaseProof {
	return &workpb.LeaseProof{Range: &pb.Range{Job: 1, Stage: 1}, Fence: &workpb.Fence{Lease: uint64(lease)}}
}

func objectOf(lease int) string { return output.Name(proofOf(lease).Range, proofOf(lease).Fence) }

var object = objectOf(0)

// content is test data that is too large for gRPC to buffer ahead of the reader.
var content = func() []byte {
	data := make([]byte, 20<<20)
	rand.NewChaCha8([32]byte{}).Read(data)
	return data
}()

// site creates test workers that share one store and one certificate authority.
type site struct {
	*testing.T
	store     store.Store
	authority *identity.Throwaway
}

func newSite(t *testing.T) site { return site{t, store.NewMemory(), must.Get(identity.NewThrowaway())} }

func (s site) worker(name string, maxBytes int) *Server {
	_, keys, err := identity.OwnInMemory(must.Get(s.authority.IssueWorker(name)), nil)
	if err != nil {
		s.Fatal(err)
	}
	keys.LogTo(slog.New(slog.DiscardHandler))
	server := New(Config{
		Network: Secured("127.0.0.1:0", keys), Worker: name, Store: s.store, Folder: s.TempDir(), MaxBytes: int64(maxBytes),
		Free: func() int64 { return 1 << 40 }, Wanted: func() bool { return true }, Changed: func() {}, Logger: slog.New(slog.DiscardHandler),
		CheckReader: func(_ context.Context, r *workpb.CheckReaderRequest) error {
			if r.Certificate == "other" {
				return errors.New("no lease")
			}
			return nil
		},
	})
	s.Cleanup(server.Close)
	return server
}

// partner returns a worker that accepts the copies of job 1.
func (s site) partner(maxBytes int) *Server {
	partner := s.worker("partner", maxBytes)
	partner.AcceptCopies(1)
	return partner
}

// produce writes the output of a lease, and returns the attempt's outcome.
func (s site) produce(producer, partner *Server, lease int, content io.Reader) (*workpb.Outcome, error) {
	outputs := producer.For(&workpb.Lease{Range: proofOf(lease).Range, Partner: &workpb.ShuffleServer{Worker: "partner", Address: partner.Address()}})
	err := outputs.Create(remote.WithLease(s.Context(), proofOf(lease)), objectOf(lease), content)
	outcome := &workpb.Outcome{Output: &workpb.Output{Object: objectOf(lease)}}
	outputs.Mark(outcome)
	if held := outcome.Output.ShuffleServer; held != nil {
		held.Worker = producer.config.Worker // as the coordinator does
	}
	return outcome, err
}

// write writes an output, and leaves only the producer's copy.
func (s site) write(server *Server, lease int) *workpb.Output {
	partner := s.partner(len(content))
	written := must.Get(s.produce(server, partner, lease, bytes.NewReader(content))).Output
	partner.Drop(written.Object)
	written.Partner = nil
	return written
}

func reading(server *Server, inputs ...*workpb.Output) *Outputs {
	return server.For(&workpb.Lease{Range: &pb.Range{Job: 1}, Inputs: inputs})
}

func (s site) wantContent(from store.Store) {
	s.Helper()
	if got, err := store.ReadAll(s.Context(), from, object, 5, -1); err != nil || !bytes.Equal(got, content[5:]) {
		s.Errorf("got %d other bytes, %v", len(got), err)
	}
}

func TestAnOutputStaysOnItsWorker(t *testing.T) {
	s := newSite(t)
	writer := s.worker("writer", len(content))
	written := s.write(writer, 0)
	s.wantContent(reading(writer, written))
	s.wantContent(reading(s.worker("reader", 0), written))
	for name, stranger := range map[string]*Server{"without a lease": s.worker("other", 0), "of another run": newSite(t).worker("reader", 0)} {
		if got, err := store.ReadAll(t.Context(), reading(stranger, written), object, 0, 10); err == nil {
			t.Errorf("a worker %s has read %q", name, got)
		}
	}
	writer.Drop(object)
	if _, err := net.Dial("tcp", written.ShuffleServer.Address); err == nil || writer.Holds() {
		t.Error("the port is open without an output")
	}
}

func TestAnOutputWithoutRoomGoesToTheStore(t *testing.T) {
	s := newSite(t)
	writer := s.worker("writer", len(content)-1)
	if written := s.write(writer, 0); written.ShuffleServer != nil || writer.Holds() {
		t.Errorf("the worker holds %v", written)
	}
	s.wantContent(s.store)
}

func TestAnAbandonedOutputIsNowhere(t *testing.T) {
	s := newSite(t)
	writer := s.worker("writer", len(content))
	broken := io.MultiReader(bytes.NewReader(content), iotest.ErrReader(io.ErrClosedPipe))
	partner := s.partner(len(content))
	_, err := s.produce(writer, partner, 0, broken)
	partner.port.server.GracefulStop() // waits for the handler
	if _, missing := s.store.Read(t.Context(), object, 0, 1); err == nil || missing == nil || writer.Holds() || partner.Holds() {
		t.Errorf("got the errors %v and %v", err, missing)
	}
}

func TestAReadContinuesInTheStoreWhenItsShuffleServerLeaves(t *testing.T) {
	s := newSite(t)
	writer := s.worker("writer", len(content))
	from := must.Get(reading(s.worker("reader", 0), s.write(writer, 0)).Read(t.Context(), object, 1, int64(len(content)-2)))
	first := must.Get(io.ReadAll(io.LimitReader(from, 1000)))
	server := writer.port.server
	writer.Leave(t.Context())
	server.Stop()
	if got := append(first, must.Get(io.ReadAll(from))...); !bytes.Equal(got, content[1:len(content)-1]) || !from.(*reader).inStore {
		t.Errorf("got %d other bytes, or none from the store", len(got))
	}
	if later := s.write(writer, 1); later.ShuffleServer != nil {
		t.Error("a worker that leaves holds a new output")
	}
}

func TestAllUnreachableShuffleServersAreReportedAtOnce(t *testing.T) {
	s := newSite(t)
	var writers []*Server
	var written []*workpb.Output
	for i, name := range []string{"", "b", "c"} {
		writers = append(writers, s.worker("w"+name, len(content)))
		written = append(written, s.write(writers[len(writers)-1], i))
	}
	writers[0].port.close()
	writers[2].port.close()
	reader := s.worker("reader", 0)
	outputs := reading(reader, written...)
	if _, err := store.ReadAll(t.Context(), outputs, object, 0, 1); err == nil || errors.Is(err, store.ErrMissing) {
		t.Errorf("got the error %v", err)
	}
	if got := outputs.Unreachable(t.Context()); !slices.Equal(got, []string{"w", "wc"}) {
		t.Errorf("got the shuffle servers %q", got)
	}
	writers[0].Migrate(t.Context(), 1)
	s.wantContent(reading(reader, written...))
	if !writers[0].IsPaused() {
		t.Error("a worker that can't be reached holds the output of the next job")
	}
}

func TestALaterStageTriesAFailedAddressAgain(t *testing.T) {
	s := newSite(t)
	writer, reader := s.worker("writer", len(content)), s.worker("reader", 0)
	written := s.write(writer, 0)
	reading(reader, written).peers[readKey(written.ShuffleServer)].failed.Store(true)
	if _, err := store.ReadAll(t.Context(), reading(reader, written), object, 0, 1); err == nil {
		t.Error("the same stage has tried the address again")
	}
	later := reader.For(&workpb.Lease{Fence: &workpb.Fence{RequiredFacts: 1}, Range: &pb.Range{Job: 1}, Inputs: []*workpb.Output{written}})
	s.wantContent(later)
	if slowest, share := later.Slowest(); slowest != "writer" || share != 1 {
		t.Errorf("the reader has waited for %q, with the share %v", slowest, share)
	}
}

func TestReadsShareTheTimeInWhichTheyWaitTogether(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var o Outputs
		time.AfterFunc(2*time.Second, o.waits.on("fast"))
		time.AfterFunc(10*time.Second, o.waits.on("slow"))
		<-time.After(time.Minute)
		if slowest, share := o.Slowest(); slowest != "slow" || share != 0.9 {
			t.Errorf("got %q with the share %v", slowest, share)
		}
	})
}

func TestAShuffleServerWithoutACoordinatorStallsNoReader(t *testing.T) {
	defer func(usual time.Duration) { askWithin = usual }(askWithin)
	askWithin = time.Millisecond
	s := newSite(t)
	writer := s.worker("writer", len(content))
	writer.config.CheckReader = func(ctx context.Context, _ *workpb.CheckReaderRequest) error {
		<-ctx.Done()
		return ctx.Err()
	}
	outputs := reading(s.worker("reader", 0), s.write(writer, 0))
	if _, err := store.ReadAll(t.Context(), outputs, object, 0, 1); err == nil || outputs.Unreachable(t.Context()) == nil {
		t.Errorf("got the error %v, and no unreachable shuffle server", err)
	}
}

// fullStore refuses all objects.
type fullStore struct{ store.Store }

func (fullStore) Create(context.Context, string, io.Reader) error { return errors.New("full") }

func TestOutputsLeaveRoomOnTheDisk(t *testing.T) {
	s := newSite(t)
	writer := s.worker("writer", 9*len(content))
	writer.config.Free = func() int64 { return int64(len(content)) }
	written := s.write(writer, 0)
	if second := s.write(writer, 1); written.ShuffleServer == nil || second.ShuffleServer != nil {
		t.Fatalf("got %v and %v, want only the first on the disk", written, second)
	}
	if writer.config.Store = (fullStore{s.store}); writer.MakeRoom(t.Context()) {
		t.Error("a full store has taken the output")
	}
	s.wantContent(reading(s.worker("reader", 0), written))
	if writer.config.Store = s.store; !writer.MakeRoom(t.Context()) || s.write(writer, 2).ShuffleServer != nil || writer.Holds() {
		t.Error("an output is on the disk")
	}
	s.wantContent(s.store)
}

// unreachableStore is a store behind a broken link. It counts the uploads that were tried until they were given up.
type unreachableStore struct {
	store.Store
	givenUp atomic.Int32
}

func (s *unreachableStore) Create(ctx context.Context, _ string, _ io.Reader) error {
	if ctx.Err() != nil {
		return ctx.Err()
	}
	s.givenUp.Add(1)
	return remote.ErrTransferAbandoned
}

func TestAMigrationEndsWithItsLink(t *testing.T) {
	s, broken := newSite(t), &unreachableStore{Store: store.NewMemory()}
	s.store = broken
	writer := s.worker("writer", len(content))
	partner := s.partner(len(content))
	for i := range 5 * uploads {
		must.Get(s.produce(writer, partner, i, bytes.NewReader(content[:10])))
	}
	writer.Migrate(t.Context(), 1)
	if n := broken.givenUp.Load(); n == 0 || n > uploads {
		t.Errorf("the job waited for %d uploads to be given up, want 1 to %d", n, uploads)
	}
}
