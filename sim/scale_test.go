package sim

import (
	"cmp"
	"flag"
	"fmt"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	facts "github.com/millrace/millrace/api/factsv1"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/scripts/longtest"
)

var manyBatches = flag.Int("batches", 0, "batches in the job of TestScale; 40,000 when 0, or 100,000 in make long")

const (
	crowdSize  = 10_000 // workers
	crowdSlots = 2
	fragments  = 1_000
)

// crowd is ten thousand workers that do one job of very many batches: each takes
// what it gets, and reports it some time later, in no order.
type crowd struct {
	t       *testing.T
	ledger  *ledger.Ledger
	now     plan.Time
	dice    uint64
	granted []ledger.Grant
	done    int
	over    bool
}

func (c *crowd) step(e ledger.Event) {
	c.now++
	c.dice = dice(c.dice)
	d := c.ledger.Step(c.now, c.dice, e)
	var packs []ledger.Pack
	for _, o := range d.Orders {
		switch o := o.(type) {
		case ledger.Grant:
			c.granted = append(c.granted, o)
		case ledger.Pack:
			packs = append(packs, o)
		}
	}
	for _, o := range d.Promises {
		_, ended := o.(ledger.JobEnded)
		c.over = c.over || ended
	}
	for _, p := range packs {
		c.step(ledger.OutputPacked{Range: p.Range, Object: fmt.Sprint("pack-", p.Range.From), Data: p.Data})
	}
}

// report ends some lease.
func (c *crowd) report(p *pb.Plan) {
	i := int(c.dice % uint64(len(c.granted)))
	g := c.granted[i]
	last := len(c.granted) - 1
	c.granted[i], c.granted = c.granted[last], c.granted[:last]
	o := &pb.Outcome{Fence: g.Lease.Fence, Kind: g.Lease.Kind, Range: g.Lease.Range, Class: plan.ClassDone, Elapsed: durationpb.New(time.Second)}
	if g.Lease.Kind == plan.KindPlan {
		o.Plan = p
	} else {
		o.Output = &pb.Output{Kind: pb.OutputKind_OUTPUT_KIND_BYTES, Bytes: 10, Records: 1, Count: 1, Data: make([]byte, 20)}
		c.done++
	}
	c.step(ledger.OutcomeReported{Worker: g.Worker, Session: g.Session, Outcome: o})
	c.step(ledger.CreditGranted{Worker: g.Worker, Session: g.Session, Leases: 1})
}

// size is how large a snapshot of the ledger is.
func (c *crowd) size() int {
	b := c.ledger.State().Snapshot()
	if _, err := state.Restore(b); err != nil {
		c.t.Fatal(err)
	}
	return len(b)
}

// TestScale shows that what the ledger holds follows fragments, leases and holes, and
// not the batches that are done.
func TestScale(t *testing.T) {
	config := ledger.DefaultConfig()
	config.Fleet.Lease, config.Fleet.Gone, config.StandStill = time.Hour, time.Hour, 0
	c := &crowd{t: t, now: 1, ledger: ledger.New(config, state.New(), 1, 1, 1)}
	for i := range crowdSize {
		id := plan.WorkerID(fmt.Sprintf("w%05d", i))
		c.step(ledger.WorkerAttached{Hello: workers.Hello{Worker: id, Session: 1, Incarnation: 1, Slots: crowdSlots}})
		c.step(ledger.CreditGranted{Worker: id, Session: 1, Leases: crowdSlots})
	}
	batches := cmp.Or(*manyBatches, longtest.Size(40_000, 100_000))
	each := int64(batches / fragments)
	p := &pb.Plan{Stages: []*pb.StagePlan{{Input: pb.StageInput_STAGE_INPUT_SOURCE, Cut: &pb.Cut{Rule: pb.CutRule_CUT_RULE_RECORDS, Size: 1}, Output: pb.OutputKind_OUTPUT_KIND_BYTES}}}
	for range fragments {
		p.Fragments = append(p.Fragments, &pb.Fragment{Unit: pb.Unit_UNIT_RECORDS, Extent: each})
	}
	c.step(ledger.JobSubmitted{Request: 1, Settings: &facts.Settings{}})
	most := 0
	for next := 0; !c.over; {
		if len(c.granted) == 0 {
			t.Fatalf("after %d batches nothing is leased: %v", c.done, c.ledger.Explain(1))
		}
		if c.report(p); c.done >= next {
			most, next = max(most, c.size()), next+batches/20
		}
	}
	t.Logf("%d batches; at most %d bytes, in the end %d", c.done, most, c.size())
	if limit := 3*state.FullPile + 150*(crowdSize*crowdSlots+fragments); most > limit {
		t.Errorf("a snapshot has %d bytes, and should have at most %d", most, limit)
	}
}
