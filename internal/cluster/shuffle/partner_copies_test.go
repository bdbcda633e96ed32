package shuffle

import (
	"bytes"
	"context"
	"io"
	"io/fs"
	"net"
	"os"
	"slices"
	"testing"
	"time"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/remote"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
)

func (s testCluster) writeBothCopies() (producer, partner *Server, written *workpb.Output) {
	producer = s.newWorker("producer", len(testContent))
	partner = s.newPartner(len(testContent))
	return producer, partner, must.Get(s.produceOutput(producer, partner, 0, bytes.NewReader(testContent))).Output
}

func TestRead_FailsOverToPartner(t *testing.T) {
	s := newTestCluster(t)
	producer, partner, written := s.writeBothCopies()
	if partner.findCompleteFile(testObject) == nil {
		t.Fatal("the attempt has ended before its copy was complete")
	}
	from := must.Get(storeWithInputs(s.newWorker("reader", 0), written).Read(t.Context(), testObject, 0, -1))
	first := must.Get(io.ReadAll(io.LimitReader(from, 1000)))
	producer.port.server.Stop()
	if got := append(first, must.Get(io.ReadAll(from))...); !bytes.Equal(got, testContent) || from.(*failoverReader).sourceWorker != "partner" {
		t.Errorf("got %d other bytes, or none from the partner", len(got))
	}
}

func TestRead_ReportsUnreachablePeerDespiteFailover(t *testing.T) {
	s := newTestCluster(t)
	producer, _, written := s.writeBothCopies()
	readAndMark := func() *workpb.ShuffleServer {
		outputs := storeWithInputs(s.newWorker("reader", 0), written)
		s.assertHasContent(outputs)
		var outcome workpb.Outcome
		outputs.AddShuffleServersToOutcome(&outcome)
		return outcome.UnreachablePartner
	}
	if got := readAndMark(); got != nil {
		t.Errorf("the open port of %v is reported", got)
	}
	producer.port.server.Stop()
	if got := readAndMark(); got.GetWorker() != "producer" {
		t.Errorf("got %v, want the producer", got)
	}
}

// callbackReader is an empty reader that injects a fault when it is reached.
type callbackReader func()

func (f callbackReader) Read([]byte) (int, error) {
	f()
	return 0, io.EOF
}

func TestCreate_UsesStoreIfPartnerFails(t *testing.T) {
	for name, fault := range map[string]func(partner *Server){
		"dies":        func(p *Server) { p.port.server.Stop() },
		"drains":      func(p *Server) { p.Drain(t.Context()) },
		"job ends":    func(p *Server) { p.DropOutputs(p.StopAcceptingPartnerCopies(1)...) },
		"drops":       func(p *Server) { p.DropOutputs(testObject) },
		"has no room": func(p *Server) { must.OK(t, p.reserveDiskSpace(must.Get(p.createFile(&outputFile{})).file, 1)) },
	} {
		t.Run(name, func(t *testing.T) {
			s := newTestCluster(t)
			producer := s.newWorker("producer", len(testContent))
			partner := s.newPartner(len(testContent))
			receiving, onReceive := context.WithCancel(t.Context())
			partner.config.OnLocalOutputsChanged = onReceive
			inject := callbackReader(func() {
				<-receiving.Done()
				fault(partner)
			})
			outcome, err := s.produceOutput(producer, partner, 0, io.MultiReader(bytes.NewReader(testContent[:99]), inject, bytes.NewReader(testContent[99:])))
			if err != nil || outcome.Output.ShuffleServer != nil || producer.HasLocalOutputs() || partner.findCompleteFile(testObject) != nil {
				t.Errorf("got %v and %v, or a file is left", outcome, err)
			}
			s.assertHasContent(s.store)
		})
	}
}

func TestCreate_ReportsPartnerWithStuckDisk(t *testing.T) {
	defer func(before time.Duration) { copyStallTimeout = before }(copyStallTimeout)
	copyStallTimeout = 100 * time.Millisecond
	s := newTestCluster(t)
	partner := s.newPartner(len(testContent))
	partner.config.FreeDiskBytes = func() int64 {
		<-t.Context().Done()
		return 0
	}
	outcome := must.Get(s.produceOutput(s.newWorker("producer", len(testContent)), partner, 0, bytes.NewReader(testContent)))
	if outcome.UnreachablePartner == nil {
		t.Errorf("got %v", outcome)
	}
	s.assertHasContent(s.store)

	partner.Drain(t.Context())
	if partner.HasLocalOutputs() {
		t.Error("the unfinished copy delays a drain")
	}
}

