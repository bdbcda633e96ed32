package function

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// runCalls runs a function over the given lines, under the rules in calls.
func runCalls(t *testing.T, f Function, calls *processor.Calls, lines string) (*sink, error) {
	a, out := newAttempt(t), &sink{}
	a.Calls = calls
	return out, stepOf(t, f, workpb.FunctionPhase_FUNCTION_PHASE_MAP).Run(t.Context(), &a.Attempt, texts(lines), out)
}

func TestFailedCallLeavesNoValues(t *testing.T) {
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
			rules := processor.NewCalls(processor.CallRules{Retries: 2, MayStop: true})
			got, err := runCalls(t, f, rules, "a\nflaky\nbad\nz\n")
			if r := rules.Report(); err != nil || r.Stop.Index != 2 || r.Repeated != 2 || calls["bad"] != 3 || calls["a"]+calls["z"] != 1 {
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
		rules    processor.CallRules
		failures int // how often the call fails before it waits
	}{
		"may skip":     {},
		"may stop":     {rules: processor.CallRules{MayStop: true}},
		"may postpone": {rules: processor.CallRules{Retries: 3, MayStop: true, MayPostpone: true}},
		"last retry":   {rules: processor.CallRules{Retries: 1, MayStop: true}, failures: 1},
	}
	for reaction, react := range reactions {
		for name, situation := range situations {
			t.Run(reaction+"/"+name, func(t *testing.T) { checkInterruptedCall(t, situation.rules, situation.failures, react) })
		}
	}
}

func checkInterruptedCall(t *testing.T, rules processor.CallRules, failures int, react func(error) error) {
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
			a.Calls = processor.NewCalls(rules)
			a.MaySkip = true
			a.Skip = func(bad *processor.BadRecord) error {
				t.Errorf("%s skipped a record: %v", f.Name(), bad)
				return nil
			}

			err := stepOf(t, f, mapPhase).Run(ctx, &a.Attempt, texts("a\nb\n"), &sink{})
			if report := a.Calls.Report(); !errors.Is(err, drained) || report.Stop != nil || calls != failures+1 {
				t.Errorf("%s: got %v after %d calls, and %+v", f.Name(), err, calls, report)
			}
		})
	}
}

// A fast keyed call combines its values with others at once, and they can't be taken back. So if such a call
// fails, the whole batch must fail.
func TestCheapKeyedCallFailsItsBatch(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := Keyed("keys", func(_ context.Context, line string, emit func(string, int64)) error {
			if emit(line, 1); line == "bad" {
				return errors.New("always")
			}
			return nil
		}, add[int64])
		_, err := runCalls(t, f, processor.NewCalls(processor.CallRules{Retries: 2, MayStop: true}), strings.Repeat("a\n", carefulCalls)+"bad\n")
		failure(t, err, pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE)
	})
}

func TestSlowCallIsShownAndEndsItsBatch(t *testing.T) {
	for _, fast := range []int{3, 10 * carefulCalls} {
		synctest.Test(t, func(t *testing.T) {
			rules, shown := processor.NewCalls(processor.CallRules{MayStop: true, For: time.Second}), ""
			f := Map("slow", func(_ context.Context, line string, _ func(string)) error {
				if line == "slow" {
					time.Sleep(time.Hour)
					shown = rules.Report().SlowRecord
				}
				return nil
			})
			_, err := runCalls(t, f, rules, strings.Repeat("a\n", fast)+"slow\nslow\n")
			if r := rules.Report(); err != nil || r.Stop.Index != int64(fast+1) || r.SlowRecord != "" {
				t.Errorf("%v, %+v", err, r)
			}
			if fast < carefulCalls && !strings.Contains(shown, "slow") {
				t.Errorf("the slow record is %q", shown)
			}
		})
	}
}

func TestSlowCallReturnsLaterRecords(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const fast = 2 * carefulCalls
		released, calls := make(chan processor.Mark), 0
		var last processor.Mark
		f := Map("slow", func(_ context.Context, line string, emit func(string)) error {
			if calls++; line == "slow" {
				last = <-released
			}
			return nil
		})
		rules := processor.NewCalls(processor.CallRules{MayStop: true, For: pulse, ReturnRecords: func(m processor.Mark) bool { released <- m; return true }})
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
		futile              int64
		min, max            time.Duration
	}{
		"no success":       {batch: "bad\n", min: time.Second, max: 2100 * time.Millisecond},
		"same batch":       {batch: "a\nbad\n", min: 7 * time.Second, max: 9 * time.Second},
		"earlier batch":    {earlierBatch: "a\n", batch: "bad\n", min: 7 * time.Second, max: 9 * time.Second},
		"other worker":     {succeededElsewhere: true, batch: "bad\n", min: 7 * time.Second, max: 9 * time.Second},
		"many bad records": {futile: 10, batch: "a\nbad\n", max: 10 * time.Millisecond},
	} {
		synctest.Test(t, func(t *testing.T) {
			step := stepOf(t, Map("f", func(_ context.Context, line string, _ func(string)) error {
				if line == "bad" {
					return errors.New("always")
				}
				return nil
			}), workpb.FunctionPhase_FUNCTION_PHASE_MAP)
			rules := processor.CallRules{Retries: 3, MayStop: true, HasSuccessfulCall: c.succeededElsewhere, Futile: new(atomic.Int64)}
			rules.Futile.Store(c.futile)

			began := time.Now()
			for _, lines := range []string{c.earlierBatch, c.batch} {
				a := newAttempt(t)
				a.Calls = processor.NewCalls(rules)
				if err := step.Run(t.Context(), &a.Attempt, texts(lines), &sink{}); err != nil {
					t.Fatal(err)
				}
			}
			if took := time.Since(began); took < c.min || took > c.max {
				t.Errorf("%s: the retries took %v, want %v to %v", name, took, c.min, c.max)
			}
		})
	}
}

func TestPostponedRetriesContinueTheirCount(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		calls := 0
		f := Map("bad", func(context.Context, string, func(string)) error { calls++; return errors.New("always") })
		for first, next := range []uint32{1, 2, 0} {
			rules := processor.NewCalls(processor.CallRules{Retries: 2, FirstRetry: first, MayStop: true, MayPostpone: true})
			_, err := runCalls(t, f, rules, "a\n")
			if r := rules.Report(); err != nil || calls != first+1 || r.Postponed.GetNumber() != next {
				t.Errorf("from retry %d: got %v after %d calls, %+v", first, err, calls, r)
			}
		}
	})
}
