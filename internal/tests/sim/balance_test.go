package sim

import (
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// callScenario is a job of calls with default settings, on two workers with four slots each.
type callScenario struct {
	recordCount         int
	perRecord, perBatch time.Duration
	slowRecords         map[int]time.Duration
	badRecords          map[int]bool
	sharedConcurrency   uint32 // the concurrency of calls that share a process
	rowLimit            *int64
}

// slowRecordsInRange makes the records [from, to) slow.
func slowRecordsInRange(from, to int, each time.Duration) map[int]time.Duration {
	slow := map[int]time.Duration{}
	for r := from; r < to; r++ {
		slow[r] = each
	}
	return slow
}

// run returns the job's simulated time, and the numbers of its batches and calls.
func (s callScenario) run(t *testing.T) (took time.Duration, batches, calls int) {
	w := newEmptyWorld(1)
	w.params = worldParams{ledger: ledger.DefaultConfig(), positionsPerRecord: 1, maxNetworkLatency: time.Millisecond, maxStoreLatency: time.Millisecond, faultsEndAt: time.Hour, hasOnlyDataFaults: true}
	w.populate(1, 2, 0)
	for _, k := range w.workers {
		k.slots, k.speedFactor = 4, 1
	}

	stage := &workpb.StagePlan{
		Output: workpb.OutputKind_OUTPUT_KIND_BYTES, Requires: []string{universalFunction}, PrefixLimit: s.rowLimit,
		Calls: &workpb.CallTraits{MayStop: true, Positions: 1, Shared: s.sharedConcurrency > 0},
	}
	d := &jobDef{
		submissionKey: "one", settings: &facts.JobSettings{Limits: &pb.Limits{Concurrency: s.sharedConcurrency}}, submitAt: 3 * time.Second,
		recordCount: s.recordCount, outputRecordPercent: 100, timePerRecord: s.perRecord,
		calls: callsDef{slowRecords: s.slowRecords, badRecords: s.badRecords, fixedCostPerBatch: s.perBatch, failedRecords: map[int]bool{}},
		plan:  &workpb.Plan{Fragments: []*workpb.Fragment{{Unit: workpb.Unit_UNIT_BYTES, Extent: int64(s.recordCount)}}, Stages: []*workpb.StagePlan{stage}},
	}

	d.computeCumulativeCounts()
	w.clients = []*client{{w: w, def: d}}
	w.startAll()
	w.faultsEnabled = false
	over := func() bool { return w.checker.jobs[1] != nil && w.checker.jobs[1].hasEnded }
	if !w.runUntil(15*time.Minute, over) || w.checker.violation != nil || w.checker.jobs[1].hasSucceeded != (s.badRecords == nil) {
		t.Fatalf("the job has not ended as it should after %v (fault: %v)", w.now, w.checker.violation)
	}

	for _, r := range w.checker.attemptsByJob[1] {
		if r.Stage == 1 {
			batches, calls = batches+1, calls+int(r.To-r.From)
		}
	}
	return w.checker.jobs[1].elapsed, batches, calls
}

func TestCalls_AreBalancedAcrossSlots(t *testing.T) {
	const ms, s = time.Millisecond, time.Second
	for name, c := range map[string]struct {
		callScenario
		within  time.Duration
		batches int
	}{
		"all slots work":                 {callScenario{recordCount: 2000, perRecord: 10 * ms}, 2750 * ms, 200},
		"one slow record per slot":       {callScenario{recordCount: 8, perRecord: ms, slowRecords: slowRecordsInRange(0, 8, 90*s)}, 91 * s, 8},
		"the last records spread":        {callScenario{recordCount: 80, perRecord: ms, slowRecords: slowRecordsInRange(0, 80, 5*s)}, 51 * s, 80},
		"cheap records":                  {callScenario{recordCount: 200_000, perRecord: time.Microsecond}, 100 * ms, 500},
		"one slow record":                {callScenario{recordCount: 5000, perRecord: ms, slowRecords: slowRecordsInRange(2500, 2501, 90*s)}, 91 * s, 250},
		"slow records after fast ones":   {callScenario{recordCount: 5080, perRecord: 10 * time.Microsecond, slowRecords: slowRecordsInRange(5000, 5080, 5*s)}, 61 * s, 200},
		"fast records after slow ones":   {callScenario{recordCount: 50_000, perRecord: 100 * time.Microsecond, slowRecords: slowRecordsInRange(0, 16, 5*s)}, 13 * s, 250},
		"a fixed cost":                   {callScenario{recordCount: 50_000, perRecord: 10 * ms, perBatch: 2 * s}, 110 * s, 200},
		"a fixed cost and a slow record": {callScenario{recordCount: 50_000, perRecord: 10 * ms, perBatch: 2 * s, slowRecords: slowRecordsInRange(8, 9, 30*s)}, 120 * s, 200},
		"calls that share a process":     {callScenario{recordCount: 2000, perRecord: 50 * ms, sharedConcurrency: 64}, 1900 * ms, 700},
	} {
		t.Run(name, func(t *testing.T) {
			took, batches, calls := c.run(t)
			t.Logf("%d calls in %d batches take %v", calls, batches, took)
			if took > c.within || batches > c.batches || calls != c.recordCount {
				t.Errorf("want %d calls in at most %d batches within %v", c.recordCount, c.batches, c.within)
			}
		})
	}
}

// A job with a LIMIT can't end while its first record is still running. Meanwhile, the calls for later records
// must stop once there are enough results for the LIMIT, or once one of these calls has failed.
func TestCalls_LimitStopsCallsBehindSlowRecord(t *testing.T) {
	// Depending on the order of messages, one more round of batches starts before the failure is known.
	for maxCalls, s := range map[int]callScenario{40: {rowLimit: proto.Int64(20)}, 100: {rowLimit: proto.Int64(5000), badRecords: map[int]bool{3: true}}} {
		s.recordCount, s.perRecord, s.slowRecords = 10_000, 100*time.Millisecond, slowRecordsInRange(0, 1, time.Minute)
		if _, _, calls := s.run(t); calls > maxCalls {
			t.Errorf("LIMIT %d with %d bad records: got %d calls, want at most %d", *s.rowLimit, len(s.badRecords), calls, maxCalls)
		}
	}
}
