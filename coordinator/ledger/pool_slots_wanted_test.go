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
const startDelay, idleExit = 2, 5

// loopCase is a test case in which one job runs on one pool. The pool starts and ends with no workers. Times are
// in seconds.
type loopCase struct {
	name         string
	submit, plan string // the arguments of the script commands submit and plan
	stages       []int  // the slot time of each stage
	max, life    int    // the pool's maximum size, and each worker's lifetime; 0 for no limit

	// These fields are the expected peak number of wanted workers, and the time by which it must be reached.
	most, mostBy int
	endsBy       int
}

// loop simulates the pool and its workers, which have one slot each.
type loop struct {
	loopCase
	h                  *harness
	now, started, lost int
	workers            []*loopWorker
}

type loopWorker struct {
	name     string
	attaches int
	lease    *workpb.Lease // nil while the worker is idle
	since    int           // when the worker got its lease, or became idle
}

// do passes a line of a script to the ledger, and gives the resulting grants to the simulated workers.
func (p *loop) do(format string, values ...any) {
	p.step(p.h.event(parse(strings.Fields(fmt.Sprintf(format, values...)))))
}

func (p *loop) step(e ledger.Event) {
	for _, o := range p.h.l.Step(model.Time(p.now)*model.Time(time.Second), 1, e).Orders {
		if g, is := o.(ledger.Grant); is {
			w := p.workers[slices.IndexFunc(p.workers, func(w *loopWorker) bool { return w.name == string(g.Worker) })]
			w.lease, w.since, p.h.leases[w.name] = g.Lease, p.now, g.Lease
		}
	}
}

// takes returns how many seconds a lease takes.
func (p *loop) takes(x *workpb.Lease) int {
	r := x.Range
	if r.Stage == 0 {
		return 0
	}
	return p.stages[r.Stage-1] * int(r.To-r.From) / int(p.h.l.State().Job(1).Stages[r.Stage].PositionCount)
}

// work simulates one second of a worker.
func (p *loop) work(w *loopWorker) {
	switch age := p.now - w.since; {
	case p.now < w.attaches:
	case p.now == w.attaches:
		p.do("attach %s labels=pool:p processors=command:* mib=1024 left=%ds", w.name, p.life)
		p.do("credit %s 1", w.name)
	case w.lease != nil && age >= p.takes(w.lease):
		result := "done %s %[1]s took=%ds output=/out bytes=8000000"
		if w.lease.Kind == model.KindPlan {
			result = "plan %s %[1]s took=%ds requires=command:x " + p.plan
		}
		w.lease, w.since = nil, p.now
		p.do(result, w.name, age)
		p.do("credit %s 1", w.name)
	case p.now == w.attaches+p.life, w.lease == nil && age >= idleExit:
		p.do("drain %s", w.name)
		if w.lease != nil {
			p.lost++
			p.do("return %s %[1]s took=%ds", w.name, age)
		}
		p.do("silent %s", w.name)
		p.do("closed %s", w.name)
		p.workers = slices.DeleteFunc(p.workers, func(o *loopWorker) bool { return o == w })
	default:
		p.do("beat %s", w.name)
	}
}

// run simulates until no worker is left, and returns the number of wanted workers in each second.
func (p *loop) run(t *testing.T) (history []int) {
	p.h = newHarness(t)
	p.do("submit %s", p.submit)
	for ; p.now == 0 || len(p.workers) > 0; p.now++ {
		if p.now > 1000 {
			t.Fatalf("the pool has started %d workers, and never gets back to none", p.started)
		}
		for _, w := range slices.Clone(p.workers) {
			p.work(w)
		}
		p.step(ledger.PoolReported{Pool: &pb.Pool{Name: "p", Max: uint32(cmp.Or(p.max, 1000))}})
		wanted := int(p.h.l.PoolAnswer("p").Wanted)
		for history = append(history, wanted); len(p.workers) < wanted; p.started++ {
			p.workers = append(p.workers, &loopWorker{name: fmt.Sprint("w", p.started), attaches: p.now + startDelay, since: p.now + startDelay})
		}
	}
	return history
}

