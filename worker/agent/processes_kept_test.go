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

const keptFor = 10 * time.Minute

// warmJob is a job with --keep-warm and one batch. Tests change its fields before they run it.
type warmJob struct {
	*workpb.JobContext
	planned *workpb.Step
	options *pb.PythonOptions
	attempt processor.Attempt
	batch   func(*processor.Attempt) error // what a process that this job starts does for each batch
}

func newWarmJob(number uint64) *warmJob {
	options := &pb.PythonOptions{Module: "code", Env: map[string]string{"A": "1", "B": "2", "C": "3"}}
	planned := &workpb.Step{Processor: &workpb.Step_Python{Python: &workpb.PythonStep{Options: options}}}
	return &warmJob{
		JobContext: &workpb.JobContext{
			Job: number, User: "ann", Spec: &pb.JobSpec{KeepWarm: durationpb.New(keptFor)},
			Stage: &workpb.StagePlan{Steps: []*workpb.Step{planned}},
		},
		planned: planned, options: options,
		attempt: processor.Attempt{OnlyBatch: true, Threads: 1},
		batch:   func(*processor.Attempt) error { return nil },
	}
}

type scriptedProcess struct {
	fakeProcess
	batch func(*processor.Attempt) error
}

func (p scriptedProcess) Run(_ context.Context, a *processor.Attempt, _ processor.Input, _ processor.Output) error {
	return p.batch(a)
}

// begin runs a job's batch, and leaves its step open.
func (w *poolWatcher) begin(j *warmJob) processor.Step {
	s := w.pool.Step(j.JobContext, j.planned, func([]string) processor.Step {
		w.events = append(w.events, fmt.Sprint("+", j.Job))
		return scriptedProcess{fakeProcess{func() { w.events = append(w.events, fmt.Sprint("-", j.Job)) }}, j.batch}
	})
	if err := s.Run(w.Context(), &j.attempt, processor.Input{}, nil); err != nil {
		w.events = append(w.events, "failed")
	}
	return s
}

func (w *poolWatcher) finish(j *warmJob) { _ = w.begin(j).Close() }

func TestKeptProcessServesOnlyIdenticalSteps(t *testing.T) {
	for name, change := range map[string]func(*warmJob){
		"user":      func(j *warmJob) { j.User = "bob" },
		"code":      func(j *warmJob) { j.options.Module = "other" },
		"arguments": func(j *warmJob) { j.options.Args = map[string]string{"n": "1"} },
		"variables": func(j *warmJob) { j.options.Env["A"] = "2" },
		"time zone": func(j *warmJob) { j.Spec.TimeZone = "Asia/Tokyo" },
		"GPUs":      func(j *warmJob) { j.attempt.LeasedGPUs = 1 },
		"threads":   func(j *warmJob) { j.attempt.Threads = 2 },
		"timeout":   func(j *warmJob) { j.attempt.Calls = processor.NewCalls(processor.CallRules{Timeout: time.Second}) },
		"memory":    func(j *warmJob) { j.Spec.Limits = &pb.Limits{MaxMemoryBytes: 1} },
		"uploads":   func(j *warmJob) { j.Uploads = []*pb.Upload{{Program: true}} },
		"no flag":   func(j *warmJob) { j.Spec.KeepWarm = nil },
	} {
		t.Run(name, func(t *testing.T) {
			w := &poolWatcher{T: t, pool: newProcessPool(1, nil)}
			w.finish(newWarmJob(1))
			w.finish(newWarmJob(2))
			w.want("+1")
			other := newWarmJob(3)
			change(other)
			w.finish(other)
			w.pool.Close()
			w.want("-1 +3 -3")
		})
	}
}

func TestKeptProcess_ServesOtherPlansWithTheSameFiles(t *testing.T) {
	w := &poolWatcher{T: t, pool: newProcessPool(1, nil)}
	w.pool.retainUploads = func(job uint64) func() error {
		return func() error { w.events = append(w.events, fmt.Sprint("released", job)); return nil }
	}
	for i, checksum := range []string{"a", "a", "b", "", ""} {
		j := newWarmJob(uint64(i))
		j.Uploads = []*pb.Upload{{Sha256: []byte(checksum)}, {Name: "data", Program: true, SameAs: 1}}
		j.attempt.Stage = fmt.Sprint(i)
		j.attempt.Note = func(n *pb.Note) { w.events = append(w.events, n.GetKind()) }
		j.attempt.Programs = func() (string, error) { return "", nil }
		j.planned.JobStage = uint32(i)
		j.planned.GetPython().Function = "<script>:f"
		j.planned.GetPython().Json = i == 1
		j.options.Module = fmt.Sprintf("# millrace-version: %d\ncode", i)
		if i == 0 {
			j.batch = func(a *processor.Attempt) error { _, err := a.Programs(); return err }
		}
		w.finish(j)
	}
	w.want("+0 reused_process -0 released0 released1 +2 -2 +3 -3 +4")
}

func TestKeptProcess_EndsWhenItsFilesAreInTheWay(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := &poolWatcher{T: t, pool: newProcessPool(1, nil)}
		w.pool.retainUploads = func(uint64) func() error {
			return func() error { w.events = append(w.events, "released"); return nil }
		}
		j := newWarmJob(1)
		j.Uploads = []*pb.Upload{{Name: "data", Program: true}}
		j.attempt.Programs = func() (string, error) { return "", nil }
		j.batch = func(a *processor.Attempt) error { _, err := a.Programs(); return err }
		w.finish(j)
		w.pool.EvictUploadHolders()
		synctest.Wait()
		w.want("+1 -1 released")
	})
}

