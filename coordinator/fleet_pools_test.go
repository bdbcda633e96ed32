package coordinator

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/internal/contract/note"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/must"
)

func TestReportPool_ReportsAreBoundedAndExpire(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		report := func(p *pb.Pool) error {
			_, err := w.client.ReportPool(w.ctx, &pb.ReportPoolRequest{Pool: p})
			return err
		}
		for _, p := range []*pb.Pool{
			nil, {Name: "a b", Max: 1}, {Name: "a", Min: 2, Max: 1},
			{Name: "a", Max: 1, Kind: &pb.WorkerKind{Slots: maxWorkerSlots + 1}},
			{Name: "a", Max: 1, Kind: &pb.WorkerKind{Labels: map[string]string{"": ""}}},
		} {
			if err := report(p); api.CodeOf(err) != api.Invalid {
				t.Errorf("%v: got %v, want it refused", p, err)
			}
		}
		for i := range ledger.MaxPools {
			must.OK(w, report(&pb.Pool{Name: fmt.Sprint(i), Max: 1, Reason: strings.Repeat("x", 5*maxPoolReasonBytes)}))
		}
		if err := report(&pb.Pool{Name: "more", Max: 1}); api.CodeOf(err) != api.Full {
			t.Errorf("one pool too many: %v", err)
		}
		list, err := w.client.Fleet(w.ctx)
		must.OK(w, err)
		if n := len(list.Pools[0].Reason); n > 2*maxPoolReasonBytes {
			t.Errorf("a reason has %d bytes", n)
		}
		time.Sleep(3 * time.Minute) // virtual time
		must.OK(w, report(&pb.Pool{Name: "more", Max: 1}))
	})
}

func TestDrainWorkers_LostAttemptsAppearInJobNotes(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		f := w.openSession()
		f.handshake(newAttach(func(a *workpb.Attach) { a.TimeLeft = durationpb.New(time.Minute) }))
		if until := w.workers()["w"].GetUntil(); time.Until(until.AsTime()).Round(time.Minute) != time.Minute {
			t.Errorf("the worker ends at %v, want in a minute", until)
		}
		id := w.submitReadOnce("").GetId()
		f.sendCredit(1)
		x := f.nextGrant()
		f.send(&workpb.SessionRequest{IsDraining: true, Outcomes: []*workpb.Outcome{
			{Fence: x.Fence, Kind: x.Kind, Range: x.Range, Class: pb.OutcomeClass_OUTCOME_CLASS_RETURNED, Elapsed: durationpb.New(time.Second)},
		}})
		f.receiveUntil(func() bool { return len(f.received.Acks) > 0 })
		job, err := w.client.Get(w.ctx, id)
		must.OK(w, err)
		if !slices.ContainsFunc(job.Notes, func(n *pb.Note) bool { return note.Scheduling.Is(n) && strings.HasPrefix(n.Text, "1 attempt was lost") }) {
			t.Errorf("the notes are %q", job.Notes)
		}
	})
}
