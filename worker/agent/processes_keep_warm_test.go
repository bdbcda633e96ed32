package agent

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

const testKeepWarmDuration = 10 * time.Minute

// warmJob is a job with --keep-warm and one batch. Tests change its fields before they run it.
type warmJob struct {
	*workpb.JobContext
	planned  *workpb.Step
	options  *pb.PythonOptions
	attempt  processor.Attempt
	runBatch func(*processor.Attempt) error // what a process that this job starts does for each batch
}

func newWarmJob(number uint64) *warmJob {
	options := &pb.PythonOptions{Module: "code", Env: map[string]string{"A": "1", "B": "2", "C": "3"}}
	planned := &workpb.Step{Processor: &workpb.Step_Python{Python: &workpb.PythonStep{Options: options}}}
	return &warmJob{
		JobContext: &workpb.JobContext{
			Job: number, User: "ann", Spec: &pb.JobSpec{KeepWarm: durationpb.New(testKeepWarmDuration)},
			Stage: &workpb.StagePlan{Steps: []*workpb.Step{planned}},
		},
		planned: planned, options: options,
		attempt:  processor.Attempt{IsOnlyBatch: true, Threads: 1},
		runBatch: func(*processor.Attempt) error { return nil },
	}
}

type scriptedProcess struct {
	fakeProcess
	runBatch func(*processor.Attempt) error
}

func (p scriptedProcess) Run(_ context.Context, a *processor.Attempt, _ processor.Input, _ processor.Output) error {
	return p.runBatch(a)
}

// runJobKeepingStepOpen runs a job's batch, and leaves its step open.
func (w *poolFixture) runJobKeepingStepOpen(j *warmJob) processor.Step {
	s := w.pool.NewPooledStep(j.JobContext, j.planned, func([]string) processor.Step {
		w.events = append(w.events, fmt.Sprint("+", j.Job))
		return scriptedProcess{fakeProcess{func() { w.events = append(w.events, fmt.Sprint("-", j.Job)) }}, j.runBatch}
	})
	if err := s.Run(w.Context(), &j.attempt, processor.Input{}, nil); err != nil {
		w.events = append(w.events, "failed")
	}
	return s
}

func (w *poolFixture) runJobAndCloseStep(j *warmJob) { _ = w.runJobKeepingStepOpen(j).Close() }

func TestKeepWarm_ReusesOnlyForIdenticalSteps(t *testing.T) {
	for name, change := range map[string]func(*warmJob){
		"user":      func(j *warmJob) { j.User = "bob" },
		"code":      func(j *warmJob) { j.options.Module = "other" },
		"arguments": func(j *warmJob) { j.options.Args = map[string]string{"n": "1"} },
		"variables": func(j *warmJob) { j.options.Env["A"] = "2" },
		"time zone": func(j *warmJob) { j.Spec.TimeZone = "Asia/Tokyo" },
		"GPUs":      func(j *warmJob) { j.attempt.LeasedGPUs = 1 },
		"threads":   func(j *warmJob) { j.attempt.Threads = 2 },
		"timeout": func(j *warmJob) {
			j.attempt.Calls = processor.NewCallTracker(processor.CallPolicy{CallTimeout: time.Second})
		},
		"memory":  func(j *warmJob) { j.Spec.Limits = &pb.Limits{MaxMemoryBytes: 1} },
		"uploads": func(j *warmJob) { j.Uploads = []*pb.Upload{{Program: true}} },
		"no flag": func(j *warmJob) { j.Spec.KeepWarm = nil },
	} {
		t.Run(name, func(t *testing.T) {
			w := &poolFixture{T: t, pool: newProcessPool(1, nil)}
			w.runJobAndCloseStep(newWarmJob(1))
			w.runJobAndCloseStep(newWarmJob(2))
			w.expectEvents("+1")
			other := newWarmJob(3)
			change(other)
			w.runJobAndCloseStep(other)
			w.pool.Close()
			w.expectEvents("-1 +3 -3")
		})
	}
}