func TestKeptProcessExpiresAfterItsLastJob(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := &poolWatcher{T: t, pool: newProcessPool(1, nil)}
		for job := range uint64(3) {
			w.finish(newWarmJob(job))
			<-time.After(keptFor - time.Second)
		}
		w.want("+0")
		w.finish(newWarmJob(3))
		<-time.After(keptFor)
		synctest.Wait()
		w.want("-0")
	})
}

func TestJobAdoptsOnlyAnIdleProcessOfAnOpenStep(t *testing.T) {
	w := &poolWatcher{T: t, pool: newProcessPool(2, nil)}
	busy := newWarmJob(1)
	busy.batch = func(*processor.Attempt) error {
		w.begin(newWarmJob(2))
		w.begin(newWarmJob(3))
		return nil
	}
	w.begin(busy)
	w.want("+1 +2")
}

func TestStaleProcessIsSparedForItsUser(t *testing.T) {
	w := &poolWatcher{T: t, pool: newProcessPool(1, nil)}
	spec := newWarmJob(2).Spec
	for _, other := range []*workpb.JobContext{{Job: 3, User: "ann"}, {Job: 3, User: "bob", Spec: spec}} {
		w.finish(newWarmJob(1))
		later := time.Now().Add(2 * staleAfter)
		w.pool.EndStale(t.Context(), &workpb.JobContext{Job: 2, User: "ann", Spec: spec}, later) // a planning lease has no stage
		w.want("+1")
		w.pool.EndStale(t.Context(), other, later)
		w.want("-1")
	}
}

func TestProcessesThatAreNotKept(t *testing.T) {
	for name, c := range map[string]struct {
		change func(*warmJob)
		want   string
	}{
		"uploaded input": {func(j *warmJob) { j.Uploads = []*pb.Upload{{}} }, "+1"},
		"uploaded code":  {func(j *warmJob) { j.Uploads = []*pb.Upload{{Program: true}} }, "+1"},
		"tables":         {func(j *warmJob) { j.planned.Tables = []*workpb.Table{{}} }, "note +1 -1"},
		"plain program":  {func(j *warmJob) { j.planned.Processor = &workpb.Step_Command{} }, "+1 -1"},
		"failed call": {func(j *warmJob) {
			j.attempt.Calls = processor.NewCalls(processor.CallRules{MayStop: true})
			j.batch = func(a *processor.Attempt) error {
				_ = a.GiveUp(processor.Mark{}, nil, &processor.Failure{}) // the batch succeeds up to this call
				return nil
			}
		}, "+1 -1"},
		"cancelled": {func(j *warmJob) { j.batch = func(*processor.Attempt) error { return context.Canceled } }, "+1 failed -1"},
	} {
		t.Run(name, func(t *testing.T) {
			w := &poolWatcher{T: t, pool: newProcessPool(1, nil)}
			defer w.pool.Close()
			j := newWarmJob(1)
			j.attempt.Note = func(n *pb.Note) {
				if note.NotKeptWarm.Is(n) {
					w.events = append(w.events, "note")
				}
			}
			c.change(j)
			w.finish(j)
			w.want(c.want)
		})
	}
}

func TestTextBetweenJobsIsDiscarded(t *testing.T) {
	w := &poolWatcher{T: t, pool: newProcessPool(1, nil)}
	defer w.pool.Close()
	var logged strings.Builder
	var log func([]byte)
	j := newWarmJob(1)
	j.attempt.Log = func(text []byte) { logged.Write(text) }
	j.batch = func(a *processor.Attempt) error { log = a.Log; return nil }
	s := w.begin(j)
	log([]byte("during"))
	_ = s.Close()
	log([]byte("after"))
	if logged.String() != "during" {
		t.Errorf("the job's log has %q", logged.String())
	}
}

func TestBan_EndsKeptProcesses(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := &poolWatcher{T: t, pool: newProcessPool(1, nil)}
		ban := func(names ...string) { w.pool.SetBans(names); synctest.Wait() }
		w.finish(newWarmJob(1))
		ban("bob")
		w.want("+1")
		ban("ann", "bob")
		w.want("-1")

		// A job that continues has its process until its step ends.
		step := w.begin(newWarmJob(2))
		ban("ann")
		w.want("+2")
		_ = step.Close()
		w.want("-2")

		ban()
		w.finish(newWarmJob(3))
		w.want("+3")
	})
}

// If the pool waits for the process without evicting it, synctest reports a deadlock.
func TestKeptProcess_IsEvictedWhenInTheWay(t *testing.T) {
	for name, displace := range map[string]func(*poolWatcher){
		"stale": func(w *poolWatcher) {
			w.pool.EndStale(w.Context(), &workpb.JobContext{Job: 2}, time.Now().Add(2*staleAfter))
		},
		"slot":                 func(w *poolWatcher) { w.run(w.step(2, 0), 0, func() {}) },
		"GPU":                  func(w *poolWatcher) { w.run(w.step(2, 1000), 1, func() {}) },
		"GPU after its expiry": func(w *poolWatcher) { <-time.After(2 * keptFor); w.run(w.step(2, 1000), 1, func() {}) },
		"ban":                  func(w *poolWatcher) { w.pool.SetBans([]string{"ann"}) },
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				w := &poolWatcher{T: t, pool: newProcessPool(1, []string{"a"})}
				j := newWarmJob(1)
				j.planned.Needs = &workpb.Needs{Cpus: 1, MilliGpus: 1000}
				var evicted <-chan struct{}
				step := w.pool.Step(j.JobContext, j.planned, func([]string) processor.Step {
					return scriptedProcess{fakeProcess{func() { <-evicted }}, func(a *processor.Attempt) error {
						evicted = a.Shutdown.Evicted
						return nil
					}}
				})
				w.run(step, 1, nil)
				_ = step.Close()

				displace(w)
				<-evicted
			})
		})
	}
}
