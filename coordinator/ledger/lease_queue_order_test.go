package ledger

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/longtest"
)

const gib = 1 << 30

// backlogJob describes a job with one stage, which has one batch unless the job is a stream.
type backlogJob struct {
	user     string
	priority int32
	cpus     uint32
	memory   int64
	gpus     uint32 // in thousandths
	label    string // the value of the label "zone"
	isStream bool
}

// backlogCluster drives a ledger whose jobs are planned at once by a worker that runs nothing else, so that they queue
// up for the other workers.
type backlogCluster struct {
	*Ledger
	runners       []model.WorkerID
	running       []Grant // the runners' leases, oldest first
	maxStepVisits int     // the most jobs and keys that one step has visited
}

func newBacklogCluster(cfg Config) *backlogCluster {
	c := &backlogCluster{Ledger: New(cfg, state.New(), 1, 1, model.Time(time.Second))}
	c.step(WorkerAttached{Hello: workers.Hello{ID: "planner", Session: 1, Slots: 1, Processors: []string{"plan"}}})
	return c
}

// step passes an event to the ledger, and returns the planning leases that it grants.
func (c *backlogCluster) step(e Event) (planning []Grant) { return c.stepAt(c.now, e) }

func (c *backlogCluster) stepAt(at model.Time, e Event) (planning []Grant) {
	before := c.visitCount
	for _, order := range c.Step(at, 0, e).Orders {
		if g, ok := order.(Grant); ok && g.Lease.Kind == model.KindPlan {
			planning = append(planning, g)
		} else if ok {
			c.running = append(c.running, g)
		}
	}
	c.running = slices.DeleteFunc(c.running, func(g Grant) bool { return c.leasesByFence[model.FenceFromProto(g.Lease.Fence)] == nil })
	c.maxStepVisits = max(c.maxStepVisits, c.visitCount-before)
	return planning
}

// addRunner attaches a worker with three slots of 1 GiB each, and one GPU.
func (c *backlogCluster) addRunner() model.WorkerID {
	id := model.WorkerID(fmt.Sprint("w", len(c.runners)))
	c.runners = append(c.runners, id)
	c.step(WorkerAttached{Hello: workers.Hello{
		ID: id, Session: 1, Slots: 3, MemoryBytes: 3 * gib, GPUs: 1, Labels: map[string]string{"zone": "a"}, Processors: []string{"run"},
	}})
	c.step(CreditGranted{Worker: id, Session: 1, Leases: 6})
	return id
}

// submit submits a job and plans it.
func (c *backlogCluster) submit(j backlogJob) model.JobID {
	c.step(JobSubmitted{Settings: &facts.JobSettings{
		User: j.user, Priority: j.priority, IsStream: j.isStream, PlanningProcessors: []string{"plan"},
	}})
	needs := &workpb.Needs{Cpus: j.cpus, MemoryBytes: j.memory, MilliGpus: j.gpus}
	if j.label != "" {
		needs.Labels = map[string]string{"zone": j.label}
	}
	plan := &workpb.Plan{
		Fragments: []*workpb.Fragment{{Unit: workpb.Unit_UNIT_RECORDS, Extent: 1}},
		Stages: []*workpb.StagePlan{{
			Cut:      &workpb.CutPolicy{Rule: workpb.CutRule_CUT_RULE_RECORDS, Size: 1, Serial: j.isStream},
			Steps:    []*workpb.Step{{Needs: needs}},
			Requires: []string{"run"},
		}},
	}
	if j.isStream {
		plan.Fragments[0].Extent = 1 << 40
	}
	for _, g := range c.step(CreditGranted{Worker: "planner", Session: 1, Leases: 1}) {
		c.reportSuccess(g, plan)
	}
	return c.state.LastJobID
}

