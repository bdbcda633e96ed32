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
	workerSlots = 4
	jobBatches  = 100
	batchTime   = time.Second
)

var gpu = map[string]string{"gpu": "yes"}

// cluster drives a ledger with simulated workers, which finish their leases in order.
type cluster struct {
	ledger  *ledger.Ledger
	now     model.Time
	workers []model.WorkerID
	granted []ledger.Grant
	ended   int
	batches int64 // the number of batches in each job
}

// newCluster returns a cluster with the given number of attached workers. The argument withGPU says how many of
// them have the GPU label.
func newCluster(size, withGPU int) *cluster {
	c := &cluster{ledger: ledger.New(ledger.DefaultConfig(), state.New(), 1, 1, 0), batches: jobBatches}
	for i := range size {
		hello := workers.Hello{ID: model.WorkerID(fmt.Sprint("w", i)), Session: 1, Slots: workerSlots}
		if i < withGPU {
			hello.Labels = gpu
		}
		c.workers = append(c.workers, hello.ID)
		c.step(ledger.WorkerAttached{Hello: hello})
		c.step(ledger.CreditGranted{Worker: hello.ID, Session: 1, Leases: 2 * workerSlots, Ahead: batchTime / 100})
	}
	return c
}

func (c *cluster) step(e ledger.Event) {
	d := c.ledger.Step(c.now, uint64(c.now), e)
	for _, o := range d.Orders {
		if g, ok := o.(ledger.Grant); ok {
			c.granted = append(c.granted, g)
		}
	}
	for _, o := range d.Deferred {
		if e, ok := o.(ledger.JobEnded); ok && e.Phase == state.PhaseDone {
			c.ended++
		}
	}
}

// submit adds jobs, and spreads them over ten users.
func (c *cluster) submit(jobs int, labels map[string]string) {
	for i := range jobs {
		c.step(ledger.JobSubmitted{Settings: &facts.Settings{User: fmt.Sprint("u", i%10), Labels: labels}})
	}
}

// finish reports the oldest lease. If flaky is set, one batch of each job fails once.
func (c *cluster) finish(flaky bool) {
	g := c.granted[0]
	c.granted = c.granted[1:]
	x := g.Lease
	o := &workpb.Outcome{Fence: x.Fence, Kind: x.Kind, Range: x.Range, Class: model.ClassDone, Elapsed: durationpb.New(batchTime)}
	switch {
	case x.Kind == model.KindPlan:
		o.Plan = &workpb.Plan{
			Fragments: []*workpb.Fragment{{Unit: workpb.Unit_UNIT_RECORDS, Extent: c.batches}},
			Stages:    []*workpb.StagePlan{{Cut: &workpb.Cut{Rule: workpb.CutRule_CUT_RULE_RECORDS, Size: 1}}},
		}
	case flaky && x.Attempt == 1 && x.Range.From == int64(x.Range.Job%jobBatches):
		o.Class = model.ClassRetryable
	}
	c.step(ledger.OutcomesReported{Worker: g.Worker, Session: 1, Outcomes: []*workpb.Outcome{o}})
	c.step(ledger.CreditGranted{Worker: g.Worker, Session: 1, Leases: 1, Ahead: batchTime / 100})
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
			c := newCluster(100, 10)
			c.submit(jobs, gpu)
			start := cpuTime(b)
			for b.Loop() {
				c.step(ledger.Heartbeat{Worker: c.workers[99], Session: 1})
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
				b.ReportMetric(float64(cpuTime(b)-start)/float64(b.N*10*size*jobBatches), "cpu-ns/batch")
			})
		}
	}
}

func runJobs(b *testing.B, size, jobs int, mixed bool) {
	busy := size
	if mixed {
		busy /= 2
	}
	c := newCluster(size, busy)
	c.submit(jobs, gpu)
	perSecond := busy * workerSlots
	for i := 0; c.ended < jobs; i++ {
		if i > 2*jobs*jobBatches {
			b.Fatalf("only %d of %d jobs are done", c.ended, jobs)
		}
		c.now = c.now.Add(batchTime / time.Duration(perSecond))
		if every := perSecond / size; i%every == 0 {
			c.step(ledger.Heartbeat{Worker: c.workers[i/every%size], Session: 1})
		}
		if len(c.granted) > 0 {
			c.finish(mixed)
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
			c := newCluster(1, 0)
			c.batches = 1_000_000
			c.submit(size.jobs, nil)
			for range 3 * size.jobs {
				c.finish(false)
			}
			for i := range size.workers {
				c.step(ledger.WorkerAttached{Hello: workers.Hello{ID: model.WorkerID(fmt.Sprint("p", i)), Session: 1, Slots: workerSlots, AllocationTimeLeft: size.left}})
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
