package sim

import (
	"cmp"
	"flag"
	"fmt"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/longtest"
)

var batchCount = flag.Int("batches", 0, "batches in the job of TestScale_StateDoesNotGrowWithDoneBatches; 40,000 when 0, or 100,000 in make long")

const (
	scaleWorkerCount    = 10_000
	scaleSlotsPerWorker = 2
	scaleFragmentCount  = 1_000
)

// largeFleet simulates ten thousand workers on one job with very many batches. They finish their
// leases in random order.
type largeFleet struct {
	t                 *testing.T
	ledger            *ledger.Ledger
	now               model.Time
	randState         uint64
	outstandingGrants []ledger.Grant
	doneBatchCount    int
	hasJobEnded       bool
}

func (f *largeFleet) stepLedger(e ledger.Event) {
	f.now++
	f.randState = hashUint64s(f.randState)
	d := f.ledger.Step(f.now, f.randState, e)
	var spills []ledger.SpillOutputs
	for _, o := range d.Orders {
		switch o := o.(type) {
		case ledger.Grant:
			f.outstandingGrants = append(f.outstandingGrants, o)
		case ledger.SpillOutputs:
			spills = append(spills, o)
		}
	}

	for _, o := range d.DeferredOrders {
		_, ended := o.(ledger.AnnounceJobEnded)
		f.hasJobEnded = f.hasJobEnded || ended
	}
	for _, p := range spills {
		f.stepLedger(ledger.OutputSpilled{Range: p.Range, Object: fmt.Sprint("pack-", p.Range.From), Data: p.Data})
	}
}

// finishRandomLease finishes a random lease.
func (f *largeFleet) finishRandomLease(p *workpb.Plan) {
	i := int(f.randState % uint64(len(f.outstandingGrants)))
	g := f.outstandingGrants[i]
	last := len(f.outstandingGrants) - 1
	f.outstandingGrants[i], f.outstandingGrants = f.outstandingGrants[last], f.outstandingGrants[:last]
	o := &workpb.Outcome{Fence: g.Lease.Fence, Kind: g.Lease.Kind, Range: g.Lease.Range, Class: model.ClassDone, Elapsed: durationpb.New(time.Second)}
	if g.Lease.Kind == model.KindPlan {
		o.Plan = p
	} else {
		o.Output = &workpb.Output{Kind: workpb.OutputKind_OUTPUT_KIND_BYTES, Bytes: 10, Records: 1, BatchCount: 1, InlineData: make([]byte, 20)}
		f.doneBatchCount++
	}
	f.stepLedger(ledger.OutcomesReported{Worker: g.Worker, Session: g.Session, Outcomes: []*workpb.Outcome{o}})
	f.stepLedger(ledger.CreditGranted{Worker: g.Worker, Session: g.Session, Leases: 1})
}

// snapshotBytes returns the size of the ledger's snapshot.
func (f *largeFleet) snapshotBytes() int {
	b := f.ledger.State().EncodeSnapshot()
	if _, err := state.FromSnapshot(b); err != nil {
		f.t.Fatal(err)
	}
	return len(b)
}

// TestScale_StateDoesNotGrowWithDoneBatches checks that the ledger's state doesn't grow with the number of finished
// batches. It may grow only with fragments, leases, and gaps between done ranges.
func TestScale_StateDoesNotGrowWithDoneBatches(t *testing.T) {
	config := ledger.DefaultConfig()
	config.Fleet.LeaseDuration, config.Fleet.ReconnectTimeout, config.LeaderFreezeThreshold = time.Hour, time.Hour, 0
	c := &largeFleet{t: t, now: 1, ledger: ledger.New(config, state.New(), 1, 1, 1)}
	for i := range scaleWorkerCount {
		id := model.WorkerID(fmt.Sprintf("w%05d", i))
		c.stepLedger(ledger.WorkerAttached{Hello: workers.Hello{ID: id, Session: 1, Incarnation: 1, Slots: scaleSlotsPerWorker}})
		c.stepLedger(ledger.CreditGranted{Worker: id, Session: 1, Leases: scaleSlotsPerWorker})
	}

	batches := cmp.Or(*batchCount, longtest.Size(40_000, 100_000))
	each := int64(batches / scaleFragmentCount)
	p := &workpb.Plan{Stages: []*workpb.StagePlan{{Input: workpb.StageInput_STAGE_INPUT_SOURCE, Cut: &workpb.CutPolicy{Rule: workpb.CutRule_CUT_RULE_RECORDS, Size: 1}, Output: workpb.OutputKind_OUTPUT_KIND_BYTES}}}
	for range scaleFragmentCount {
		p.Fragments = append(p.Fragments, &workpb.Fragment{Unit: workpb.Unit_UNIT_RECORDS, Extent: each})
	}

	c.stepLedger(ledger.JobSubmitted{Settings: &facts.JobSettings{}})
	most := 0
	for next := 0; !c.hasJobEnded; {
		if len(c.outstandingGrants) == 0 {
			t.Fatalf("no batch is leased after %d are done: %v", c.doneBatchCount, c.ledger.WaitReasons(1))
		}
		if c.finishRandomLease(p); c.doneBatchCount >= next {
			most, next = max(most, c.snapshotBytes()), next+batches/20
		}
	}

	t.Logf("%d batches; largest snapshot %d bytes, last %d", c.doneBatchCount, most, c.snapshotBytes())
	if limit := 3*state.MaxInlineGroupBytes + 150*(scaleWorkerCount*scaleSlotsPerWorker+scaleFragmentCount); most > limit {
		t.Errorf("a snapshot has %d bytes, want at most %d", most, limit)
	}
}