func TestKeepWarm_ReusesAcrossPlansWithSameUploads(t *testing.T) {
	w := &poolFixture{T: t, pool: newProcessPool(1, nil)}
	w.pool.retainUploads = func(job uint64) func() error {
		return func() error { w.events = append(w.events, fmt.Sprint("released", job)); return nil }
	}
	for i, checksum := range []string{"a", "a", "b", "", ""} {
		j := newWarmJob(uint64(i))
		j.Uploads = []*pb.Upload{{Sha256: []byte(checksum)}, {Name: "data", Program: true, SameAs: 1}}
		j.attempt.Stage = fmt.Sprint(i)
		j.attempt.EmitNote = func(n *pb.Note) { w.events = append(w.events, n.GetKind()) }
		j.attempt.ProgramWorkDir = func() (string, error) { return "", nil }
		j.planned.JobStage = uint32(i)
		j.planned.GetPython().Function = "<script>:f"
		j.planned.GetPython().Json = i == 1
		j.options.Module = fmt.Sprintf("# millrace-version: %d\ncode", i)
		if i == 0 {
			j.runBatch = func(a *processor.Attempt) error { _, err := a.ProgramWorkDir(); return err }
		}
		w.runJobAndCloseStep(j)
	}
	w.expectEvents("+0 reused_process -0 released0 released1 +2 -2 +3 -3 +4")
}

func TestKeepWarm_EvictionReleasesUploads(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := &poolFixture{T: t, pool: newProcessPool(1, nil)}
		w.pool.retainUploads = func(uint64) func() error {
			return func() error { w.events = append(w.events, "released"); return nil }
		}
		j := newWarmJob(1)
		j.Uploads = []*pb.Upload{{Name: "data", Program: true}}
		j.attempt.ProgramWorkDir = func() (string, error) { return "", nil }
		j.runBatch = func(a *processor.Attempt) error { _, err := a.ProgramWorkDir(); return err }
		w.runJobAndCloseStep(j)
		w.pool.EvictToReleaseUploads()
		synctest.Wait()
		w.expectEvents("+1 -1 released")
	})
}

func TestKeepWarm_ExpiresAfterLastJob(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := &poolFixture{T: t, pool: newProcessPool(1, nil)}
		for job := range uint64(3) {
			w.runJobAndCloseStep(newWarmJob(job))
			time.Sleep(testKeepWarmDuration - time.Second)
		}
		w.expectEvents("+0")
		w.runJobAndCloseStep(newWarmJob(3))
		time.Sleep(testKeepWarmDuration)
		synctest.Wait()
		w.expectEvents("-0")
	})
}

func TestKeepWarm_ReusesIdleButNotBusyProcess(t *testing.T) {
	w := &poolFixture{T: t, pool: newProcessPool(2, nil)}
	busy := newWarmJob(1)
	busy.runBatch = func(*processor.Attempt) error {
		w.runJobKeepingStepOpen(newWarmJob(2))
		w.runJobKeepingStepOpen(newWarmJob(3))
		return nil
	}
	w.runJobKeepingStepOpen(busy)
	w.expectEvents("+1 +2")
}

func TestKeepWarm_KeepsLongIdleProcessIfJobMayReuseIt(t *testing.T) {
	w := &poolFixture{T: t, pool: newProcessPool(1, nil)}
	spec := newWarmJob(2).Spec
	for _, other := range []*workpb.JobContext{{Job: 3, User: "ann"}, {Job: 3, User: "bob", Spec: spec}} {
		w.runJobAndCloseStep(newWarmJob(1))
		later := time.Now().Add(2 * staleProcessIdleTime)
		w.pool.EndOtherJobsIdleProcesses(t.Context(), &workpb.JobContext{Job: 2, User: "ann", Spec: spec}, later) // a planning lease has no stage
		w.expectEvents("+1")
		w.pool.EndOtherJobsIdleProcesses(t.Context(), other, later)
		w.expectEvents("-1")
	}
}

