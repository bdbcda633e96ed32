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
	"github.com/millrace/millrace/internal/storage/store/jobdata"
	"github.com/millrace/millrace/internal/storage/store/remote"
	"github.com/millrace/millrace/internal/tests/must"
)

// leaseProof returns the lease with the given number in job 1, and outputName returns the name of its output.
func leaseProof(lease int) *workpb.LeaseProof {
	return &workpb.LeaseProof{Range: &pb.Range{Job: 1, Stage: 1}, Fence: &workpb.Fence{LeaseNumber: uint64(lease)}}
}

func outputName(lease int) string {
	return jobdata.OutputName(leaseProof(lease).Range, leaseProof(lease).Fence)
}

var testObject = outputName(0)

// testContent is test data that is too large for gRPC to buffer ahead of the reader.
var testContent = func() []byte {
	data := make([]byte, 20<<20)
	rand.NewChaCha8([32]byte{}).Read(data)
	return data
}()

// testCluster creates test workers that share one store and one certificate authority.
type testCluster struct {
	*testing.T
	store store.Store
	ca    *identity.EphemeralCA
}

func newTestCluster(t *testing.T) testCluster {
	return testCluster{t, store.NewMemory(), must.Get(identity.NewEphemeralCA())}
}

func (s testCluster) newWorker(name string, maxBytes int) *Server {
	_, keys, err := identity.NewInMemoryCertStore(must.Get(s.ca.IssueWorkerCredentials(name)), nil)
	if err != nil {
		s.Fatal(err)
	}
	keys.StartLogging(slog.New(slog.DiscardHandler))
	server := New(Config{
		NetworkConfig: TLSNetworkConfig("127.0.0.1:0", keys), WorkerName: name, Store: s.store, OutputDir: s.TempDir(), MaxDiskBytes: int64(maxBytes),
		FreeDiskBytes: func() int64 { return 1 << 40 }, PrefersLocalOutputs: func() bool { return true }, OnLocalOutputsChanged: func() {}, Logger: slog.New(slog.DiscardHandler),
		AuthorizeReader: func(_ context.Context, r *workpb.CheckReaderRequest) error {
			if r.CertificateName == "other" {
				return errors.New("no lease")
			}
			return nil
		},
	})
	s.Cleanup(server.Close)
	return server
}

// newPartner returns a worker that accepts the copies of job 1.
func (s testCluster) newPartner(maxBytes int) *Server {
	partner := s.newWorker("partner", maxBytes)
	partner.AcceptPartnerCopies(1)
	return partner
}

// produceOutput writes the output of a lease, and returns the attempt's outcome.
func (s testCluster) produceOutput(producer, partner *Server, lease int, content io.Reader) (*workpb.Outcome, error) {
	outputs := producer.NewAttemptStore(&workpb.Lease{Range: leaseProof(lease).Range, Partner: &workpb.ShuffleServer{Worker: "partner", Address: partner.AdvertisedAddress()}})
	err := outputs.Create(remote.WithLease(s.Context(), leaseProof(lease)), outputName(lease), content)
	outcome := &workpb.Outcome{Output: &workpb.Output{Object: outputName(lease)}}
	outputs.AddShuffleServersToOutcome(outcome)
	if held := outcome.Output.ShuffleServer; held != nil {
		held.Worker = producer.config.WorkerName // as the coordinator does
	}
	return outcome, err
}

// writeSingleCopy writes an output, and leaves only the producer's copy.
func (s testCluster) writeSingleCopy(server *Server, lease int) *workpb.Output {
	partner := s.newPartner(len(testContent))
	written := must.Get(s.produceOutput(server, partner, lease, bytes.NewReader(testContent))).Output
	partner.DropOutputs(written.Object)
	written.Partner = nil
	return written
}

func storeWithInputs(server *Server, inputs ...*workpb.Output) *AttemptStore {
	return server.NewAttemptStore(&workpb.Lease{Range: &pb.Range{Job: 1}, Inputs: inputs})
}

func (s testCluster) assertHasContent(from store.Store) {
	s.Helper()
	if got, err := store.ReadAll(s.Context(), from, testObject, 5, -1); err != nil || !bytes.Equal(got, testContent[5:]) {
		s.Errorf("got %d other bytes, %v", len(got), err)
	}
}

