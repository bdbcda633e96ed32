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

var useFullSizeChurn = flag.Bool("full-churn", false, "run TestChurn_JobsFinishWithLittleWastedWork with 1,000 workers, which takes minutes")

const (
	churnSlotsPerWorker    = 2
	maxWastedSlotTimeShare = 0.1 // the largest share of a job's slot time that may be wasted

	// joinBlockBytes is the size of a block of a join's input, and of the block's output. It stands for 64 MiB, so all
	// sizes of the join are divided by joinSizeDivisor.
	joinBlockBytes  = 1 << 10
	joinSizeDivisor = 64 << 20 / joinBlockBytes
)

// churnWorld is a world with one job and a shared store. Its machines are lost at regular intervals, and new workers
// replace them.
type churnWorld struct {
	*world
	workerCount         int
	machineLossInterval time.Duration
	lostMachineCount    int
	lostAtByAttempt     map[*attemptRecord]simTime // for each attempt that was running on a lost machine, the time of the loss
}

func newChurnWorld() *churnWorld {
	// Each machine of the small fleet is lost more often, so that a job of an hour sees every kind of loss.
	c := &churnWorld{world: newEmptyWorld(1), workerCount: 30, machineLossInterval: 20 * time.Minute, lostAtByAttempt: map[*attemptRecord]simTime{}}
	if *useFullSizeChurn {
		c.workerCount = 1000
		c.machineLossInterval = 90 * time.Second
	}

	c.params = worldParams{
		ledger: ledger.DefaultConfig(), positionsPerRecord: 1, objectOutputChance: 1, maxNetworkLatency: time.Millisecond, maxStoreLatency: 20 * time.Millisecond,
		bytesBetweenSnapshots: 1 << 20, faultsEndAt: 1000 * time.Hour, workerCheckInterval: 10 * time.Second,
	}

	// Heartbeats are most of the simulation's cost. Fewer of them only make the leader notice a loss later.
	c.params.ledger.Fleet.HeartbeatInterval = 10 * time.Second
	c.params.ledger.Fleet.LeaseDuration = 30 * time.Second
	c.populate(1, 0, 0)
	for range c.workerCount {
		c.addWorker()
	}
	return c
}

func (c *churnWorld) addWorker() *worker {
	k := c.drawWorker(len(c.workers))
	k.slots = churnSlotsPerWorker
	k.speedFactor = 1
	c.workers = append(c.workers, k)
	return k
}

// loseMachinesPeriodically takes a random machine away for good, and starts a new one a minute later. It repeats this
// until the job has ended.
func (c *churnWorld) loseMachinesPeriodically() {
	if c.clients[0].isFinished {
		return
	}
	k := randElement(c.world, slices.DeleteFunc(slices.Clone(c.workers), func(k *worker) bool { return k.isPermanentlyLost || !k.isAlive }))
	k.isPermanentlyLost = true
	for _, a := range k.attempts {
		c.lostAtByAttempt[a.checkerRecord] = c.now
	}

	switch c.lostMachineCount % 3 {
	case 0: // killed: its connection and its port close at once
		k.stopWithSupervisor(pb.GossipState_GOSSIP_STATE_DEAD)
	case 1: // vanished: gossip notices the silence, and later the connection times out
		k.freeze()
		c.scheduleAfter(10*time.Second, func() { k.broadcastGossipState(pb.GossipState_GOSSIP_STATE_DEAD) })
		c.scheduleAfter(time.Minute, k.conn.disconnect)
	case 2: // frozen: only its heartbeats stop
		k.freeze()
	}

	c.lostMachineCount++
	c.scheduleAfter(time.Minute, func() { c.addWorker().start() })
	c.scheduleAfter(c.machineLossInterval, c.loseMachinesPeriodically)
}

