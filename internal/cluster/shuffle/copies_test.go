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

func (s site) writeBothCopies() (producer, partner *Server, written *workpb.Output) {
	producer = s.worker("producer", len(content))
	partner = s.partner(len(content))
	return producer, partner, must.Get(s.produce(producer, partner, 0, bytes.NewReader(content))).Output
}

func TestRead_ContinuesAtThePartner(t *testing.T) {
	s := newSite(t)
	producer, partner, written := s.writeBothCopies()
	if partner.wholeFile(object) == nil {
		t.Fatal("the attempt has ended before its copy was complete")
	}
	from := must.Get(reading(s.worker("reader", 0), written).Read(t.Context(), object, 0, -1))
	first := must.Get(io.ReadAll(io.LimitReader(from, 1000)))
	producer.port.server.Stop()
	if got := append(first, must.Get(io.ReadAll(from))...); !bytes.Equal(got, content) || from.(*reader).peer != "partner" {
		t.Errorf("got %d other bytes, or none from the partner", len(got))
	}
}

func TestMark_ReportsAClosedPortThatAReaderHasBypassed(t *testing.T) {
	s := newSite(t)
	producer, _, written := s.writeBothCopies()
	readAndMark := func() *workpb.ShuffleServer {
		outputs := reading(s.worker("reader", 0), written)
		s.wantContent(outputs)
		var outcome workpb.Outcome
		outputs.Mark(&outcome)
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

// faultReader is an empty reader that injects a fault when it is reached.
type faultReader func()

func (f faultReader) Read([]byte) (int, error) {
	f()
	return 0, io.EOF
}

func TestCreate_UsesTheStoreIfThePartnerFails(t *testing.T) {
	for name, fault := range map[string]func(partner *Server){
		"dies":        func(p *Server) { p.port.server.Stop() },
		"drains":      func(p *Server) { p.Leave(t.Context()) },
		"job ends":    func(p *Server) { p.Drop(p.StopAcceptingCopies(1)...) },
		"drops":       func(p *Server) { p.Drop(object) },
		"has no room": func(p *Server) { must.OK(t, p.reserve(must.Get(p.createFile(&file{})).file, 1)) },
	} {
		t.Run(name, func(t *testing.T) {
			s := newSite(t)
			producer := s.worker("producer", len(content))
			partner := s.partner(len(content))
			receiving, onReceive := context.WithCancel(t.Context())
			partner.config.Changed = onReceive
			inject := faultReader(func() {
				<-receiving.Done()
				fault(partner)
			})
			outcome, err := s.produce(producer, partner, 0, io.MultiReader(bytes.NewReader(content[:99]), inject, bytes.NewReader(content[99:])))
			if err != nil || outcome.Output.ShuffleServer != nil || producer.Holds() || partner.wholeFile(object) != nil {
				t.Errorf("got %v and %v, or a file is left", outcome, err)
			}
			s.wantContent(s.store)
		})
	}
}

func TestCreate_ReportsAPartnerWithAStuckDisk(t *testing.T) {
	defer func(before time.Duration) { copyStallTimeout = before }(copyStallTimeout)
	copyStallTimeout = 100 * time.Millisecond
	s := newSite(t)
	partner := s.partner(len(content))
	partner.config.Free = func() int64 {
		<-t.Context().Done()
		return 0
	}
	outcome := must.Get(s.produce(s.worker("producer", len(content)), partner, 0, bytes.NewReader(content)))
	if outcome.UnreachablePartner == nil {
		t.Errorf("got %v", outcome)
	}
	s.wantContent(s.store)

	partner.Leave(t.Context())
	if partner.Holds() {
		t.Error("the unfinished copy delays a drain")
	}
}

func TestCreate_ReportsAClosedPort(t *testing.T) {
	longtest.Skip(t)
	s := newSite(t)
	outcome := must.Get(s.produce(s.worker("producer", len(content)), s.worker("partner", 0), 0, bytes.NewReader(content)))
	if outcome.UnreachablePartner == nil {
		t.Errorf("got %v", outcome)
	}
	s.wantContent(s.store)
}

func TestAcceptCopies_OpensTheAnnouncedPortForOneJob(t *testing.T) {
	s := newSite(t)
	partner := s.worker("partner", len(content))
	wantClosed := func() {
		if _, err := net.Dial("tcp", partner.Address()); err == nil {
			t.Fatal("the port is open without a job")
		}
	}
	for lease := range 2 {
		wantClosed()
		late := io.MultiReader(bytes.NewReader(content[:10]), faultReader(func() { partner.AcceptCopies(1) }))
		if outcome := must.Get(s.produce(s.worker("producer", 10), partner, lease, late)); outcome.Output.Partner == nil {
			t.Errorf("the producer has not waited for the port: %v", outcome)
		}
		partner.Drop(partner.StopAcceptingCopies(1)...)
	}
	wantClosed()
}

func TestCreateObject_RefusesUnauthorizedWrites(t *testing.T) {
	s := newSite(t)
	partner := s.partner(100)
	send := func(worker, object string, lease *workpb.LeaseProof) error {
		to := s.worker(worker, 0).peer(1, peerKey{address: partner.Address()}, 0)
		sender := startCopy(remote.WithLease(t.Context(), lease), to, object, bytes.NewReader(content))
		sender.setSize(10)
		return sender.finish()
	}
	must.OK(t, send("producer", object, proofOf(0)))
	otherJob := proofOf(1)
	otherJob.Range.Job = 2
	for name, err := range map[string]error{
		"an existing copy":                   send("producer", object, proofOf(0)),
		"another lease's object":             send("producer", objectOf(1), proofOf(0)),
		"another job's lease":                send("producer", objectOf(1), otherJob),
		"a job with other partners":          send("producer", "jobs/2"+objectOf(1)[len("jobs/1"):], otherJob),
		"no lease":                           send("producer", objectOf(1), nil),
		"a worker that the coordinator bans": send("other", objectOf(1), proofOf(1)),
	} {
		if err == nil {
			t.Errorf("%s: the write was accepted", name)
		}
	}
	if got := partner.StopAcceptingCopies(1); !slices.Equal(got, []string{object}) {
		t.Errorf("the partner has %q", got)
	}
}

func TestRepair_UploadsOnceAndKeepsServing(t *testing.T) {
	s := newSite(t)
	_, partner, _ := s.writeBothCopies()
	partner.Repair(t.Context(), []string{objectOf(7), object})
	s.wantContent(s.store)
	partner.config.Store = fullStore{s.store}
	must.OK(t, partner.tryRepair(t.Context(), []string{object}))
	if !partner.Holds() || partner.IsPaused() {
		t.Error("the worker has stopped holding outputs")
	}
}

func TestMigrate_SkipsADamagedCopy(t *testing.T) {
	s := newSite(t)
	producer, partner, written := s.writeBothCopies()
	must.OK(t, os.WriteFile(producer.wholeFile(object).path, make([]byte, len(content)), 0o600))
	outputs := reading(producer, written)
	outputs.NoteDamage(object)
	if got := outputs.Unreachable(t.Context()); !slices.Equal(got, []string{"producer", "partner"}) {
		t.Errorf("got the shuffle servers %q", got)
	}
	producer.Migrate(t.Context(), 1)
	partner.Migrate(t.Context(), 1)
	s.wantContent(reading(producer, written))
}

// forbiddenStore refuses a partner, as the coordinator does until it has accepted the output.
type forbiddenStore struct{ store.Store }

func (forbiddenStore) Read(context.Context, string, int64, int64) (io.ReadCloser, error) {
	return nil, fs.ErrPermission
}

func TestMove_KeepsAnUnreportedCopyUntilTheWorkerLeaves(t *testing.T) {
	_, partner, _ := newSite(t).writeBothCopies()
	partner.config.Store = forbiddenStore{}
	if madeRoom := partner.MakeRoom(t.Context()); madeRoom || !partner.Holds() {
		t.Error("the copy is gone")
	}
	partner.Leave(t.Context())
	if partner.Holds() {
		t.Error("the copy delays the drain")
	}
}
