package function

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// runCalls runs a function over the given lines, under the rules in calls.
func runCalls(t *testing.T, f Function, calls *processor.CallTracker, lines string) (*recordingOutput, error) {
	a, out := newAttempt(t), &recordingOutput{}
	a.Calls = calls
	return out, newPhaseStep(t, f, workpb.FunctionPhase_FUNCTION_PHASE_MAP).Run(t.Context(), &a.Attempt, linesInput(lines), out)
}

func TestRetry_DiscardsValuesOfFailedCall(t *testing.T) {
	type row struct{ Line string }
	var calls map[string]int
	fail := func(line string) error {
		if calls[line]++; line == "flaky" && calls[line] == 1 {
			panic("once")
		} else if line == "bad" {
			return errors.New("always")
		}
		return nil
	}
	for _, f := range []Function{
		Map("rows", func(_ context.Context, line string, emit func(row)) error { emit(row{line}); return fail(line) }),
		Keyed("keys", func(_ context.Context, line string, emit func(string, int64)) error { emit(line, 1); return fail(line) }, add[int64]),
	} {
		synctest.Test(t, func(t *testing.T) {
			calls = map[string]int{}
			rules := processor.NewCallTracker(processor.CallPolicy{MaxRetries: 2, MayEndEarly: true})
			got, err := runCalls(t, f, rules, "a\nflaky\nbad\nz\n")
			if r := rules.Report(); err != nil || r.FirstUnfinished.Index != 2 || r.RepeatedRecords != 2 || calls["bad"] != 3 || calls["a"]+calls["z"] != 1 {
				t.Errorf("%s: %v, %+v, calls %v", f.Name(), err, r, calls)
			}
			if want, _ := runCalls(t, f, nil, "a\nflaky\n"); !slices.Equal(got.rows(), want.rows()) {
				t.Errorf("%s gave %v, want %v", f.Name(), got.rows(), want.rows())
			}
		})
	}
}

// A call that its context interrupts says nothing about its record, however the function reacts.
func TestInterruptedCall_EndsAttemptWithoutBlamingRecord(t *testing.T) {
	reactions := map[string]func(error) error{
		"context error": func(err error) error { return err },
		"other error":   func(error) error { return errors.New("connection closed") },
		"bad record":    func(err error) error { return &BadRecord{Reason: err.Error()} },
		"panic":         func(err error) error { panic(err) },
		"no error":      func(error) error { return nil },
	}
	situations := map[string]struct {
		rules    processor.CallPolicy
		failures int // how often the call fails before it waits
	}{
		"may skip":     {},
		"may stop":     {rules: processor.CallPolicy{MayEndEarly: true}},
		"may postpone": {rules: processor.CallPolicy{MaxRetries: 3, MayEndEarly: true, MayPostponeRetries: true}},
		"last retry":   {rules: processor.CallPolicy{MaxRetries: 1, MayEndEarly: true}, failures: 1},
	}
	for reaction, react := range reactions {
		for name, situation := range situations {
			t.Run(reaction+"/"+name, func(t *testing.T) { checkInterruptedCall(t, situation.rules, situation.failures, react) })
		}
	}
}

func checkInterruptedCall(t *testing.T, rules processor.CallPolicy, failures int, react func(error) error) {
	var calls int
	wait := func(ctx context.Context) error {
		calls++
		if calls <= failures {
			return errors.New("flaky")
		}
		<-ctx.Done()
		return react(ctx.Err())
	}
	for _, f := range []Function{
		Map("map", func(ctx context.Context, _ string, _ func(string)) error { return wait(ctx) }),
		Keyed("keyed", func(ctx context.Context, _ string, _ func(string, int64)) error { return wait(ctx) }, add),
	} {
		synctest.Test(t, func(t *testing.T) {
			calls = 0
			drained := errors.New("drained")
			ctx, cancel := context.WithTimeoutCause(t.Context(), time.Hour, drained)
			defer cancel()
			a := newAttempt(t)
			a.Calls = processor.NewCallTracker(rules)
			a.MaySkipBadRecords = true
			a.SkipBadRecord = func(bad *processor.BadRecord) error {
				t.Errorf("%s skipped a record: %v", f.Name(), bad)
				return nil
			}

			err := newPhaseStep(t, f, mapPhase).Run(ctx, &a.Attempt, linesInput("a\nb\n"), &recordingOutput{})
			if report := a.Calls.Report(); !errors.Is(err, drained) || report.FirstUnfinished != nil || calls != failures+1 {
				t.Errorf("%s: got %v after %d calls, and %+v", f.Name(), err, calls, report)
			}
		})
	}
}

// A fast keyed call combines its values with others at once, and they can't be taken back. So if such a call
// fails, the whole batch must fail.
func TestKeyed_FailureOfNonUndoableCallFailsBatch(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := Keyed("keys", func(_ context.Context, line string, emit func(string, int64)) error {
			if emit(line, 1); line == "bad" {
				return errors.New("always")
			}
			return nil
		}, add[int64])
		_, err := runCalls(t, f, processor.NewCallTracker(processor.CallPolicy{MaxRetries: 2, MayEndEarly: true}), strings.Repeat("a\n", undoableCallsPerInterval)+"bad\n")
		requireFailure(t, err, pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE)
	})
}