func (c *backlogCluster) reportSuccess(g Grant, plan *workpb.Plan) {
	x := g.Lease
	o := &workpb.Outcome{Fence: x.Fence, Kind: x.Kind, Range: x.Range, Class: model.ClassDone, Elapsed: durationpb.New(time.Second), Plan: plan}
	c.step(OutcomesReported{Worker: g.Worker, Session: 1, Outcomes: []*workpb.Outcome{o}})
}

// finishOldestLease reports the success of the oldest lease, if there is one.
func (c *backlogCluster) finishOldestLease() {
	if len(c.running) > 0 {
		g := c.running[0]
		c.reportSuccess(g, nil)
		c.step(CreditGranted{Worker: g.Worker, Session: 1, Leases: 1})
	}
}

// passSecond advances the time, with a heartbeat from each worker.
func (c *backlogCluster) passSecond() {
	c.stepAt(c.now.Add(time.Second), HeartbeatReceived{Worker: "planner", Session: 1})
	for _, id := range c.runners {
		c.step(HeartbeatReceived{Worker: id, Session: 1})
	}
}

func (c *backlogCluster) isRunning(id model.JobID) bool { return c.liveJobs[id].leaseCount > 0 }

// backlogMixes return the i-th job of a backlog.
var backlogMixes = map[string]func(i int) backlogJob{
	"plain":               func(int) backlogJob { return backlogJob{} },
	"cpus":                func(int) backlogJob { return backlogJob{cpus: 2} },
	"memory":              func(int) backlogJob { return backlogJob{memory: 2 * gib} },
	"all of the memory":   func(int) backlogJob { return backlogJob{memory: 3 * gib} },
	"gpus":                func(int) backlogJob { return backlogJob{gpus: 1000} },
	"labels":              func(i int) backlogJob { return backlogJob{cpus: 2, label: []string{"a", "b", ""}[i%3]} },
	"priorities":          func(i int) backlogJob { return backlogJob{cpus: 2, priority: int32(i % 3 * 100)} },
	"every priority":      func(i int) backlogJob { return backlogJob{cpus: 2, priority: int32(i%2001 - 1000)} },
	"users":               func(i int) backlogJob { return backlogJob{cpus: 2, user: fmt.Sprint("u", i%5)} },
	"many users":          func(i int) backlogJob { return backlogJob{cpus: 2, user: fmt.Sprint("u", i%100)} },
	"many memory sizes":   func(i int) backlogJob { return backlogJob{memory: gib + 1 + int64(i%100)} },
	"no worker has label": func(i int) backlogJob { return backlogJob{label: fmt.Sprint("absent", i%50)} },
	"no worker has room":  func(i int) backlogJob { return backlogJob{memory: 4 * gib, gpus: uint32(i % 2 * 2000)} },
	"over the quota":      func(int) backlogJob { return backlogJob{memory: 2 * gib, user: "limited"} },
	"everything": func(i int) backlogJob {
		j := []backlogJob{{cpus: 2}, {memory: 2 * gib}, {gpus: 500}, {cpus: 3, label: "a"}, {label: "b"}}[i%5]
		j.user = fmt.Sprint("u", i%2)
		j.priority = int32(i / 2 % 2)
		return j
	},
}

// backlogNeighbours are the jobs that already run when a backlog arrives.
var backlogNeighbours = map[string][]backlogJob{
	"alone":               nil,
	"beside a stream":     {{isStream: true}},
	"beside long batches": {{user: "other", priority: -1000}, {user: "other", priority: -1000}, {user: "other"}},
}

// newBacklog returns a cluster with one runner, on which the neighbours run, and with the given number of further jobs.
func newBacklog(neighbours []backlogJob, mix func(int) backlogJob, size int) *backlogCluster {
	cfg := DefaultConfig()
	cfg.SlotQuotasByUser = map[string]int{"limited": 1}
	cfg.MaxLiveJobs = 100_000
	cfg.PreemptAfter = 5 * time.Second
	c := newBacklogCluster(cfg)
	c.addRunner()
	for _, j := range neighbours {
		c.submit(j)
	}
	for i := range size {
		c.submit(mix(i))
	}
	return c
}