func TestCreate_ReportsPartnerWithClosedPort(t *testing.T) {
	longtest.Skip(t)
	s := newTestCluster(t)
	outcome := must.Get(s.produceOutput(s.newWorker("producer", len(testContent)), s.newWorker("partner", 0), 0, bytes.NewReader(testContent)))
	if outcome.UnreachablePartner == nil {
		t.Errorf("got %v", outcome)
	}
	s.assertHasContent(s.store)
}

func TestPartner_OpensPortOnlyWhileAcceptingCopies(t *testing.T) {
	s := newTestCluster(t)
	partner := s.newWorker("partner", len(testContent))
	wantClosed := func() {
		if _, err := net.Dial("tcp", partner.AdvertisedAddress()); err == nil {
			t.Fatal("the port is open without a job")
		}
	}
	for lease := range 2 {
		wantClosed()
		late := io.MultiReader(bytes.NewReader(testContent[:10]), callbackReader(func() { partner.AcceptPartnerCopies(1) }))
		if outcome := must.Get(s.produceOutput(s.newWorker("producer", 10), partner, lease, late)); outcome.Output.Partner == nil {
			t.Errorf("the producer has not waited for the port: %v", outcome)
		}
		partner.DropOutputs(partner.StopAcceptingPartnerCopies(1)...)
	}
	wantClosed()
}

func TestPartner_RefusesUnauthorizedWrites(t *testing.T) {
	s := newTestCluster(t)
	partner := s.newPartner(100)
	send := func(worker, object string, lease *workpb.LeaseProof) error {
		to := s.newWorker(worker, 0).getOrDialPeer(1, peerKey{address: partner.AdvertisedAddress()}, 0)
		sender := startPartnerCopySender(remote.WithLease(t.Context(), lease), to, object, bytes.NewReader(testContent))
		sender.notifyFileSize(10)
		return sender.finish()
	}
	must.OK(t, send("producer", testObject, leaseProof(0)))
	otherJob := leaseProof(1)
	otherJob.Range.Job = 2
	for name, err := range map[string]error{
		"an existing copy":                   send("producer", testObject, leaseProof(0)),
		"another lease's object":             send("producer", outputName(1), leaseProof(0)),
		"another job's lease":                send("producer", outputName(1), otherJob),
		"a job with other partners":          send("producer", "jobs/2"+outputName(1)[len("jobs/1"):], otherJob),
		"no lease":                           send("producer", outputName(1), nil),
		"a worker that the coordinator bans": send("other", outputName(1), leaseProof(1)),
	} {
		if err == nil {
			t.Errorf("%s: the write was accepted", name)
		}
	}
	if got := partner.StopAcceptingPartnerCopies(1); !slices.Equal(got, []string{testObject}) {
		t.Errorf("the partner has %q", got)
	}
}

func TestSurvivingCopy_IsUploadedOnceAndStillServed(t *testing.T) {
	s := newTestCluster(t)
	_, partner, _ := s.writeBothCopies()
	partner.UploadSurvivingCopies(t.Context(), []string{outputName(7), testObject})
	s.assertHasContent(s.store)
	partner.config.Store = fullStore{s.store}
	must.OK(t, partner.tryUploadSurvivingCopies(t.Context(), []string{testObject}))
	if !partner.HasLocalOutputs() || partner.RefusesNewOutputs() {
		t.Error("the worker has stopped holding outputs")
	}
}

func TestMigrate_SkipsDamagedCopy(t *testing.T) {
	s := newTestCluster(t)
	producer, partner, written := s.writeBothCopies()
	must.OK(t, os.WriteFile(producer.findCompleteFile(testObject).path, make([]byte, len(testContent)), 0o600))
	outputs := storeWithInputs(producer, written)
	outputs.RecordDamagedInput(testObject)
	if got := outputs.UnreachableWorkers(t.Context()); !slices.Equal(got, []string{"producer", "partner"}) {
		t.Errorf("got the shuffle servers %q", got)
	}
	producer.MigrateJobOutputsToStore(t.Context(), 1)
	partner.MigrateJobOutputsToStore(t.Context(), 1)
	s.assertHasContent(storeWithInputs(producer, written))
}

// forbiddenStore refuses a partner, as the coordinator does until it has accepted the output.
type forbiddenStore struct{ store.Store }

func (forbiddenStore) Read(context.Context, string, int64, int64) (io.ReadCloser, error) {
	return nil, fs.ErrPermission
}

func TestMigrate_KeepsCopyThatStoreRefusesUntilDrain(t *testing.T) {
	_, partner, _ := newTestCluster(t).writeBothCopies()
	partner.config.Store = forbiddenStore{}
	if madeRoom := partner.MigrateToFreeDisk(t.Context()); madeRoom || !partner.HasLocalOutputs() {
		t.Error("the copy is gone")
	}
	partner.Drain(t.Context())
	if partner.HasLocalOutputs() {
		t.Error("the copy delays the drain")
	}
}