func TestSlowCall_IsReportedAndEndsBatch(t *testing.T) {
	for _, fast := range []int{3, 10 * undoableCallsPerInterval} {
		synctest.Test(t, func(t *testing.T) {
			rules, shown := processor.NewCallTracker(processor.CallPolicy{MayEndEarly: true, BatchTimeBudget: time.Second}), ""
			f := Map("slow", func(_ context.Context, line string, _ func(string)) error {
				if line == "slow" {
					time.Sleep(time.Hour)
					shown = rules.Report().SlowRecord
				}
				return nil
			})
			_, err := runCalls(t, f, rules, strings.Repeat("a\n", fast)+"slow\nslow\n")
			if r := rules.Report(); err != nil || r.FirstUnfinished.Index != int64(fast+1) || r.SlowRecord != "" {
				t.Errorf("%v, %+v", err, r)
			}
			if fast < undoableCallsPerInterval && !strings.Contains(shown, "slow") {
				t.Errorf("the slow record is %q", shown)
			}
		})
	}
}

func TestSlowCall_ReleasesLaterRecords(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const fast = 2 * undoableCallsPerInterval
		released, calls := make(chan processor.RecordPosition), 0
		var last processor.RecordPosition
		f := Map("slow", func(_ context.Context, line string, emit func(string)) error {
			if calls++; line == "slow" {
				last = <-released
			}
			return nil
		})
		rules := processor.NewCallTracker(processor.CallPolicy{MayEndEarly: true, BatchTimeBudget: progressInterval, ReleaseRecordsAfter: func(m processor.RecordPosition) bool { released <- m; return true }})
		_, err := runCalls(t, f, rules, strings.Repeat("a\n", fast)+"slow\nz\n")
		if err != nil || last.Index != fast || calls != fast+1 {
			t.Errorf("got %v after %d calls, and a release after %+v", err, calls, last)
		}
	})
}

func TestBackoff_IsLongOnlyAfterSuccess(t *testing.T) {
	for name, c := range map[string]struct {
		earlierBatch, batch string
		succeededElsewhere  bool
		min, max            time.Duration
	}{
		"no success":    {batch: "bad\n", min: time.Second, max: 2100 * time.Millisecond},
		"same batch":    {batch: "a\nbad\n", min: 7 * time.Second, max: 9 * time.Second},
		"earlier batch": {earlierBatch: "a\n", batch: "bad\n", min: 7 * time.Second, max: 9 * time.Second},
		"other worker":  {succeededElsewhere: true, batch: "bad\n", min: 7 * time.Second, max: 9 * time.Second},
	} {
		synctest.Test(t, func(t *testing.T) {
			step := newPhaseStep(t, Map("f", func(_ context.Context, line string, _ func(string)) error {
				if line == "bad" {
					return errors.New("always")
				}
				return nil
			}), workpb.FunctionPhase_FUNCTION_PHASE_MAP)
			rules := processor.CallPolicy{MaxRetries: 3, MayEndEarly: true, HasSuccessfulCall: c.succeededElsewhere, InstantFailures: new(processor.InstantFailures)}

			began := time.Now()
			for _, lines := range []string{c.earlierBatch, c.batch} {
				a := newAttempt(t)
				a.Calls = processor.NewCallTracker(rules)
				if err := step.Run(t.Context(), &a.Attempt, linesInput(lines), &recordingOutput{}); err != nil {
					t.Fatal(err)
				}
			}
			if took := time.Since(began); took < c.min || took > c.max {
				t.Errorf("%s: the retries took %v, want %v to %v", name, took, c.min, c.max)
			}
		})
	}
}

func TestRetry_PostponedRetryKeepsItsNumber(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		calls := 0
		f := Map("bad", func(context.Context, string, func(string)) error { calls++; return errors.New("always") })
		for first, next := range []uint32{1, 2, 0} {
			rules := processor.NewCallTracker(processor.CallPolicy{MaxRetries: 2, ResumeAtRetry: first, MayEndEarly: true, MayPostponeRetries: true})
			_, err := runCalls(t, f, rules, "a\n")
			if r := rules.Report(); err != nil || calls != first+1 || r.PostponedRetry.GetNumber() != next {
				t.Errorf("from retry %d: got %v after %d calls, %+v", first, err, calls, r)
			}
		}
	})
}

// Bad records add little time to a job, and don't make a good record fail in a later outage.
func TestBackoff_OutlastsOutageAfterBadRecords(t *testing.T) {
	const callTime = 400 * time.Millisecond
	for name, c := range map[string]struct {
		before string
		outage error
	}{
		"another kind of error":   {strings.Repeat("a\nbad\n", 200), fmt.Errorf("connect: %w", syscall.ECONNREFUSED)},
		"the same kind, later on": {"a\n" + strings.Repeat("bad\n", 200) + strings.Repeat("a\n", 200), errors.New("down")},
	} {
		synctest.Test(t, func(t *testing.T) {
			var outageBegan time.Time
			badCalls := 0
			step := newPhaseStep(t, Map("f", func(_ context.Context, line string, _ func(string)) error {
				switch line {
				case "bad":
					badCalls++
					return fmt.Errorf("bad call %d", badCalls)
				case "last":
					outageBegan = cmp.Or(outageBegan, time.Now())
					if time.Since(outageBegan) < 5*time.Second {
						return c.outage
					}
				}
				time.Sleep(callTime)
				return nil
			}), workpb.FunctionPhase_FUNCTION_PHASE_MAP)

			skipped := 0
			a := newAttempt(t)
			a.Calls = processor.NewCallTracker(processor.CallPolicy{MaxRetries: 3, InstantFailures: new(processor.InstantFailures)})
			a.MaySkipBadRecords = true
			a.SkipBadRecord = func(*processor.BadRecord) error { skipped++; return nil }
			began := time.Now()
			if err := step.Run(t.Context(), &a.Attempt, linesInput(c.before+"last\n"), &recordingOutput{}); err != nil {
				t.Fatal(err)
			}
			if paused := outageBegan.Sub(began) - 200*callTime; skipped != 200 || paused > 30*time.Second {
				t.Errorf("%s: skipped %d records, want 200; the bad records took %v", name, skipped, paused)
			}
		})
	}
}