func TestStep_VisitsDoNotGrowWithQueue(t *testing.T) {
	for mixName, mix := range backlogMixes {
		longSize := longtest.Size(1_000, 10_000)
		if mixName == "cpus" || mixName == "everything" {
			longSize = 10_000
		}
		for name, neighbours := range backlogNeighbours {
			t.Run(mixName+"/"+name, func(t *testing.T) {
				t.Parallel()
				maxVisits := func(size int) int {
					c := newBacklog(neighbours, mix, size)
					c.maxStepVisits = 0
					for range 12 { // long enough for preemptions
						c.passSecond()
					}
					for i := range 30 {
						c.finishOldestLease()
						c.submit(mix(i))
						c.passSecond()
					}
					c.addRunner()
					c.step(JobCancelled{Job: c.state.LastJobID})
					return c.maxStepVisits
				}
				checkSimilarVisits(t, maxVisits(100), maxVisits(longSize))
			})
		}
	}
}

// checkSimilarVisits compares the most visits of a step at 100 queued jobs with those at a long queue.
func checkSimilarVisits(t *testing.T, short, long int) {
	t.Helper()
	t.Logf("a step visits %d jobs if 100 are queued, and %d if the queue is long", short, long)
	if short == 0 || long > 2*short {
		t.Error("want about the same number")
	}
}

func TestStep_VisitsDoNotGrowWithQueueAtUselessWorker(t *testing.T) {
	for name, events := range map[string][]Event{
		"full disk": {
			WorkerAttached{Hello: workers.Hello{ID: "x", Session: 1, Slots: 3, Processors: []string{"run"}}},
			HeartbeatReceived{Worker: "x", Session: 1, DiskFull: true},
		},
		"no time left": {
			WorkerAttached{Hello: workers.Hello{ID: "x", Session: 1, Slots: 3, Processors: []string{"run"}, TimeUntilShutdown: time.Second}},
		},
	} {
		t.Run(name, func(t *testing.T) {
			visits := func(size int) int {
				c := newBacklog(nil, backlogMixes["plain"], size)
				for _, e := range events {
					c.step(e)
				}
				c.maxStepVisits = 0
				c.stepAt(c.now.Add(time.Second/2), CreditGranted{Worker: "x", Session: 1, Leases: 3})
				if n := c.fleet.Get("x").LeaseCount; n > 0 {
					t.Errorf("the worker has %d leases, want none", n)
				}
				return c.maxStepVisits
			}
			checkSimilarVisits(t, visits(100), visits(10_000))
		})
	}
}

func TestPoolReport_CountsBacklogWithoutVisitingIt(t *testing.T) {
	visits := func(size int) int {
		c := newBacklog(nil, backlogMixes["cpus"], size)
		c.maxStepVisits = 0
		c.step(PoolReported{Pool: &pb.Pool{Name: "p", Max: 100_000, Kind: &pb.WorkerKind{Slots: 4}}})
		// One job is running, and a new worker has room for two of the others.
		if got := int(c.PoolResponse("p").Wanted); got != size/2 {
			t.Errorf("%d jobs want %d workers, want %d", size, got, size/2)
		}
		return c.maxStepVisits
	}
	checkSimilarVisits(t, visits(100), visits(10_000))
}

func TestRunnableChecks_SpreadAfterFailover(t *testing.T) {
	visits := func(size int) int {
		old := newBacklog(nil, backlogMixes["no worker has label"], size)
		c := &backlogCluster{Ledger: New(old.cfg, old.state, 1, 2, old.now)}
		end := c.now.Add(c.cfg.UnschedulableTimeout/runnableChecksPerTimeout + time.Second)
		for c.timers.nextFireTime() < end {
			c.stepAt(c.timers.nextFireTime(), Ticked{})
		}
		if c.visitCount != size {
			t.Errorf("%d of %d jobs were checked", c.visitCount, size)
		}
		return c.maxStepVisits
	}
	checkSimilarVisits(t, visits(100), visits(10_000))
}

