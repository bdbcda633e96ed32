package stream

import (
	"bytes"
	"context"
	"io"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// The ledger takes a checkpoint as a sign of health, so a restarted driver must not write one while the record that may
// have killed its predecessor is still running.
func TestCheckpoint_WaitsForProgressAfterRestartUnlessRecalled(t *testing.T) {
	const interval, firstCall = 20 * time.Second, time.Minute
	for _, c := range []struct {
		attemptNumber  uint32
		isRecalled     bool
		atLeast, below time.Duration
	}{
		{1, false, interval, firstCall},
		{2, false, firstCall, 2 * firstCall},
		{2, true, 0, interval / 4},
	} {
		synctest.Test(t, func(t *testing.T) {
			r := &executorFixture{onCall: func(context.Context, int, func(string)) { time.Sleep(firstCall) }}
			deps := r.deps()
			deps.CheckpointInterval = interval
			s := New(&workpb.StreamStep{Rows: []*workpb.Step{pythonStep(false)}}, linesJob(nil), deps)
			defer time.Sleep(2 * firstCall) // for the abandoned call to return
			defer s.Close()
			a := r.attempt(false)
			a.AttemptNumber = c.attemptNumber
			a.IsRecalled = func() bool { return c.isRecalled }

			began := time.Now()
			err := s.Run(t.Context(), a, processor.Input{}, &sink.EpochResults{})
			if took := time.Since(began); err != nil || took < c.atLeast || took >= c.below {
				t.Errorf("%+v: the checkpoint came after %v: %v", c, took, err)
			}
		})
	}
}

func TestExecutors_StopFunctionThatEmitsTooMuch(t *testing.T) {
	const firstFlood, floods = 100, 8 // several, so that they reach all executors
	kilobyte := strings.Repeat("x", 1<<10)
	flood := func(_ context.Context, record int, emit func(string)) {
		for i := 0; i < 32<<10 && record >= firstFlood && record < firstFlood+floods; i++ {
			emit(kilobyte)
		}
	}

	r := &executorFixture{planned: pythonStep(false), executors: 3, onCall: flood}
	if err := r.follow(t); asOversizedOutput(err) == nil || r.written != numbersBelow(firstFlood) {
		t.Errorf("wrote %d bytes: %v", len(r.written), err)
	}

	maxBad := &pb.Limits{MaxBad: &pb.BadRecordLimit{Limit: &pb.BadRecordLimit_Records{Records: floods}}}
	r = &executorFixture{planned: pythonStep(false), executors: 3, onCall: flood, spec: &pb.JobSpec{Limits: maxBad}}
	want := numbersBelow(firstFlood) + strings.TrimPrefix(numbersBelow(fixtureRecords), numbersBelow(firstFlood+floods))
	if err := r.follow(t); err != nil || r.written != want || len(r.bad) != floods {
		t.Errorf("wrote %d bytes, and dead-lettered %v: %v", len(r.written), r.bad, err)
	}
}

func TestBundle_ThatRunsOutOfMemoryIsSplit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, failures := &executorFixture{}, 0
		deps := r.deps()
		deps.MakeStep = func(planned *workpb.Step) (processor.Step, error) {
			step, err := r.makeStep(planned)
			return processor.StepFunc(func(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
				if len(in.Parts) > 1 || in.Parts[0].EstimatedBytes > int64(len(numbersBelow(3))) {
					failures++
					return processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_KILLED_MEMORY, "too many records")
				}
				return step.Run(ctx, a, in, out)
			}), err
		}
		job := linesJob(&pb.JobSpec{})
		s := New(&workpb.StreamStep{Rows: []*workpb.Step{{Processor: &workpb.Step_Sql{Sql: &workpb.SqlStep{}}}}}, job, deps)
		defer s.Close()

		a, ended := r.attempt(false), false
		a.MarkLastBatch = func() { ended = true }
		for in := (processor.Input{}); !ended; {
			out := &sink.EpochResults{}
			if err := s.Run(t.Context(), a, in, out); err != nil {
				t.Fatal(err)
			}
			in.Parts = []processor.Part{{OpenText: func(context.Context) (io.ReadCloser, error) { return io.NopCloser(bytes.NewReader(out.Text)), nil }}}
		}
		if failures == 0 || r.written != numbersBelow(fixtureRecords) {
			t.Errorf("after %d failures, it wrote %q", failures, r.written)
		}
	})
}