// defineJoinJob returns a job that scans two tables into an exchange, and joins them. On all slots, the scans take 20
// minutes and the join takes 40. The time of a batch varies by a fifth.
func (c *churnWorld) defineJoinJob() *jobDef {
	const blocksPerSlot = 8
	const scanBlock, mergeBlock, joinBlock = 20 * time.Minute / blocksPerSlot, time.Second, 40 * time.Minute / blocksPerSlot
	const partitions = 1 << 14
	p := &c.params
	p.positionsPerRecord = joinBlockBytes
	s := &p.ledger.BatchSizing
	for _, size := range []*int64{&s.InitialMaxBytes, &s.InitialMinBytes, &s.MaxBytes, &s.MaxExchangeBatchBytes, &s.ShuffleBlockBytes, &p.ledger.MinMultiSlotStageBytes, &p.ledger.MinMergeBytes} {
		*size /= joinSizeDivisor
	}

	d := &jobDef{
		settings: &facts.JobSettings{IsRestartable: true}, recordCount: c.workerCount * churnSlotsPerWorker * blocksPerSlot, plan: &workpb.Plan{},
		outputPaddingBytes: joinBlockBytes - len(outputChunk{}.encode()),
	}
	join := &workpb.StagePlan{Input: workpb.StageInput_STAGE_INPUT_PARTITIONS, Partitions: partitions, Output: workpb.OutputKind_OUTPUT_KIND_ARROW}
	for i, table := range []string{"left", "right"} {
		bytes := int64(d.recordCount) / 2 * joinBlockBytes
		d.plan.Fragments = append(d.plan.Fragments, &workpb.Fragment{Unit: workpb.Unit_UNIT_BYTES, Extent: bytes, SizeBytes: bytes})
		d.plan.Stages = append(d.plan.Stages, &workpb.StagePlan{
			Input: workpb.StageInput_STAGE_INPUT_SOURCE, Output: workpb.OutputKind_OUTPUT_KIND_KEYED,
			Scan: &workpb.Scan{First: uint32(i), Count: 1}, Cut: &workpb.CutPolicy{Rule: workpb.CutRule_CUT_RULE_BYTES, Size: joinBlockBytes},
		})
		join.Reads = append(join.Reads, &workpb.StageRead{Stages: []uint32{uint32(i + 1)}, Mode: workpb.ReadMode_READ_MODE_HASH, Table: table})
	}

	d.plan.Stages = append(d.plan.Stages, join)
	d.attemptCost = func(a *attempt) (int64, time.Duration) {
		bytes := int64(a.Range.To - a.Range.From)
		perBlock := scanBlock
		switch {
		case a.Kind == model.KindPlan:
			return 0, time.Second
		case a.Kind == model.KindMerge:
			perBlock = mergeBlock
		case !isScanStage(a.plan, a.Range.Stage):
			bytes = bytes * int64(d.recordCount) * joinBlockBytes / partitions
			perBlock = joinBlock
		}
		usual := perBlock * time.Duration(bytes) / joinBlockBytes
		return bytes, c.randDuration(usual*4/5, usual*6/5)
	}
	return d
}

// defineProgramJob returns a job that runs a program for ten items per worker. Each invocation takes an hour.
func (c *churnWorld) defineProgramJob() *jobDef {
	n := 10 * c.workerCount
	return &jobDef{
		settings: &facts.JobSettings{}, recordCount: n, timePerRecord: time.Second,
		calls: callsDef{slowRecords: slowRecordsInRange(0, n, time.Hour)},
		plan: &workpb.Plan{
			Fragments: []*workpb.Fragment{{Unit: workpb.Unit_UNIT_RECORDS, Extent: int64(n)}},
			Stages: []*workpb.StagePlan{{
				Input: workpb.StageInput_STAGE_INPUT_SOURCE, Output: workpb.OutputKind_OUTPUT_KIND_BYTES, Requires: []string{universalFunction},
				Calls: &workpb.CallTraits{MayStop: true, Positions: 1, Timed: true}, Invocations: &workpb.InvocationTraits{},
			}},
		},
	}
}