// A refusal must not hide a job that fits from the worker.
func TestBacklog_DoesNotHideJobWithOtherNeeds(t *testing.T) {
	for _, mix := range []string{"gpus", "over the quota", "no worker has label", "no worker has room"} {
		c := newBacklog(nil, backlogMixes[mix], 200)
		if id := c.submit(backlogJob{priority: -1}); !c.isRunning(id) {
			t.Errorf("%s: a plain job waits although a slot is free", mix)
		}
	}

	c := newBacklog(nil, backlogMixes["over the quota"], 200)
	if id := c.submit(backlogJob{memory: 2 * gib, priority: -1}); !c.isRunning(id) {
		t.Error("a job waits behind those of another user, who is over the quota")
	}
}

func TestBacklog_RunsInOrderOfSubmission(t *testing.T) {
	for _, mix := range []string{"cpus", "memory", "gpus", "many memory sizes"} {
		const size = 200
		c := newBacklog(nil, backlogMixes[mix], size)
		for id := range uint64(size) {
			if len(c.running) != 1 || c.running[0].Lease.Range.Job != id+1 {
				t.Fatalf("%s: the leases are %v, want only one of job %d", mix, c.running, id+1)
			}
			c.finishOldestLease()
		}
	}
}

// A stream produces nothing without a driver, so it must not wait for the jobs that were submitted while it was running.
func TestBacklog_StreamGetsItsDriverBack(t *testing.T) {
	interruptions := map[string]func(*backlogCluster){
		"none": func(*backlogCluster) {},
		"an urgent job takes the slot": func(c *backlogCluster) {
			c.submit(backlogJob{priority: 1})
		},
		"the worker dies": func(c *backlogCluster) {
			c.step(SessionLost{Worker: "w0", Session: 1})
			c.addRunner()
			for slices.ContainsFunc(c.running, func(g Grant) bool { return g.Worker == "w0" }) {
				c.passSecond()
			}
		},
	}
	for _, mix := range []string{"plain", "cpus", "memory", "users"} {
		for name, interrupt := range interruptions {
			t.Run(mix+"/"+name, func(t *testing.T) {
				c := newBacklog(backlogNeighbours["beside a stream"], backlogMixes[mix], 200)
				run := func(leases int) (checkpoints model.Position) {
					before := c.state.Job(1).Stages[1].DonePrefixEnd
					for range leases {
						c.passSecond()
						c.finishOldestLease()
					}
					return c.state.Job(1).Stages[1].DonePrefixEnd - before
				}
				run(11)
				for len(c.running) > 0 && c.running[0].Lease.Range.Job != 1 { // the next event is a checkpoint
					run(1)
				}

				interrupt(c)
				if got := run(30); got < 5 {
					t.Errorf("the stream made %d checkpoints while 30 leases ended, want at least 5", got)
				}
			})
		}
	}
}

// BenchmarkBacklog measures the ledger's time for a job, from its submission to its end, beside a constant backlog.
func BenchmarkBacklog(b *testing.B) {
	for _, mix := range []string{"plain", "cpus", "every priority", "many users", "many memory sizes", "everything"} {
		for _, size := range []int{100, 10_000} {
			b.Run(fmt.Sprintf("%s/jobs=%d", mix, size), func(b *testing.B) {
				c := newBacklog(nil, backlogMixes[mix], size)
				for i := size; b.Loop(); i++ {
					c.submit(backlogMixes[mix](i))
					c.finishOldestLease()
					c.stepAt(c.now.Add(time.Millisecond), HeartbeatReceived{Worker: "planner", Session: 1})
					c.step(HeartbeatReceived{Worker: "w0", Session: 1})
				}
			})
		}
	}
}
