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

var batchCount = flag.Int("batches", 0, "batches in the job of TestScale; 40,000 when 0, or 100,000 in make long")

const (
	fleetSize   = 10_000 // workers
	workerSlots = 2
	fragments   = 1_000
)

// largeFleet simulates ten thousand workers on one job with very many batches. They finish their
// leases in random order.
type largeFleet struct {
	t       *testing.T
	ledger  *ledger.Ledger
	now     model.Time
	dice    uint64
	granted []ledger.Grant
	done    int
	over    bool
}

func (c *largeFleet) step(e ledger.Event) {
	c.now++
	c.dice = dice(c.dice)
	d := c.ledger.Step(c.now, c.dice, e)
	var spills []ledger.SpillOutputs
	for _, o := range d.Orders {
		switch o := o.(type) {
		case ledger.Grant:
			c.granted = append(c.granted, o)
		case ledger.SpillOutputs:
			spills = append(spills, o)
		}
	}
	for _, o := range d.DeferredOrders {
		_, ended := o.(ledger.AnnounceJobEnded)
		c.over = c.over || ended
	}
	for _, p := range spills {
		c.step(ledger.OutputSpilled{Range: p.Range, Object: fmt.Sprint("pack-", p.Range.From), Data: p.Data})
	}
}

// report finishes a random lease.
func (c *largeFleet) report(p *workpb.Plan) {
	i := int(c.dice % uint64(len(c.granted)))
	g := c.granted[i]
	last := len(c.granted) - 1
	c.granted[i], c.granted = c.granted[last], c.granted[:last]
	o := &workpb.Outcome{Fence: g.Lease.Fence, Kind: g.Lease.Kind, Range: g.Lease.Range, Class: model.ClassDone, Elapsed: durationpb.New(time.Second)}
	if g.Lease.Kind == model.KindPlan {
		o.Plan = p
	} else {
		o.Output = &workpb.Output{Kind: workpb.OutputKind_OUTPUT_KIND_BYTES, Bytes: 10, Records: 1, BatchCount: 1, InlineData: make([]byte, 20)}
		c.done++
	}
	c.step(ledger.OutcomesReported{Worker: g.Worker, Session: g.Session, Outcomes: []*workpb.Outcome{o}})
	c.step(ledger.CreditGranted{Worker: g.Worker, Session: g.Session, Leases: 1})
}

// snapshotBytes returns the size of the ledger's snapshot.
func (c *largeFleet) snapshotBytes() int {
	b := c.ledger.State().EncodeSnapshot()
	if _, err := state.FromSnapshot(b); err != nil {
		c.t.Fatal(err)
	}
	return len(b)
}

// TestScale checks that the ledger's state doesn't grow with the number of finished batches. It may grow only with
// fragments, leases, and gaps between done ranges.
func TestScale(t *testing.T) {
	config := ledger.DefaultConfig()
	config.Fleet.LeaseDuration, config.Fleet.ReconnectTimeout, config.LeaderFreezeThreshold = time.Hour, time.Hour, 0
	c := &largeFleet{t: t, now: 1, ledger: ledger.New(config, state.New(), 1, 1, 1)}
	for i := range fleetSize {
		id := model.WorkerID(fmt.Sprintf("w%05d", i))
		c.step(ledger.WorkerAttached{Hello: workers.Hello{ID: id, Session: 1, Incarnation: 1, Slots: workerSlots}})
		c.step(ledger.CreditGranted{Worker: id, Session: 1, Leases: workerSlots})
	}
	batches := cmp.Or(*batchCount, longtest.Size(40_000, 100_000))
	each := int64(batches / fragments)
	p := &workpb.Plan{Stages: []*workpb.StagePlan{{Input: workpb.StageInput_STAGE_INPUT_SOURCE, Cut: &workpb.CutPolicy{Rule: workpb.CutRule_CUT_RULE_RECORDS, Size: 1}, Output: workpb.OutputKind_OUTPUT_KIND_BYTES}}}
	for range fragments {
		p.Fragments = append(p.Fragments, &workpb.Fragment{Unit: workpb.Unit_UNIT_RECORDS, Extent: each})
	}
	c.step(ledger.JobSubmitted{Settings: &facts.JobSettings{}})
	most := 0
	for next := 0; !c.over; {
		if len(c.granted) == 0 {
			t.Fatalf("no batch is leased after %d are done: %v", c.done, c.ledger.WaitReasons(1))
		}
		if c.report(p); c.done >= next {
			most, next = max(most, c.snapshotBytes()), next+batches/20
		}
	}
	t.Logf("%d batches; largest snapshot %d bytes, last %d", c.done, most, c.snapshotBytes())
	if limit := 3*state.MaxInlineGroupBytes + 150*(fleetSize*workerSlots+fragments); most > limit {
		t.Errorf("a snapshot has %d bytes, want at most %d", most, limit)
	}
}