func wholeFiles(n int) string {
	return "stages=late files=1 fragments=3w" + strings.Repeat(",3w", n-1)
}

func TestWorkersWantedInAClosedLoop(t *testing.T) {
	for _, c := range []loopCase{
		{name: "12 files of 40 s", submit: "by=60s", plan: wholeFiles(12), stages: []int{480}, most: 12, mostBy: 10, endsBy: 60},
		{name: "3 files of 30 s", submit: "by=45s", plan: wholeFiles(3), stages: []int{90}, most: 3, mostBy: 10, endsBy: 45},
		{name: "10 reducers", submit: "by=100s", plan: "fragments=3w stages=late,batches:10*10<r1", stages: []int{10, 200}, most: 10, mostBy: 20, endsBy: 100},
		{name: "reducers by size", submit: "by=100s", plan: "fragments=3w stages=late,late*1024<r1", stages: []int{10, 200}, max: 4, most: 4, mostBy: 20, endsBy: 100},
		{name: "a brake", submit: "by=150s", plan: wholeFiles(240), stages: []int{1200}, most: 10, mostBy: 10, endsBy: 150},
		{name: "no brake", plan: wholeFiles(300), stages: []int{300}, max: 20, most: 20, mostBy: 5, endsBy: 25},
		{name: "little work", plan: wholeFiles(4), stages: []int{4}, most: 1, endsBy: 10},
		{name: "concurrency", submit: "limit=3", plan: wholeFiles(12), stages: []int{120}, most: 3, mostBy: 10, endsBy: 55},
		{name: "a stream", submit: "stream", plan: "fragments=5r stages=records:1>", stages: []int{100}, most: 1, endsBy: 110},
		{name: "short allocations", plan: wholeFiles(12), stages: []int{240}, max: 2, life: 55, most: 2, mostBy: 10, endsBy: 160},
	} {
		t.Run(c.name, func(t *testing.T) {
			p := &loop{loopCase: c}
			history := p.run(t)
			if most := slices.Max(history); most != c.most || slices.Index(history, most) > c.mostBy {
				t.Errorf("wanted in each second: %v; want %d by second %d, and never more", history, c.most, c.mostBy)
			}
			job := p.h.l.State().Job(1)
			if took := job.EndedAt.Sub(0); job.Phase != state.PhaseDone || took.Seconds() > float64(c.endsBy) || p.lost > 0 {
				t.Errorf("after %v, with %d lost attempts: %s; want it done within %d s", took, p.lost, p.h.describe(1), c.endsBy)
			}
			t.Logf("done after %v; wanted: %v", job.EndedAt.Sub(0), slices.Compact(history))
		})
	}
}

func TestAJobThatCannotRunStopsWantingWorkers(t *testing.T) {
	for _, c := range []struct {
		loopCase
		started int
	}{
		{loopCase{name: "lack the label `gpu=yes`", submit: "labels=gpu:yes"}, 0},
		{loopCase{name: "have no Python environment named `ml`", submit: "requires=python:ml"}, 1},
		{loopCase{name: "lack the 1 GPU", plan: wholeFiles(9) + " gpus=1000"}, 1},
		{loopCase{name: "lack the 2GiB", plan: wholeFiles(9) + " mib=2048"}, 1},
		{loopCase{name: "even new ones", plan: wholeFiles(9), stages: []int{900}, max: 1, life: 60}, 1},
	} {
		p := &loop{loopCase: c.loopCase}
		p.run(t)
		if reasons := fmt.Sprint(p.h.l.WhyUnschedulable(1)); p.started != c.started || !strings.Contains(reasons, c.name) {
			t.Errorf("%d workers were started, and the reasons are %s; want %d and %q", p.started, reasons, c.started, c.name)
		}
	}
}
