package ledger

import (
	"cmp"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// A worker is offered exactly the jobs that it can run, by priority and then by virtual time.
func TestFairShare_OffersWorkerToRunnableJobsInOrder(t *testing.T) {
	r := rand.New(rand.NewPCG(1, 1))
	l := New(DefaultConfig(), state.New(), 1, 1, 0)
	processors := []string{"sql", "python", "command:wc", "function:f"}
	l.Step(0, 0, WorkerAttached{Hello: workers.Hello{ID: "w", Session: 1, Processors: []string{"sql", "command:*"}}})
	var want []*job
	for id := model.JobID(1); id <= 500; id++ {
		processor := processors[r.IntN(len(processors))]
		l.Step(0, 0, JobSubmitted{Settings: &facts.JobSettings{Priority: r.Int32N(2), PlanningProcessors: []string{processor}}})
		l.liveJobs[id].chargeVirtualTime(r.Int64N(100))
		if processor == "sql" || processor == "command:wc" {
			want = append(want, l.liveJobs[id])
		}
	}
	for _, job := range want[:50] {
		l.Step(0, 0, JobCancelled{Job: job.ID})
	}
	want = want[50:]
	slices.SortStableFunc(want, func(a, b *job) int {
		return cmp.Or(cmp.Compare(b.Settings.Priority, a.Settings.Priority), cmp.Compare(a.virtualTime, b.virtualTime))
	})
	skipNone := func(*job, *workers.Worker) refusalScope { return refusedJob }
	if got := slices.Collect(l.queuedJobsForWorker(l.fleet.Get("w"), skipNone)); !slices.Equal(got, want) {
		t.Errorf("the worker is offered %d jobs, want %d, or their order differs", len(got), len(want))
	}

	for id := range model.JobID(500) {
		l.Step(0, 0, JobCancelled{Job: id + 1})
	}
	if left := len(l.workerGroupsByKey) + len(l.fairSharesWithQueuedJobs) + len(l.loadsByWorker[l.fleet.Get("w")].workerGroups); left > 0 {
		t.Errorf("%d groups or shares outlive their jobs", left)
	}
}