// runJobToEnd runs a job until its client has read the result, which the checker compares with its model.
func (c *churnWorld) runJobToEnd(t *testing.T, d *jobDef) {
	d.submissionKey = "one"
	d.outputRecordPercent = 100
	d.submitAt = 10 * time.Second
	d.computeCumulativeCounts()
	c.clients = []*client{{w: c.world, def: d}}
	c.startAll()
	c.faultsEnabled = false
	c.scheduleAfter(c.machineLossInterval/2, c.loseMachinesPeriodically)
	over := c.runUntil(24*time.Hour, func() bool {
		// The checker needs the inputs of attempts only for forwarded outputs. Those of a large join would take
		// gigabytes.
		clear(c.checker.inputChunksByAttempt)
		return c.isQuiescent()
	})

	if over {
		c.runUntil(c.now+2*time.Minute, func() bool { return false })
		c.checker.checkFinalState()
	}
	if c.checker.violation != nil {
		t.Fatal(c.checker.violation)
	}
	if !over {
		t.Fatalf("the job has not ended after %v: %s", c.now, c.formatWaitingClients())
	}
	if j := c.checker.jobs[1]; !j.hasSucceeded || len(c.clients[0].result) == 0 {
		t.Fatalf("the job has ended without a result after %v: %v", j.elapsed, j.failureNotes)
	}
}

// slotTimeBreakdown divides the time that the workers have spent on a job's attempts.
type slotTimeBreakdown struct {
	useful    time.Duration // on attempts whose output was used
	lost      time.Duration // on attempts that ended with their machine
	discarded time.Duration // on all other attempts, such as the slower of two for the same batch
}

// measureSlotTimes measures the attempts at the workers. It uses none of the ledger's accounts.
func (c *churnWorld) measureSlotTimes() (times slotTimeBreakdown) {
	won := map[uint64]bool{}
	for _, stage := range c.checker.jobs[1].stages {
		for _, p := range stage.outputsInRange(0, stage.positionCount) {
			won[p.AttemptID] = true
		}
	}

	// No output names the attempt that has planned the job or made a merge, so the first success of a range counts.
	succeeded := map[model.Range]bool{}
	for _, r := range c.checker.attemptsByJob[1] {
		isUsed := won[(&attempt{leasePayload: leasePayload{Fence: r.fence}}).attemptID()]
		if r.kind != model.KindProcess && model.IsSuccess(r.outcomeClass) {
			isUsed = !succeeded[r.Range]
			succeeded[r.Range] = true
		}
		switch lostAt, isLost := c.lostAtByAttempt[r]; {
		case isLost:
			times.lost += lostAt - r.startedAt
		case isUsed:
			times.useful += r.endedAt - r.startedAt
		default:
			times.discarded += r.endedAt - r.startedAt
		}
	}
	return times
}

// TestChurn_JobsFinishWithLittleWastedWork checks that long jobs finish exactly, and waste little work, while their
// machines keep being lost. docs/performance.md has its results at the full size.
func TestChurn_JobsFinishWithLittleWastedWork(t *testing.T) {
	for _, job := range []struct {
		name   string
		define func(*churnWorld) *jobDef
		work   time.Duration // the job's work for each slot
	}{
		{"join", (*churnWorld).defineJoinJob, time.Hour},
		{"items", (*churnWorld).defineProgramJob, 10 * time.Hour / churnSlotsPerWorker},
	} {
		t.Run(job.name, func(t *testing.T) {
			c := newChurnWorld()
			c.runJobToEnd(t, job.define(c))
			times := c.measureSlotTimes()
			wasted := 1 - times.useful.Hours()/(times.useful+times.lost+times.discarded).Hours()
			t.Logf("%d workers, %d of them lost: the job takes %v, with %d attempts, of which %d are lost",
				c.workerCount, c.lostMachineCount, c.checker.jobs[1].elapsed.Round(time.Minute), len(c.checker.attemptsByJob[1]), len(c.lostAtByAttempt))
			t.Logf("slot hours: %.1f useful, %.1f lost, %.1f discarded; %.2f %% wasted",
				times.useful.Hours(), times.lost.Hours(), times.discarded.Hours(), 100*wasted)
			if want := job.work * time.Duration(c.workerCount*churnSlotsPerWorker); (times.useful - want).Abs() > want/20 {
				t.Errorf("the useful work is %v, want about %v", times.useful, want)
			}
			if c.lostMachineCount < 3 || times.lost == 0 {
				t.Error("want a loss of each kind, and some lost work")
			}
			if wasted >= maxWastedSlotTimeShare {
				t.Errorf("want less than %.0f %% wasted", 100*maxWastedSlotTimeShare)
			}
		})
	}
}
