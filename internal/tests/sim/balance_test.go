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

// scenario is a job of calls with default settings, on two workers with four slots each.
type scenario struct {
	records        int
	each, perBatch time.Duration
	slow           map[int]time.Duration
	bad            map[int]bool
	shared         uint32 // the concurrency of calls that share a process
	limit          *int64
}

// slowFrom makes the records [from, to) slow.
func slowFrom(from, to int, each time.Duration) map[int]time.Duration {
	slow := map[int]time.Duration{}
	for r := from; r < to; r++ {
		slow[r] = each
	}
	return slow
}

// run returns the job's simulated time, and the numbers of its batches and calls.
func (s scenario) run(t *testing.T) (took time.Duration, batches, calls int) {
	w := emptyWorld(1)
	w.params = params{ledger: ledger.DefaultConfig(), recordWidth: 1, latency: time.Millisecond, storeLatency: time.Millisecond, faultsEnd: time.Hour, faultless: true}
	w.populate(1, 2, 0)
	for _, k := range w.workers {
		k.slots, k.speed = 4, 1
	}
	stage := &workpb.StagePlan{
		Output: workpb.OutputKind_OUTPUT_KIND_BYTES, Requires: []string{function}, PrefixLimit: s.limit,
		Calls: &workpb.CallTraits{MayStop: true, Positions: 1, Shared: s.shared > 0},
	}
	d := &jobDef{
		key: "one", settings: &facts.JobSettings{Limits: &pb.Limits{Concurrency: s.shared}}, submitAt: 3 * time.Second,
		records: s.records, passing: 100, perRecord: s.each,
		calls: callsDef{slow: s.slow, bad: s.bad, perBatch: s.perBatch, failed: map[int]bool{}},
		plan:  &workpb.Plan{Fragments: []*workpb.Fragment{{Unit: workpb.Unit_UNIT_BYTES, Extent: int64(s.records)}}, Stages: []*workpb.StagePlan{stage}},
	}
	d.count()
	w.clients = []*client{{w: w, def: d}}
	w.begin()
	w.faulty = false
	over := func() bool { return w.checker.jobs[1] != nil && w.checker.jobs[1].over }
	if !w.run(15*time.Minute, over) || w.checker.fault != nil || w.checker.jobs[1].done != (s.bad == nil) {
		t.Fatalf("the job has not ended as it should after %v (fault: %v)", w.now, w.checker.fault)
	}
	for _, r := range w.checker.runs[1] {
		if r.Stage == 1 {
			batches, calls = batches+1, calls+int(r.To-r.From)
		}
	}
	return w.checker.jobs[1].took, batches, calls
}

func TestCallsAreBalanced(t *testing.T) {
	const ms, s = time.Millisecond, time.Second
	for name, c := range map[string]struct {
		scenario
		within  time.Duration
		batches int
	}{
		"all slots work":                 {scenario{records: 2000, each: 10 * ms}, 2750 * ms, 200},
		"one slow record per slot":       {scenario{records: 8, each: ms, slow: slowFrom(0, 8, 90*s)}, 91 * s, 8},
		"the last records spread":        {scenario{records: 80, each: ms, slow: slowFrom(0, 80, 5*s)}, 51 * s, 80},
		"cheap records":                  {scenario{records: 200_000, each: time.Microsecond}, 100 * ms, 500},
		"one slow record":                {scenario{records: 5000, each: ms, slow: slowFrom(2500, 2501, 90*s)}, 91 * s, 250},
		"slow records after fast ones":   {scenario{records: 5080, each: 10 * time.Microsecond, slow: slowFrom(5000, 5080, 5*s)}, 61 * s, 200},
		"fast records after slow ones":   {scenario{records: 50_000, each: 100 * time.Microsecond, slow: slowFrom(0, 16, 5*s)}, 13 * s, 250},
		"a fixed cost":                   {scenario{records: 50_000, each: 10 * ms, perBatch: 2 * s}, 110 * s, 200},
		"a fixed cost and a slow record": {scenario{records: 50_000, each: 10 * ms, perBatch: 2 * s, slow: slowFrom(8, 9, 30*s)}, 120 * s, 200},
		"calls that share a process":     {scenario{records: 2000, each: 50 * ms, shared: 64}, 1900 * ms, 700},
	} {
		t.Run(name, func(t *testing.T) {
			took, batches, calls := c.run(t)
			t.Logf("%d calls in %d batches take %v", calls, batches, took)
			if took > c.within || batches > c.batches || calls != c.records {
				t.Errorf("want %d calls in at most %d batches within %v", c.records, c.batches, c.within)
			}
		})
	}
}

// A job with a LIMIT can't end while its first record is still running. Meanwhile, the calls for later records
// must stop once there are enough results for the LIMIT, or once one of these calls has failed.
func TestLimitStopsCallsBehindSlowRecord(t *testing.T) {
	// Depending on the order of messages, one more round of batches starts before the failure is known.
	for maxCalls, s := range map[int]scenario{40: {limit: proto.Int64(20)}, 100: {limit: proto.Int64(5000), bad: map[int]bool{3: true}}} {
		s.records, s.each, s.slow = 10_000, 100*time.Millisecond, slowFrom(0, 1, time.Minute)
		if _, _, calls := s.run(t); calls > maxCalls {
			t.Errorf("LIMIT %d with %d bad records: got %d calls, want at most %d", *s.limit, len(s.bad), calls, maxCalls)
		}
	}
}
