package ledger_test

import (
	"fmt"
	"syscall"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

const (
	workerSlots   = 4
	batchesPerJob = 100
	batchTime     = time.Second
)

var gpuLabels = map[string]string{"gpu": "yes"}

// simCluster drives a ledger with simulated workers, which finish their leases in order.
type simCluster struct {
	ledger        *ledger.Ledger
	now           model.Time
	workers       []model.WorkerID
	pendingGrants []ledger.Grant
	endedJobs     int
	batchesPerJob int64 // the number of batches in each job
}

// newSimCluster returns a cluster with the given number of attached workers. The argument withGPU says how many of
// them have the GPU label.
func newSimCluster(size, withGPU int) *simCluster {
	c := &simCluster{ledger: ledger.New(ledger.DefaultConfig(), state.New(), 1, 1, 0), batchesPerJob: batchesPerJob}
	for i := range size {
		hello := workers.Hello{ID: model.WorkerID(fmt.Sprint("w", i)), Session: 1, Slots: workerSlots}
		if i < withGPU {
			hello.Labels = gpuLabels
		}
		c.workers = append(c.workers, hello.ID)
		c.step(ledger.WorkerAttached{Hello: hello})
		c.step(ledger.CreditGranted{Worker: hello.ID, Session: 1, Leases: 2 * workerSlots, MaxPrefetchDuration: batchTime / 100})
	}
	return c
}

func (c *simCluster) step(e ledger.Event) {
	d := c.ledger.Step(c.now, uint64(c.now), e)
	for _, o := range d.Orders {
		if g, ok := o.(ledger.Grant); ok {
			c.pendingGrants = append(c.pendingGrants, g)
		}
	}
	for _, o := range d.DeferredOrders {
		if e, ok := o.(ledger.AnnounceJobEnded); ok && e.Phase == state.PhaseDone {
			c.endedJobs++
		}
	}
}

// submit adds jobs, and spreads them over ten users.
func (c *simCluster) submit(jobs int, labels map[string]string) {
	for i := range jobs {
		c.step(ledger.JobSubmitted{Settings: &facts.JobSettings{User: fmt.Sprint("u", i%10), RequiredLabels: labels}})
	}
}

// finishOldestLease reports the oldest lease. If flaky is set, one batch of each job fails once.
func (c *simCluster) finishOldestLease(flaky bool) {
	g := c.pendingGrants[0]
	c.pendingGrants = c.pendingGrants[1:]
	x := g.Lease
	o := &workpb.Outcome{Fence: x.Fence, Kind: x.Kind, Range: x.Range, Class: model.ClassDone, Elapsed: durationpb.New(batchTime)}
	switch {
	case x.Kind == model.KindPlan:
		o.Plan = &workpb.Plan{
			Fragments: []*workpb.Fragment{{Unit: workpb.Unit_UNIT_RECORDS, Extent: c.batchesPerJob}},
			Stages:    []*workpb.StagePlan{{Cut: &workpb.CutPolicy{Rule: workpb.CutRule_CUT_RULE_RECORDS, Size: 1}}},
		}
	case flaky && x.Attempt == 1 && x.Range.From == int64(x.Range.Job%batchesPerJob):
		o.Class = model.ClassRetryable
	}
	c.step(ledger.OutcomesReported{Worker: g.Worker, Session: 1, Outcomes: []*workpb.Outcome{o}})
	c.step(ledger.CreditGranted{Worker: g.Worker, Session: 1, Leases: 1, MaxPrefetchDuration: batchTime / 100})
}

// cpuTime is the processor time that the process has used, garbage collection included.
func cpuTime(b *testing.B) time.Duration {
	var u syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &u); err != nil {
		b.Fatal(err)
	}
	return time.Duration(u.Utime.Nano() + u.Stime.Nano())
}

// BenchmarkIdleHeartbeat measures the cost of an idle worker's heartbeat while jobs are queued. Only the busy
// workers can run those jobs.
func BenchmarkIdleHeartbeat(b *testing.B) {
	for _, jobs := range []int{1_000, 10_000} {
		b.Run(fmt.Sprintf("jobs=%d", jobs), func(b *testing.B) {
			c := newSimCluster(100, 10)
			c.submit(jobs, gpuLabels)
			start := cpuTime(b)
			for b.Loop() {
				c.step(ledger.HeartbeatReceived{Worker: c.workers[99], Session: 1})
			}
			b.ReportMetric(float64(cpuTime(b)-start)/float64(b.N), "cpu-ns/op")
		})
	}
}

// BenchmarkManyJobs runs ten jobs per worker to their end, heartbeats included. In the mixed
// case, half of the workers lack the jobs' label, and one batch in a hundred fails once.
func BenchmarkManyJobs(b *testing.B) {
	for _, kind := range []string{"plain", "mixed"} {
		for _, size := range []int{100, 1_000} {
			b.Run(fmt.Sprintf("%s/workers=%d", kind, size), func(b *testing.B) {
				start := cpuTime(b)
				for b.Loop() {
					runJobs(b, size, 10*size, kind == "mixed")
				}
				b.ReportMetric(float64(cpuTime(b)-start)/float64(b.N*10*size*batchesPerJob), "cpu-ns/batch")
			})
		}
	}
}

func runJobs(b *testing.B, size, jobs int, mixed bool) {
	busy := size
	if mixed {
		busy /= 2
	}
	c := newSimCluster(size, busy)
	c.submit(jobs, gpuLabels)
	perSecond := busy * workerSlots
	for i := 0; c.endedJobs < jobs; i++ {
		if i > 2*jobs*batchesPerJob {
			b.Fatalf("only %d of %d jobs are done", c.endedJobs, jobs)
		}
		c.now = c.now.Add(batchTime / time.Duration(perSecond))
		if every := perSecond / size; i%every == 0 {
			c.step(ledger.HeartbeatReceived{Worker: c.workers[i/every%size], Session: 1})
		}
		if len(c.pendingGrants) > 0 {
			c.finishOldestLease(mixed)
		}
	}
}

// BenchmarkPoolReport measures the cost of handling a pool's report, both with many jobs and with one job of many
// batches. In the case "ending", no worker has enough time left for another batch.
func BenchmarkPoolReport(b *testing.B) {
	for name, size := range map[string]struct {
		workers, jobs int
		left          time.Duration
	}{"busy": {1_000, 10_000, time.Hour}, "ending": {1_000, 10_000, 10 * time.Second}, "large": {10, 1, time.Hour}} {
		b.Run(name, func(b *testing.B) {
			c := newSimCluster(1, 0)
			c.batchesPerJob = 1_000_000
			c.submit(size.jobs, nil)
			for range 3 * size.jobs {
				c.finishOldestLease(false)
			}
			for i := range size.workers {
				c.step(ledger.WorkerAttached{Hello: workers.Hello{ID: model.WorkerID(fmt.Sprint("p", i)), Session: 1, Slots: workerSlots, TimeUntilShutdown: size.left}})
			}
			c.now = c.now.Add(9 * time.Second)
			start := cpuTime(b)
			for b.Loop() {
				c.step(ledger.PoolReported{Pool: &pb.Pool{Name: "p", Max: uint32(size.workers), Kind: &pb.WorkerKind{Slots: workerSlots}}})
			}
			b.ReportMetric(float64(cpuTime(b)-start)/float64(b.N), "cpu-ns/op")
		})
	}
}
