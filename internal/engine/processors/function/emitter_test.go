package function

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/must"
)

const fanOutGoroutines, fanOutValues = 8, 2000

func fanOut(line string, emit func(string)) error {
	var all sync.WaitGroup
	for i := range fanOutGoroutines {
		all.Go(func() {
			for j := range fanOutValues {
				emit(fmt.Sprint(line, "-", i, "-", j))
			}
		})
	}
	all.Wait()
	return nil
}

func TestEmit_IsSafeFromSeveralGoroutines(t *testing.T) {
	type row struct{ Text string }
	for _, f := range []Function{
		Map("lines", func(_ context.Context, line string, emit func(string)) error { return fanOut(line, emit) }),
		Map("rows", func(_ context.Context, line string, emit func(row)) error {
			return fanOut(line, func(s string) { emit(row{s}) })
		}),
		Keyed("keys", func(_ context.Context, line string, emit func(string, int64)) error {
			return fanOut(line, func(s string) { emit(s, 1) })
		}, add),
		Batch("batch", func(_ context.Context, in *Input[string], emit func(row)) (err error) {
			for line := range in.All() {
				err = errors.Join(err, fanOut(line, func(s string) { emit(row{s}) }))
			}
			return err
		}),
	} {
		out, _, err := runPhase(t, f, mapPhase, linesInput("a\nb\nc\n"))
		got := append(out.rows(), strings.Fields(out.text.String())...)
		if distinct := len(slices.Compact(slices.Sorted(slices.Values(got)))); err != nil || distinct != 3*fanOutGoroutines*fanOutValues || distinct != len(got) {
			t.Errorf("%s: got %d values, %d distinct, %v", f.Name(), len(got), distinct, err)
		}
	}
}

// A panic that unwinds the function would crash the process in one of its goroutines.
func TestEmit_OutputErrorInGoroutineEndsContext(t *testing.T) {
	full := errors.New("the disk is full")
	f := Batch("endless", func(ctx context.Context, _ *Input[string], emit func(string)) error {
		var all sync.WaitGroup
		all.Go(func() {
			for ctx.Err() == nil {
				emit(strings.Repeat("x", 1000))
			}
		})
		all.Wait()
		return nil
	})
	if err := newPhaseStep(t, f, mapPhase).Run(t.Context(), &newAttempt(t).Attempt, linesInput("a\n"), &recordingOutput{fail: full}); !errors.Is(err, full) {
		t.Errorf("got %v", err)
	}
}

type rawText []byte

func (r rawText) MarshalText() ([]byte, error) { return r, nil }

// emitTwice returns a function that emits a good value before the value for its line.
func emitTwice[O any](name string, convert func(string) O) Function {
	return Map(name, func(_ context.Context, line string, emit func(O)) error {
		emit(convert("first"))
		emit(convert(line))
		return nil
	})
}

func TestEmit_InvalidUTF8DropsOnlyItsRecord(t *testing.T) {
	type field[T any] struct {
		N int
		V T
	}
	batch := Batch("batch", func(_ context.Context, in *Input[string], emit func(field[string])) error {
		emit(field[string]{1, "first"})
		emit(field[string]{1, "first"})
		for line := range in.All() {
			emit(field[string]{1, line})
		}
		return nil
	})
	for _, f := range []Function{
		batch,
		emitTwice("string", func(s string) field[string] { return field[string]{1, s} }),
		emitTwice("pointer", func(s string) field[*string] { return field[*string]{1, &s} }),
		emitTwice("any", func(s string) field[any] { return field[any]{1, []any{s}} }),
		emitTwice("map key", func(s string) field[map[string]int] { return field[map[string]int]{1, map[string]int{s: 1}} }),
		emitTwice("method", func(s string) field[[]rawText] { return field[[]rawText]{1, []rawText{rawText(s)}} }),
	} {
		for _, rows := range []*workpb.JsonRows{nil, {Columns: []string{"N"}}} {
			a, out := newAttempt(t), &recordingOutput{}
			a.maySkip = 1
			step := New(&workpb.FunctionStep{Name: f.Name(), Phase: mapPhase, ChecksUtf8: true, JsonRows: rows}, must.Get(NewRegistry(f)))
			err := step.Run(t.Context(), &a.Attempt, linesInput("é\ncaf\xe9\n\ufffd\n"), out)
			if err != nil || len(out.rows()) != 4 || len(a.bad) != 1 || !strings.Contains(a.bad[0].Reason, "not valid UTF-8") {
				t.Errorf("%s, %v: got %q, %v, and the bad records %v", f.Name(), rows, out.rows(), err, a.bad)
			}
		}
	}
}

func TestKeyed_InvalidUTF8DropsRecordEvenInFastCall(t *testing.T) {
	f := Keyed("words", emitWords, add)
	a, out := newAttempt(t), &recordingOutput{}
	a.maySkip = 1
	step := New(&workpb.FunctionStep{Name: f.Name(), Phase: mapPhase, ChecksUtf8: true}, must.Get(NewRegistry(f)))
	const good = 2 * undoableCallsPerInterval
	must.OK(t, step.Run(t.Context(), &a.Attempt, linesInput(strings.Repeat("a\n", good)+"a caf\xe9\n"), out))
	if got := runReducePhase(t, f, out); !slices.Equal(got, []string{fmt.Sprint("a,", good)}) || len(a.bad) != 1 {
		t.Errorf("got %q, and the bad records %v", got, a.bad)
	}
}

func TestFlatColumns_OmitValuesOfExcludedStruct(t *testing.T) {
	type Login struct{ Token string }
	type row struct {
		Name  string
		Login `json:"-"`
	}
	f := Map("f", func(_ context.Context, line string, emit func(row)) error {
		emit(row{line, Login{"secret"}})
		return nil
	})
	out, _, err := runPhase(t, *f.flat, mapPhase, linesInput("ann\n"))
	if got := fmt.Sprint(out.rows()); err != nil || len(f.flat.info.ResultColumns) != 2 || !strings.Contains(got, "ann") || strings.Contains(got, "secret") {
		t.Errorf("got %s, %v", got, err)
	}
}