func TestRead_ServesLocalOutputOnlyToAuthorizedWorkers(t *testing.T) {
	s := newTestCluster(t)
	writer := s.newWorker("writer", len(testContent))
	written := s.writeSingleCopy(writer, 0)
	s.assertHasContent(storeWithInputs(writer, written))
	s.assertHasContent(storeWithInputs(s.newWorker("reader", 0), written))
	for name, stranger := range map[string]*Server{"without a lease": s.newWorker("other", 0), "of another run": newTestCluster(t).newWorker("reader", 0)} {
		if got, err := store.ReadAll(t.Context(), storeWithInputs(stranger, written), testObject, 0, 10); err == nil {
			t.Errorf("a worker %s has read %q", name, got)
		}
	}
	writer.DropOutputs(testObject)
	if _, err := net.Dial("tcp", written.ShuffleServer.Address); err == nil || writer.HasLocalOutputs() {
		t.Error("the port is open without an output")
	}
}

func TestCreate_UsesStoreIfDiskLimitIsExceeded(t *testing.T) {
	s := newTestCluster(t)
	writer := s.newWorker("writer", len(testContent)-1)
	if written := s.writeSingleCopy(writer, 0); written.ShuffleServer != nil || writer.HasLocalOutputs() {
		t.Errorf("the worker holds %v", written)
	}
	s.assertHasContent(s.store)
}

func TestCreate_LeavesNoFileIfReadingContentFails(t *testing.T) {
	s := newTestCluster(t)
	writer := s.newWorker("writer", len(testContent))
	broken := io.MultiReader(bytes.NewReader(testContent), iotest.ErrReader(io.ErrClosedPipe))
	partner := s.newPartner(len(testContent))
	_, err := s.produceOutput(writer, partner, 0, broken)
	partner.port.server.GracefulStop() // waits for the handler
	if _, missing := s.store.Read(t.Context(), testObject, 0, 1); err == nil || missing == nil || writer.HasLocalOutputs() || partner.HasLocalOutputs() {
		t.Errorf("got the errors %v and %v", err, missing)
	}
}

func TestRead_FailsOverToStoreWhenServerDrains(t *testing.T) {
	s := newTestCluster(t)
	writer := s.newWorker("writer", len(testContent))
	from := must.Get(storeWithInputs(s.newWorker("reader", 0), s.writeSingleCopy(writer, 0)).Read(t.Context(), testObject, 1, int64(len(testContent)-2)))
	first := must.Get(io.ReadAll(io.LimitReader(from, 1000)))
	server := writer.port.server
	writer.Drain(t.Context())
	server.Stop()
	if got := append(first, must.Get(io.ReadAll(from))...); !bytes.Equal(got, testContent[1:len(testContent)-1]) || !from.(*failoverReader).isReadingStore {
		t.Errorf("got %d other bytes, or none from the store", len(got))
	}
	if later := s.writeSingleCopy(writer, 1); later.ShuffleServer != nil {
		t.Error("a worker that leaves holds a new output")
	}
}

func TestRead_ReportsAllUnreachableServersTogether(t *testing.T) {
	s := newTestCluster(t)
	var writers []*Server
	var written []*workpb.Output
	for i, name := range []string{"", "b", "c"} {
		writers = append(writers, s.newWorker("w"+name, len(testContent)))
		written = append(written, s.writeSingleCopy(writers[len(writers)-1], i))
	}
	writers[0].port.close()
	writers[2].port.close()
	reader := s.newWorker("reader", 0)
	outputs := storeWithInputs(reader, written...)
	if _, err := store.ReadAll(t.Context(), outputs, testObject, 0, 1); err == nil || errors.Is(err, store.ErrMissing) {
		t.Errorf("got the error %v", err)
	}
	if got := outputs.UnreachableWorkers(t.Context()); !slices.Equal(got, []string{"w", "wc"}) {
		t.Errorf("got the shuffle servers %q", got)
	}
	writers[0].MigrateJobOutputsToStore(t.Context(), 1)
	s.assertHasContent(storeWithInputs(reader, written...))
	if !writers[0].RefusesNewOutputs() {
		t.Error("a worker that can't be reached holds the output of the next job")
	}
}