func TestKeepWarm_SkipsIneligibleProcesses(t *testing.T) {
	for name, c := range map[string]struct {
		change func(*warmJob)
		want   string
	}{
		"uploaded input": {func(j *warmJob) { j.Uploads = []*pb.Upload{{}} }, "+1"},
		"uploaded code":  {func(j *warmJob) { j.Uploads = []*pb.Upload{{Program: true}} }, "+1"},
		"tables":         {func(j *warmJob) { j.planned.Tables = []*workpb.Table{{}} }, "note +1 -1"},
		"plain program":  {func(j *warmJob) { j.planned.Processor = &workpb.Step_Command{} }, "+1 -1"},
		"failed call": {func(j *warmJob) {
			j.attempt.Calls = processor.NewCallTracker(processor.CallPolicy{MayEndEarly: true})
			j.runBatch = func(a *processor.Attempt) error {
				_ = a.HandleFailedRecord(processor.RecordPosition{}, nil, &processor.Failure{}) // the batch succeeds up to this call
				return nil
			}
		}, "+1 -1"},
		"cancelled": {func(j *warmJob) { j.runBatch = func(*processor.Attempt) error { return context.Canceled } }, "+1 failed -1"},
	} {
		t.Run(name, func(t *testing.T) {
			w := &poolFixture{T: t, pool: newProcessPool(1, nil)}
			defer w.pool.Close()
			j := newWarmJob(1)
			j.attempt.EmitNote = func(n *pb.Note) {
				if note.NotKeptWarm.Is(n) {
					w.events = append(w.events, "note")
				}
			}
			c.change(j)
			w.runJobAndCloseStep(j)
			w.expectEvents(c.want)
		})
	}
}

func TestKeepWarm_DiscardsLogsBetweenJobs(t *testing.T) {
	w := &poolFixture{T: t, pool: newProcessPool(1, nil)}
	defer w.pool.Close()
	var logged strings.Builder
	var log func([]byte)
	j := newWarmJob(1)
	j.attempt.Log = func(text []byte) { logged.Write(text) }
	j.runBatch = func(a *processor.Attempt) error { log = a.Log; return nil }
	s := w.runJobKeepingStepOpen(j)
	log([]byte("during"))
	_ = s.Close()
	log([]byte("after"))
	if logged.String() != "during" {
		t.Errorf("the job's log has %q", logged.String())
	}
}

func TestKeepWarm_BanningUserEndsTheirProcesses(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := &poolFixture{T: t, pool: newProcessPool(1, nil)}
		ban := func(names ...string) { w.pool.SetBannedUsers(names); synctest.Wait() }
		w.runJobAndCloseStep(newWarmJob(1))
		ban("bob")
		w.expectEvents("+1")
		ban("ann", "bob")
		w.expectEvents("-1")

		// A job that continues has its process until its step ends.
		step := w.runJobKeepingStepOpen(newWarmJob(2))
		ban("ann")
		w.expectEvents("+2")
		_ = step.Close()
		w.expectEvents("-2")

		ban()
		w.runJobAndCloseStep(newWarmJob(3))
		w.expectEvents("+3")
	})
}

// If the pool waits for the process without evicting it, synctest reports a deadlock.
func TestKeepWarm_EvictsProcessThatDelaysOtherWork(t *testing.T) {
	for name, displace := range map[string]func(*poolFixture){
		"stale": func(w *poolFixture) {
			w.pool.EndOtherJobsIdleProcesses(w.Context(), &workpb.JobContext{Job: 2}, time.Now().Add(2*staleProcessIdleTime))
		},
		"slot": func(w *poolFixture) { w.runBatch(w.newPythonStep(2, 0), 0, func() {}) },
		"GPU":  func(w *poolFixture) { w.runBatch(w.newPythonStep(2, 1000), 1, func() {}) },
		"GPU after its expiry": func(w *poolFixture) {
			time.Sleep(2 * testKeepWarmDuration)
			w.runBatch(w.newPythonStep(2, 1000), 1, func() {})
		},
		"ban": func(w *poolFixture) { w.pool.SetBannedUsers([]string{"ann"}) },
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				w := &poolFixture{T: t, pool: newProcessPool(1, []string{"a"})}
				j := newWarmJob(1)
				j.planned.Needs = &workpb.Needs{Cpus: 1, MilliGpus: 1000}
				var evicted <-chan struct{}
				step := w.pool.NewPooledStep(j.JobContext, j.planned, func([]string) processor.Step {
					return scriptedProcess{fakeProcess{func() { <-evicted }}, func(a *processor.Attempt) error {
						evicted = a.Shutdown.ProcessEvicted
						return nil
					}}
				})
				w.runBatch(step, 1, nil)
				_ = step.Close()

				displace(w)
				<-evicted
			})
		})
	}
}
