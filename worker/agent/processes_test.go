package agent

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/millrace/millrace/internal/contract/resources"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// poolFixture records the starts and ends of a pool's processes.
type poolFixture struct {
	*testing.T
	pool   *processPool
	events []string
}

// fakeProcess is a process that only calls its attempt's function Last. Tests use that function to act while the
// batch runs.
type fakeProcess struct{ onClose func() }

func (fakeProcess) Run(_ context.Context, a *processor.Attempt, _ processor.Input, _ processor.Output) error {
	a.MarkLastBatch()
	return nil
}

func (f fakeProcess) Close() error { f.onClose(); return nil }

func (w *poolFixture) newPythonStep(job uint64, milliGPUs uint32) processor.Step {
	planned := &workpb.Step{Processor: &workpb.Step_Python{Python: &workpb.PythonStep{}}, Needs: &workpb.Needs{MilliGpus: milliGPUs}}
	return w.newPlannedStep(job, planned)
}

func (w *poolFixture) newPlannedStep(job uint64, planned *workpb.Step) processor.Step {
	return w.pool.NewPooledStep(&workpb.JobContext{Job: job, Stage: &workpb.StagePlan{Steps: []*workpb.Step{planned}}}, planned, func(gpus []string) processor.Step {
		name := fmt.Sprint(job, strings.Join(gpus, ""))
		w.events = append(w.events, "+"+name)
		return fakeProcess{func() { w.events = append(w.events, "-"+name) }}
	})
}

func (w *poolFixture) runBatch(s processor.Step, gpus resources.GPUSet, meanwhile func()) {
	if err := s.Run(w.Context(), &processor.Attempt{LeasedGPUs: gpus, MarkLastBatch: meanwhile}, processor.Input{}, nil); err != nil {
		w.Error(err)
	}
}

func (w *poolFixture) expectEvents(events string) {
	w.Helper()
	if got := strings.Join(w.events, " "); got != events {
		w.Errorf("got %q, want %q", got, events)
	}
	w.events = nil
}

func TestProcessPool_StaysWithinSlots(t *testing.T) {
	w := &poolFixture{T: t, pool: newProcessPool(2, nil)}
	one, two, three := w.newPythonStep(1, 0), w.newPythonStep(2, 0), w.newPythonStep(3, 0)
	for _, s := range []processor.Step{one, two, one, two, one, three} {
		w.runBatch(s, 0, func() {})
	}
	w.expectEvents("+1 +2 -2 +3")
	w.pool.EndOtherJobsIdleProcesses(t.Context(), &workpb.JobContext{Job: 3}, time.Now().Add(2*staleProcessIdleTime))
	w.expectEvents("-1")
	_ = three.Close()
	w.expectEvents("-3")
}

func TestProcessPool_CountsDeclaredMemory(t *testing.T) {
	w := &poolFixture{T: t, pool: newProcessPool(4, nil)}
	w.pool.memoryBytes = 1000
	function := func(job uint64, bytes int64) processor.Step {
		return w.newPlannedStep(job, &workpb.Step{Processor: &workpb.Step_Python{Python: &workpb.PythonStep{}}, Needs: &workpb.Needs{MemoryBytes: bytes}})
	}
	for _, s := range []processor.Step{function(1, 500), function(2, 500), function(3, 0)} {
		w.runBatch(s, 0, func() {})
	}
	w.expectEvents("+1 +2 -1 +3")

	program := &workpb.Step{Processor: &workpb.Step_Command{Command: &workpb.CommandStep{}}, Needs: &workpb.Needs{MemoryBytes: 700}}
	w.runBatch(w.newPlannedStep(4, program), 0, func() {})
	w.expectEvents("-2 +4")
}

func TestProcessPool_HoldsGPUUntilProcessExits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := &poolFixture{T: t, pool: newProcessPool(8, []string{"a", "b"})}
		half, whole := w.newPythonStep(1, 500), w.newPythonStep(2, 1000)
		w.runBatch(half, 0b10, func() {})
		w.runBatch(half, 0b01, func() {
			w.runBatch(half, 0b01, func() {})
			go w.runBatch(whole, 0b01, func() {})
			synctest.Wait()
			w.expectEvents("+1b +1a +1a -1a")
		})
		synctest.Wait()
		w.expectEvents("-1a +2a")
	})
}
