package ledger_test

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// The simulated pool's start delay and idle timeout, in seconds.
const workerStartDelaySeconds, workerIdleExitSeconds = 2, 5

// poolSimCase is a test case in which one job runs on one pool. The pool starts and ends with no workers. Times are
// in seconds.
type poolSimCase struct {
	name                              string
	submitArgs, planArgs              string // the arguments of the script commands submit and plan
	stageSlotSeconds                  []int  // the slot time of each stage
	maxWorkers, workerLifetimeSeconds int    // the pool's maximum size, and each worker's lifetime; 0 for no limit

	// These fields are the expected peak number of wanted workers, and the time by which it must be reached.
	wantPeakWorkers, wantPeakBySecond int
	wantDoneBySecond                  int
}

// poolSim simulates the pool and its workers, which have one slot each.
type poolSim struct {
	poolSimCase
	h                                 *harness
	now, startedWorkers, lostAttempts int
	workers                           []*poolSimWorker
}

type poolSimWorker struct {
	name           string
	attachesAt     int
	lease          *workpb.Lease // nil while the worker is idle
	stateChangedAt int           // when the worker got its lease, or became idle
}

// runCommand passes a line of a script to the ledger, and gives the resulting grants to the simulated workers.
func (p *poolSim) runCommand(format string, values ...any) {
	p.step(p.h.buildEvent(parseCommand(strings.Fields(fmt.Sprintf(format, values...)))))
}

func (p *poolSim) step(e ledger.Event) {
	for _, o := range p.h.ledger.Step(model.Time(p.now)*model.Time(time.Second), 1, e).Orders {
		if g, is := o.(ledger.Grant); is {
			w := p.workers[slices.IndexFunc(p.workers, func(w *poolSimWorker) bool { return w.name == string(g.Worker) })]
			w.lease, w.stateChangedAt, p.h.leases[w.name] = g.Lease, p.now, g.Lease
		}
	}
}

// leaseSeconds returns how many seconds a lease takes.
func (p *poolSim) leaseSeconds(x *workpb.Lease) int {
	r := x.Range
	if r.Stage == 0 {
		return 0
	}
	return p.stageSlotSeconds[r.Stage-1] * int(r.To-r.From) / int(p.h.ledger.State().Job(1).Stages[r.Stage].PositionCount)
}

// simulateWorkerSecond simulates one second of a worker.
func (p *poolSim) simulateWorkerSecond(w *poolSimWorker) {
	switch age := p.now - w.stateChangedAt; {
	case p.now < w.attachesAt:
	case p.now == w.attachesAt:
		p.runCommand("attach %s labels=pool:p processors=command:* mib=1024 left=%ds", w.name, p.workerLifetimeSeconds)
		p.runCommand("credit %s 1", w.name)
	case w.lease != nil && age >= p.leaseSeconds(w.lease):
		result := "done %s %[1]s took=%ds output=/out bytes=8000000"
		if w.lease.Kind == model.KindPlan {
			result = "plan %s %[1]s took=%ds requires=command:x " + p.planArgs
		}
		w.lease, w.stateChangedAt = nil, p.now
		p.runCommand(result, w.name, age)
		p.runCommand("credit %s 1", w.name)
	case p.now == w.attachesAt+p.workerLifetimeSeconds, w.lease == nil && age >= workerIdleExitSeconds:
		p.runCommand("drain %s", w.name)
		if w.lease != nil {
			p.lostAttempts++
			p.runCommand("return %s %[1]s took=%ds", w.name, age)
		}
		p.runCommand("silent %s", w.name)
		p.runCommand("closed %s", w.name)
		p.workers = slices.DeleteFunc(p.workers, func(o *poolSimWorker) bool { return o == w })
	default:
		p.runCommand("beat %s", w.name)
	}
}

// run simulates until no worker is left, and returns the number of wanted workers in each second.
func (p *poolSim) run(t *testing.T) (history []int) {
	p.h = newHarness(t)
	p.runCommand("submit %s", p.submitArgs)
	for ; p.now == 0 || len(p.workers) > 0; p.now++ {
		if p.now > 1000 {
			t.Fatalf("the pool has started %d workers, and never gets back to none", p.startedWorkers)
		}
		for _, w := range slices.Clone(p.workers) {
			p.simulateWorkerSecond(w)
		}
		p.step(ledger.PoolReported{Pool: &pb.Pool{Name: "p", Max: uint32(cmp.Or(p.maxWorkers, 1000))}})
		wanted := int(p.h.ledger.PoolResponse("p").Wanted)
		for history = append(history, wanted); len(p.workers) < wanted; p.startedWorkers++ {
			p.workers = append(p.workers, &poolSimWorker{name: fmt.Sprint("w", p.startedWorkers), attachesAt: p.now + workerStartDelaySeconds, stateChangedAt: p.now + workerStartDelaySeconds})
		}
	}
	return history
}

