package sim

import (
	"flag"
	"slices"
	"testing"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

var fullChurn = flag.Bool("full-churn", false, "run TestChurn with 1,000 workers, which takes minutes")

const (
	churnSlots = 2   // the slots of each worker
	mostWasted = 0.1 // the largest share of a job's slot time that may be wasted

	// blockBytes is the size of a block of a join's input, and of the block's output. It stands for 64 MiB, so all
	// sizes of the join are divided by byteScale.
	blockBytes = 1 << 10
	byteScale  = 64 << 20 / blockBytes
)

// churn is a world with one job and a shared store. Its machines are lost at regular intervals, and new workers
// replace them.
type churn struct {
	*world
	size      int // the number of workers
	lossEvery time.Duration
	losses    int
	cutShort  map[*run]moment // for each attempt that was running on a lost machine, the time of the loss
}

func newChurn() *churn {
	// Each machine of the small fleet is lost more often, so that a job of an hour sees every kind of loss.
	c := &churn{world: emptyWorld(1), size: 30, lossEvery: 20 * time.Minute, cutShort: map[*run]moment{}}
	if *fullChurn {
		c.size = 1000
		c.lossEvery = 90 * time.Second
	}
	c.params = params{
		ledger: ledger.DefaultConfig(), recordWidth: 1, large: 1, latency: time.Millisecond, storeLatency: 20 * time.Millisecond,
		snapshotBytes: 1 << 20, faultsEnd: 1000 * time.Hour, surveyEvery: 10 * time.Second,
	}
	// Heartbeats are most of the simulation's cost. Fewer of them only make the leader notice a loss later.
	c.params.ledger.Fleet.HeartbeatInterval = 10 * time.Second
	c.params.ledger.Fleet.LeaseDuration = 30 * time.Second
	c.populate(1, 0, 0)
	for range c.size {
		c.addWorker()
	}
	return c
}

func (c *churn) addWorker() *worker {
	k := c.drawWorker(len(c.workers))
	k.slots = churnSlots
	k.speed = 1
	c.workers = append(c.workers, k)
	return k
}

// loseMachine takes a random machine away for good, and starts a new one a minute later. It repeats this until the
// job has ended.
func (c *churn) loseMachine() {
	if c.clients[0].over {
		return
	}
	k := one(c.world, slices.DeleteFunc(slices.Clone(c.workers), func(k *worker) bool { return k.lost || !k.alive }))
	k.lost = true
	for _, a := range k.attempts {
		c.cutShort[a.run] = c.now
	}
	switch c.losses % 3 {
	case 0: // killed: its connection and its port close at once
		k.stop(pb.GossipState_GOSSIP_STATE_DEAD)
	case 1: // vanished: gossip notices the silence, and later the connection times out
		k.freeze()
		c.after(10*time.Second, func() { k.gossip(pb.GossipState_GOSSIP_STATE_DEAD) })
		c.after(time.Minute, k.link.cut)
	case 2: // frozen: only its heartbeats stop
		k.freeze()
	}
	c.losses++
	c.after(time.Minute, func() { c.addWorker().start() })
	c.after(c.lossEvery, c.loseMachine)
}

// join returns a job that scans two tables into an exchange, and joins them. On all slots, the scans take 20 minutes
// and the join takes 40. The time of a batch varies by a fifth.
func (c *churn) join() *jobDef {
	const blocksPerSlot = 8
	const scanBlock, mergeBlock, joinBlock = 20 * time.Minute / blocksPerSlot, time.Second, 40 * time.Minute / blocksPerSlot
	const partitions = 1 << 14
	p := &c.params
	p.recordWidth = blockBytes
	s := &p.ledger.BatchSizing
	for _, size := range []*int64{&s.InitialMaxBytes, &s.InitialMinBytes, &s.MaxBytes, &s.MaxExchangeBatchBytes, &s.ShuffleBlockBytes, &p.ledger.MinMultiSlotStageBytes, &p.ledger.MinMergeBytes} {
		*size /= byteScale
	}
	d := &jobDef{
		settings: &facts.JobSettings{IsRestartable: true}, records: c.size * churnSlots * blocksPerSlot, plan: &workpb.Plan{},
		padding: blockBytes - len(piece{}.encode()),
	}
	join := &workpb.StagePlan{Input: workpb.StageInput_STAGE_INPUT_PARTITIONS, Partitions: partitions, Output: workpb.OutputKind_OUTPUT_KIND_ARROW}
	for i, table := range []string{"left", "right"} {
		bytes := int64(d.records) / 2 * blockBytes
		d.plan.Fragments = append(d.plan.Fragments, &workpb.Fragment{Unit: workpb.Unit_UNIT_BYTES, Extent: bytes, SizeBytes: bytes})
		d.plan.Stages = append(d.plan.Stages, &workpb.StagePlan{
			Input: workpb.StageInput_STAGE_INPUT_SOURCE, Output: workpb.OutputKind_OUTPUT_KIND_KEYED,
			Scan: &workpb.Scan{First: uint32(i), Count: 1}, Cut: &workpb.CutPolicy{Rule: workpb.CutRule_CUT_RULE_BYTES, Size: blockBytes},
		})
		join.Reads = append(join.Reads, &workpb.StageRead{Stages: []uint32{uint32(i + 1)}, Mode: workpb.ReadMode_READ_MODE_HASH, Table: table})
	}
	d.plan.Stages = append(d.plan.Stages, join)
	d.cost = func(a *attempt) (int64, time.Duration) {
		bytes := int64(a.Range.To - a.Range.From)
		perBlock := scanBlock
		switch {
		case a.Kind == model.KindPlan:
			return 0, time.Second
		case a.Kind == model.KindMerge:
			perBlock = mergeBlock
		case !scans(a.plan, a.Range.Stage):
			bytes = bytes * int64(d.records) * blockBytes / partitions
			perBlock = joinBlock
		}
		usual := perBlock * time.Duration(bytes) / blockBytes
		return bytes, c.between(usual*4/5, usual*6/5)
	}
	return d
}

// items returns a job that runs a program for ten items per worker. Each invocation takes an hour.
func (c *churn) items() *jobDef {
	n := 10 * c.size
	return &jobDef{
		settings: &facts.JobSettings{}, records: n, perRecord: time.Second,
		calls: callsDef{slow: slowFrom(0, n, time.Hour)},
		plan: &workpb.Plan{
			Fragments: []*workpb.Fragment{{Unit: workpb.Unit_UNIT_RECORDS, Extent: int64(n)}},
			Stages: []*workpb.StagePlan{{
				Input: workpb.StageInput_STAGE_INPUT_SOURCE, Output: workpb.OutputKind_OUTPUT_KIND_BYTES, Requires: []string{function},
				Calls: &workpb.CallTraits{MayStop: true, Positions: 1, Timed: true}, Invocations: &workpb.InvocationTraits{},
			}},
		},
	}
}

// finish runs a job until its client has read the result, which the checker compares with its model.
func (c *churn) finish(t *testing.T, d *jobDef) {
	d.key = "one"
	d.passing = 100
	d.submitAt = 10 * time.Second
	d.count()
	c.clients = []*client{{w: c.world, def: d}}
	c.begin()
	c.faulty = false
	c.after(c.lossEvery/2, c.loseMachine)
	over := c.run(24*time.Hour, func() bool {
		// The checker needs the inputs of attempts only for forwarded outputs. Those of a large join would take gigabytes.
		clear(c.checker.inputs)
		return c.settled()
	})
	if over {
		c.run(c.now+2*time.Minute, func() bool { return false })
		c.checker.checkFinalState()
	}
	if c.checker.fault != nil {
		t.Fatal(c.checker.fault)
	}
	if !over {
		t.Fatalf("the job has not ended after %v: %s", c.now, c.unsettled())
	}
	if j := c.checker.jobs[1]; !j.done || len(c.clients[0].result) == 0 {
		t.Fatalf("the job has ended without a result after %v: %v", j.took, j.causes)
	}
}

// slotTimes divides the time that the workers have spent on a job's attempts.
type slotTimes struct {
	useful    time.Duration // on attempts whose output was used
	lost      time.Duration // on attempts that ended with their machine
	discarded time.Duration // on all other attempts, such as the slower of two for the same batch
}

// slotTimes measures the attempts at the workers. It uses none of the ledger's accounts.
func (c *churn) slotTimes() (times slotTimes) {
	won := map[uint64]bool{}
	for _, stage := range c.checker.jobs[1].stages {
		for _, p := range stage.between(0, stage.width) {
			won[p.Attempt] = true
		}
	}
	// No output names the attempt that has planned the job or made a merge, so the first success of a range counts.
	succeeded := map[model.Range]bool{}
	for _, r := range c.checker.runs[1] {
		isUsed := won[(&attempt{work: work{Fence: r.fence}}).attemptID()]
		if r.kind != model.KindProcess && model.IsSuccess(r.class) {
			isUsed = !succeeded[r.Range]
			succeeded[r.Range] = true
		}
		switch lostAt, isLost := c.cutShort[r]; {
		case isLost:
			times.lost += lostAt - r.began
		case isUsed:
			times.useful += r.ended - r.began
		default:
			times.discarded += r.ended - r.began
		}
	}
	return times
}

// TestChurn checks that long jobs finish exactly, and waste little work, while their machines keep being lost.
// docs/performance.md has its figures at the full size.
func TestChurn(t *testing.T) {
	for _, job := range []struct {
		name   string
		define func(*churn) *jobDef
		work   time.Duration // the job's work for each slot
	}{
		{"join", (*churn).join, time.Hour},
		{"items", (*churn).items, 10 * time.Hour / churnSlots},
	} {
		t.Run(job.name, func(t *testing.T) {
			c := newChurn()
			c.finish(t, job.define(c))
			times := c.slotTimes()
			wasted := 1 - times.useful.Hours()/(times.useful+times.lost+times.discarded).Hours()
			t.Logf("%d workers, %d of them lost: the job takes %v, with %d attempts, of which %d are lost",
				c.size, c.losses, c.checker.jobs[1].took.Round(time.Minute), len(c.checker.runs[1]), len(c.cutShort))
			t.Logf("slot hours: %.1f useful, %.1f lost, %.1f discarded; %.2f %% wasted",
				times.useful.Hours(), times.lost.Hours(), times.discarded.Hours(), 100*wasted)
			if want := job.work * time.Duration(c.size*churnSlots); (times.useful - want).Abs() > want/20 {
				t.Errorf("the useful work is %v, want about %v", times.useful, want)
			}
			if c.losses < 3 || times.lost == 0 {
				t.Error("want a loss of each kind, and some lost work")
			}
			if wasted >= mostWasted {
				t.Errorf("want less than %.0f %% wasted", 100*mostWasted)
			}
		})
	}
}