func TestRead_LaterStageRetriesFailedAddress(t *testing.T) {
	s := newTestCluster(t)
	writer, reader := s.newWorker("writer", len(testContent)), s.newWorker("reader", 0)
	written := s.writeSingleCopy(writer, 0)
	storeWithInputs(reader, written).peers[peerKeyForReads(written.ShuffleServer)].hasFailed.Store(true)
	if _, err := store.ReadAll(t.Context(), storeWithInputs(reader, written), testObject, 0, 1); err == nil {
		t.Error("the same stage has tried the address again")
	}
	later := reader.NewAttemptStore(&workpb.Lease{Fence: &workpb.Fence{RequiredFacts: 1}, Range: &pb.Range{Job: 1}, Inputs: []*workpb.Output{written}})
	s.assertHasContent(later)
	if slowest, share := later.SlowestPeer(); slowest != "writer" || share != 1 {
		t.Errorf("the reader has waited for %q, with the share %v", slowest, share)
	}
}

func TestSlowestPeer_SplitsOverlappingWaitTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var o AttemptStore
		time.AfterFunc(2*time.Second, o.peerReadWaits.beginWait("fast"))
		time.AfterFunc(10*time.Second, o.peerReadWaits.beginWait("slow"))
		time.Sleep(time.Minute)
		if slowest, share := o.SlowestPeer(); slowest != "slow" || share != 0.9 {
			t.Errorf("got %q with the share %v", slowest, share)
		}
	})
}

func TestRead_FailsWhenAuthorizationTimesOut(t *testing.T) {
	defer func(usual time.Duration) { authorizationTimeout = usual }(authorizationTimeout)
	authorizationTimeout = time.Millisecond
	s := newTestCluster(t)
	writer := s.newWorker("writer", len(testContent))
	writer.config.AuthorizeReader = func(ctx context.Context, _ *workpb.CheckReaderRequest) error {
		<-ctx.Done()
		return ctx.Err()
	}
	outputs := storeWithInputs(s.newWorker("reader", 0), s.writeSingleCopy(writer, 0))
	if _, err := store.ReadAll(t.Context(), outputs, testObject, 0, 1); err == nil || outputs.UnreachableWorkers(t.Context()) == nil {
		t.Errorf("got the error %v, and no unreachable shuffle server", err)
	}
}

// fullStore refuses all objects.
type fullStore struct{ store.Store }

func (fullStore) Create(context.Context, string, io.Reader) error { return errors.New("full") }

func TestMigrate_FreesDiskWhenSpaceIsLow(t *testing.T) {
	s := newTestCluster(t)
	writer := s.newWorker("writer", 9*len(testContent))
	writer.config.FreeDiskBytes = func() int64 { return int64(len(testContent)) }
	written := s.writeSingleCopy(writer, 0)
	if second := s.writeSingleCopy(writer, 1); written.ShuffleServer == nil || second.ShuffleServer != nil {
		t.Fatalf("got %v and %v, want only the first on the disk", written, second)
	}
	if writer.config.Store = (fullStore{s.store}); writer.MigrateToFreeDisk(t.Context()) {
		t.Error("a full store has taken the output")
	}
	s.assertHasContent(storeWithInputs(s.newWorker("reader", 0), written))
	if writer.config.Store = s.store; !writer.MigrateToFreeDisk(t.Context()) || s.writeSingleCopy(writer, 2).ShuffleServer != nil || writer.HasLocalOutputs() {
		t.Error("an output is on the disk")
	}
	s.assertHasContent(s.store)
}

// unreachableStore is a store behind a broken connection. It counts the uploads that were tried until they were given
// up.
type unreachableStore struct {
	store.Store
	abandonedUploads atomic.Int32
}

func (s *unreachableStore) Create(ctx context.Context, _ string, _ io.Reader) error {
	if ctx.Err() != nil {
		return ctx.Err()
	}
	s.abandonedUploads.Add(1)
	return remote.ErrTransferAbandoned
}

func TestMigrate_StopsUploadingIfStoreIsUnreachable(t *testing.T) {
	s, broken := newTestCluster(t), &unreachableStore{Store: store.NewMemory()}
	s.store = broken
	writer := s.newWorker("writer", len(testContent))
	partner := s.newPartner(len(testContent))
	for i := range 5 * maxConcurrentUploads {
		must.Get(s.produceOutput(writer, partner, i, bytes.NewReader(testContent[:10])))
	}
	writer.MigrateJobOutputsToStore(t.Context(), 1)
	if n := broken.abandonedUploads.Load(); n == 0 || n > maxConcurrentUploads {
		t.Errorf("the job waited for %d uploads to be given up, want 1 to %d", n, maxConcurrentUploads)
	}
}
