package agent

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/millrace/millrace/internal/contract/needs"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// poolWatcher records the starts and ends of a pool's processes.
type poolWatcher struct {
	*testing.T
	pool   *processPool
	events []string
}

// fakeProcess is a process that only calls its attempt's function Last. Tests use that function to act while the
// batch runs.
type fakeProcess struct{ ended func() }

func (fakeProcess) Run(_ context.Context, a *processor.Attempt, _ processor.Input, _ processor.Output) error {
	a.Last()
	return nil
}

func (f fakeProcess) Close() error { f.ended(); return nil }

func (w *poolWatcher) step(job uint64, milliGPUs uint32) processor.Step {
	planned := &workpb.Step{Processor: &workpb.Step_Python{Python: &workpb.PythonStep{}}, Needs: &workpb.Needs{MilliGpus: milliGPUs}}
	return w.plannedStep(job, planned)
}

func (w *poolWatcher) plannedStep(job uint64, planned *workpb.Step) processor.Step {
	return w.pool.Step(&workpb.JobContext{Job: job, Stage: &workpb.StagePlan{Steps: []*workpb.Step{planned}}}, planned, func(gpus []string) processor.Step {
		name := fmt.Sprint(job, strings.Join(gpus, ""))
		w.events = append(w.events, "+"+name)
		return fakeProcess{func() { w.events = append(w.events, "-"+name) }}
	})
}

func (w *poolWatcher) run(s processor.Step, gpus needs.Devices, meanwhile func()) {
	if err := s.Run(w.Context(), &processor.Attempt{LeasedGPUs: gpus, Last: meanwhile}, processor.Input{}, nil); err != nil {
		w.Error(err)
	}
}

func (w *poolWatcher) want(events string) {
	w.Helper()
	if got := strings.Join(w.events, " "); got != events {
		w.Errorf("got %q, want %q", got, events)
	}
	w.events = nil
}

func TestProcessesStayWithinTheSlots(t *testing.T) {
	w := &poolWatcher{T: t, pool: newProcessPool(2, nil)}
	one, two, three := w.step(1, 0), w.step(2, 0), w.step(3, 0)
	for _, s := range []processor.Step{one, two, one, two, one, three} {
		w.run(s, 0, func() {})
	}
	w.want("+1 +2 -2 +3")
	w.pool.EndStale(t.Context(), &workpb.JobContext{Job: 3}, time.Now().Add(2*staleAfter))
	w.want("-1")
	_ = three.Close()
	w.want("-3")
}

func TestProcessPool_CountsDeclaredMemory(t *testing.T) {
	w := &poolWatcher{T: t, pool: newProcessPool(4, nil)}
	w.pool.memoryBytes = 1000
	function := func(job uint64, bytes int64) processor.Step {
		return w.plannedStep(job, &workpb.Step{Processor: &workpb.Step_Python{Python: &workpb.PythonStep{}}, Needs: &workpb.Needs{MemoryBytes: bytes}})
	}
	for _, s := range []processor.Step{function(1, 500), function(2, 500), function(3, 0)} {
		w.run(s, 0, func() {})
	}
	w.want("+1 +2 -1 +3")

	program := &workpb.Step{Processor: &workpb.Step_Command{Command: &workpb.CommandStep{}}, Needs: &workpb.Needs{MemoryBytes: 700}}
	w.run(w.plannedStep(4, program), 0, func() {})
	w.want("-2 +4")
}

func TestProcessHoldsItsGPU(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := &poolWatcher{T: t, pool: newProcessPool(8, []string{"a", "b"})}
		half, whole := w.step(1, 500), w.step(2, 1000)
		w.run(half, 0b10, func() {})
		w.run(half, 0b01, func() {
			w.run(half, 0b01, func() {})
			go w.run(whole, 0b01, func() {})
			synctest.Wait()
			w.want("+1b +1a +1a -1a")
		})
		synctest.Wait()
		w.want("-1a +2a")
	})
}