func wholeFilesPlan(n int) string {
	return "stages=late files=1 fragments=3w" + strings.Repeat(",3w", n-1)
}

func TestPoolScaling_WorkerCountConvergesToDemand(t *testing.T) {
	for _, c := range []poolSimCase{
		{name: "12 files of 40 s", submitArgs: "by=60s", planArgs: wholeFilesPlan(12), stageSlotSeconds: []int{480}, wantPeakWorkers: 12, wantPeakBySecond: 10, wantDoneBySecond: 60},
		{name: "3 files of 30 s", submitArgs: "by=45s", planArgs: wholeFilesPlan(3), stageSlotSeconds: []int{90}, wantPeakWorkers: 3, wantPeakBySecond: 10, wantDoneBySecond: 45},
		{name: "10 reducers", submitArgs: "by=100s", planArgs: "fragments=3w stages=late,batches:10*10<r1", stageSlotSeconds: []int{10, 200}, wantPeakWorkers: 10, wantPeakBySecond: 20, wantDoneBySecond: 100},
		{name: "reducers by size", submitArgs: "by=100s", planArgs: "fragments=3w stages=late,late*1024<r1", stageSlotSeconds: []int{10, 200}, maxWorkers: 4, wantPeakWorkers: 4, wantPeakBySecond: 20, wantDoneBySecond: 100},
		{name: "a brake", submitArgs: "by=150s", planArgs: wholeFilesPlan(240), stageSlotSeconds: []int{1200}, wantPeakWorkers: 10, wantPeakBySecond: 10, wantDoneBySecond: 150},
		{name: "no brake", planArgs: wholeFilesPlan(300), stageSlotSeconds: []int{300}, maxWorkers: 20, wantPeakWorkers: 20, wantPeakBySecond: 5, wantDoneBySecond: 25},
		{name: "little work", planArgs: wholeFilesPlan(4), stageSlotSeconds: []int{4}, wantPeakWorkers: 1, wantDoneBySecond: 10},
		{name: "concurrency", submitArgs: "limit=3", planArgs: wholeFilesPlan(12), stageSlotSeconds: []int{120}, wantPeakWorkers: 3, wantPeakBySecond: 10, wantDoneBySecond: 55},
		{name: "a stream", submitArgs: "stream", planArgs: "fragments=5r stages=records:1>", stageSlotSeconds: []int{100}, wantPeakWorkers: 1, wantDoneBySecond: 110},
		{name: "short allocations", planArgs: wholeFilesPlan(12), stageSlotSeconds: []int{240}, maxWorkers: 2, workerLifetimeSeconds: 55, wantPeakWorkers: 2, wantPeakBySecond: 10, wantDoneBySecond: 160},
	} {
		t.Run(c.name, func(t *testing.T) {
			p := &poolSim{poolSimCase: c}
			history := p.run(t)
			if most := slices.Max(history); most != c.wantPeakWorkers || slices.Index(history, most) > c.wantPeakBySecond {
				t.Errorf("wanted in each second: %v; want %d by second %d, and never more", history, c.wantPeakWorkers, c.wantPeakBySecond)
			}
			job := p.h.ledger.State().Job(1)
			if took := job.EndedAt.Sub(0); job.Phase != state.PhaseDone || took.Seconds() > float64(c.wantDoneBySecond) || p.lostAttempts > 0 {
				t.Errorf("after %v, with %d lost attempts: %s; want it done within %d s", took, p.lostAttempts, p.h.formatJob(1), c.wantDoneBySecond)
			}
			t.Logf("done after %v; wanted: %v", job.EndedAt.Sub(0), slices.Compact(history))
		})
	}
}

func TestPoolScaling_UnschedulableJobStopsRequestingWorkers(t *testing.T) {
	for _, c := range []struct {
		poolSimCase
		started int
	}{
		{poolSimCase{name: "lack the label `gpu=yes`", submitArgs: "labels=gpu:yes"}, 0},
		{poolSimCase{name: "have no Python environment named `ml`", submitArgs: "requires=python:ml"}, 1},
		{poolSimCase{name: "lack the 1 GPU", planArgs: wholeFilesPlan(9) + " gpus=1000"}, 1},
		{poolSimCase{name: "lack the 2GiB", planArgs: wholeFilesPlan(9) + " mib=2048"}, 1},
		{poolSimCase{name: "even new ones", planArgs: wholeFilesPlan(9), stageSlotSeconds: []int{900}, maxWorkers: 1, workerLifetimeSeconds: 60}, 1},
	} {
		p := &poolSim{poolSimCase: c.poolSimCase}
		p.run(t)
		if reasons := fmt.Sprint(p.h.ledger.UnschedulableReasons(1)); p.startedWorkers != c.started || !strings.Contains(reasons, c.name) {
			t.Errorf("%d workers were started, and the reasons are %s; want %d and %q", p.startedWorkers, reasons, c.started, c.name)
		}
	}
}
