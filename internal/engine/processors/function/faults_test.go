package function

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/big"
	"net/netip"
	"reflect"
	"runtime"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func TestFailure_NamesFileAndOffset(t *testing.T) {
	f := Map("picky", func(_ context.Context, line string, emit func(string)) error {
		if line == "bad" {
			return errors.New("no such luck")
		}
		return nil
	})
	in := fileInput(t, "a.txt", "one\ntwo\nbad\nfour\n")
	_, _, err := runPhase(t, f, mapPhase, in)
	want := "function picky failed in " + in.Parts[0].Name + " at offset 8: no such luck"
	got := requireFailure(t, err, retryable)
	if got.GetMessage() != want {
		t.Errorf("got %q, want %q", got.GetMessage(), want)
	}
	if bad := got.GetBadRecords(); len(bad) != 1 || bad[0].GetOffset() != 8 || bad[0].GetRecord() != "bad" || bad[0].GetReason() != "no such luck" {
		t.Errorf("the record is told as %v", bad)
	}
}

// The failure of a batch function names no record, because any record of the batch may have caused it.
func TestBatchFunction_FailureNamesNoRecord(t *testing.T) {
	f := Batch("picky", func(_ context.Context, batch *Input[string], emit func(string)) error {
		for range batch.All() {
		}
		return errors.New("no such luck")
	})
	_, _, err := runPhase(t, f, mapPhase, fileInput(t, "a.txt", "one\ntwo\n"))
	if bad := requireFailure(t, err, retryable).GetBadRecords(); len(bad) > 0 {
		t.Errorf("%v is blamed", bad)
	}
}

func TestBadRecord_IsSkippedAndItsOutputDropped(t *testing.T) {
	f := Map("picky", func(_ context.Context, line string, emit func(string)) error {
		emit(line)
		if line == "bad" {
			return fmt.Errorf("wrapped: %w", &BadRecord{Reason: "it is bad"})
		}
		return nil
	})
	in := fileInput(t, "a.txt", "one\nbad\nthree\n")
	a, out := newAttempt(t), &recordingOutput{}
	a.maySkip = 1
	if err := newPhaseStep(t, f, mapPhase).Run(t.Context(), &a.Attempt, in, out); err != nil {
		t.Fatal(err)
	}
	bad := &processor.BadRecord{File: in.Parts[0].Name, Offset: 4, Record: []byte("bad"), Reason: "it is bad"}
	if out.text.String() != "one\nthree\n" || len(a.bad) != 1 || !reflect.DeepEqual(a.bad[0], bad) {
		t.Errorf("got %q, bad %v", out.text.String(), a.bad)
	}
	a.maySkip = 0
	requireFailure(t, newPhaseStep(t, f, mapPhase).Run(t.Context(), &a.Attempt, in, out), fatal)
}

func TestBadRecord_AfterKeyedEmitFailsJob(t *testing.T) {
	count := Keyed("count", func(_ context.Context, line string, emit func(string, int64)) error {
		if line != "early" {
			emit(line, 1)
		}
		if line != "good" {
			return &BadRecord{Reason: "it is bad"}
		}
		return nil
	}, add)
	for last, fails := range map[string]bool{"early": false, "late": true} {
		a := newAttempt(t)
		a.maySkip = 1
		in := linesInput("good\n" + last + "\n")
		err := newPhaseStep(t, count, mapPhase).Run(t.Context(), &a.Attempt, in, &recordingOutput{})
		if (err != nil) != fails || fails && !strings.Contains(err.Error(), "before you call emit") {
			t.Errorf("%s: got %v", last, err)
		}
	}
}

func TestFailure_GoexitIsFatal(t *testing.T) {
	_, _, err := runPhase(t, Map("exits", func(context.Context, string, func(string)) error { runtime.Goexit(); return nil }), mapPhase, linesInput("1\n"))
	requireFailure(t, err, fatal)
}

func isRejectedValueType[V any]() bool {
	_, err := newValueEncoding[V]()
	return err != nil
}

// marshalOnlyFloat has a method only for encoding, and unmarshalOnlyInt only for decoding.
type (
	marshalOnlyFloat float64
	unmarshalOnlyInt int
)

func (r marshalOnlyFloat) MarshalJSON() ([]byte, error) {
	return fmt.Appendf(nil, "%.2f", float64(r)), nil
}
func (l *unmarshalOnlyInt) UnmarshalText([]byte) error { return nil }

// textCodecString has both methods for text, and marshalOnlyStruct has only half of a binary codec.
type (
	textCodecString   string
	marshalOnlyStruct struct{ N int }
)

func (textCodecString) MarshalText() ([]byte, error)     { return nil, nil }
func (*textCodecString) UnmarshalText([]byte) error      { return nil }
func (marshalOnlyStruct) MarshalBinary() ([]byte, error) { return nil, nil }

func TestValueType_MustBePlainDataOrHaveBinaryCodec(t *testing.T) {
	for i, refused := range []bool{
		isRejectedValueType[struct{ Last time.Time }](), isRejectedValueType[[]time.Time](), isRejectedValueType[*big.Int](), isRejectedValueType[map[string][1]big.Int](),
		isRejectedValueType[marshalOnlyFloat](), isRejectedValueType[[]unmarshalOnlyInt](), isRejectedValueType[textCodecString](), isRejectedValueType[map[textCodecString]int](), isRejectedValueType[map[netip.Addr]int](),
		isRejectedValueType[struct{ Raw json.RawMessage }](), isRejectedValueType[marshalOnlyStruct](), isRejectedValueType[[]span](), isRejectedValueType[map[float64]int](),
	} {
		if !refused {
			t.Errorf("type %d is accepted", i)
		}
	}
	for i, refused := range []bool{
		isRejectedValueType[bool](), isRejectedValueType[time.Duration](), isRejectedValueType[[]byte](), isRejectedValueType[*[2]float32](), isRejectedValueType[map[uint8][]string](),
		isRejectedValueType[map[int]*struct{ N int }](), isRejectedValueType[span](), isRejectedValueType[netip.Addr](),
	} {
		if refused {
			t.Errorf("type %d is refused", i)
		}
	}
}

func TestValueType_RejectsLossyFieldsAtAnyDepth(t *testing.T) {
	type lossy struct{ Sum, count int }
	type tree struct {
		Seen     int64
		Children []*tree
	}
	type Base struct{ N int }
	type shadowed struct {
		Base
		N int
	}
	type renamed struct {
		N int
		M int `json:"N"`
	}
	type stamped struct {
		time.Time
		N int
	}
	type day struct{ time.Time }
	_ = lossy{}.count
	for i, refused := range []bool{
		isRejectedValueType[*lossy](), isRejectedValueType[[]lossy](), isRejectedValueType[map[string]lossy](), isRejectedValueType[struct{ In lossy }](), isRejectedValueType[[]any](),
		isRejectedValueType[shadowed](), isRejectedValueType[[]shadowed](), isRejectedValueType[[]renamed](), isRejectedValueType[[]struct{ *Base }](),
		isRejectedValueType[stamped](), isRejectedValueType[[]stamped](), isRejectedValueType[struct{ stamped }](), isRejectedValueType[struct{ In *stamped }](), isRejectedValueType[map[stamped]int](),
	} {
		if !refused {
			t.Errorf("type %d is accepted", i)
		}
	}
	if isRejectedValueType[tree]() || isRejectedValueType[day]() || isRejectedValueType[map[string]struct{}]() {
		t.Error("a type that loses nothing is refused")
	}
}

func panicOnSecondLine(_ context.Context, line string, emit func(string, int64)) error {
	if line == "2" {
		_ = []string{}[len(line)]
	}
	emit(line, 1)
	return nil
}

func TestFailure_PanicFailsBatchWithStack(t *testing.T) {
	_, _, err := runPhase(t, Keyed("panics", panicOnSecondLine, add), mapPhase, linesInput("1\n2\n3\n"))
	f := requireFailure(t, err, retryable)
	if !strings.Contains(f.GetMessage(), "function panics panicked") || !strings.Contains(f.GetMessage(), "index out of range") ||
		!strings.Contains(f.GetDetail(), "faults_test.go") {
		t.Errorf("got %v", f)
	}
}

func TestFailure_CombinerPanicFailsBatch(t *testing.T) {
	f := Keyed("angry", emitWords, func(a, b int64) int64 { panic(errors.New("no sums today")) })
	_, _, err := runPhase(t, f, mapPhase, linesInput("a a\n"))
	requireFailure(t, err, retryable)
	one, _, err := runPhase(t, f, mapPhase, linesInput("a\n"))
	if err != nil {
		t.Fatal(err)
	}
	in := linesInput()
	in.Format = pb.Format_FORMAT_ARROW
	in.Parts = append(in.Parts, one.part(), one.part())
	_, _, err = runPhase(t, f, reducePhase, in)
	if got := requireFailure(t, err, retryable); !strings.Contains(got.GetMessage(), "no sums today") || !strings.Contains(got.GetDetail(), "faults_test.go") {
		t.Errorf("got %v", got)
	}
}

func TestFailure_OutputErrorUnwindsFunction(t *testing.T) {
	full := errors.New("the disk is full")
	endless := Batch("endless", func(_ context.Context, _ *Input[string], emit func(string)) error {
		for {
			emit(strings.Repeat("x", 1000))
		}
	})
	out := &recordingOutput{fail: full}
	err := newPhaseStep(t, endless, mapPhase).Run(t.Context(), &newAttempt(t).Attempt, linesInput("a\n"), out)
	if !errors.Is(err, full) {
		t.Errorf("got %v", err)
	}
}

func TestFailure_UnknownFunctionIsFatal(t *testing.T) {
	r, err := NewRegistry()
	if err != nil {
		t.Fatal(err)
	}
	err = New(&workpb.FunctionStep{Name: "none", Phase: mapPhase}, r).Run(t.Context(), &newAttempt(t).Attempt, linesInput(""), &recordingOutput{})
	requireFailure(t, err, fatal)
}

func TestCancellation_StopsBetweenRecords(t *testing.T) {
	ctx, cancel := context.WithCancelCause(t.Context())
	stop := errors.New("revoked")
	f := Map("slow", func(_ context.Context, line string, emit func(string)) error { cancel(stop); return nil })
	out := &recordingOutput{}
	err := newPhaseStep(t, f, mapPhase).Run(ctx, &newAttempt(t).Attempt, linesInput(strings.Repeat("a\n", 1<<20)), out)
	if !errors.Is(err, stop) {
		t.Errorf("got %v", err)
	}
}

func TestCancellation_StopsSlowFunctionAndReportsProgress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithCancelCause(t.Context())
		a, stop, calls := newAttempt(t), errors.New("revoked"), 0
		f := Map("slow", func(_ context.Context, line string, emit func(string)) error {
			time.Sleep(2 * progressInterval)
			if calls++; calls == 3 {
				cancel(stop)
			}
			return nil
		})
		err := newPhaseStep(t, f, mapPhase).Run(ctx, &a.Attempt, linesInput("a\nb\nc\nd\ne\n"), &recordingOutput{})
		if !errors.Is(err, stop) || calls != 3 || a.records != 3 || a.bytes != 6 {
			t.Errorf("got %v after %d calls, and %d records of %d bytes", err, calls, a.records, a.bytes)
		}
	})
}

func TestCancellation_AbandonsStuckFunction(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		release := make(chan struct{})
		f := Map("stuck", func(_ context.Context, line string, emit func(string)) error {
			<-release
			emit("too late")
			return nil
		})
		ctx, cancel := context.WithTimeout(t.Context(), abandonGracePeriod)
		defer cancel()
		a, out := newAttempt(t), &recordingOutput{}
		err := newPhaseStep(t, f, mapPhase).Run(ctx, &a.Attempt, linesInput("a\n"), out)
		got := requireFailure(t, err, pb.OutcomeClass_OUTCOME_CLASS_KILLED_TIME)
		if !strings.Contains(got.GetMessage(), "abandoned") {
			t.Errorf("got %v", got)
		}
		close(release)
		synctest.Wait()
		if out.text.Len() != 0 || a.records != 0 {
			t.Errorf("what was abandoned still wrote %q, counted %d", out.text.String(), a.records)
		}
	})
}

func TestOutput_IsEmptyIfNothingIsEmitted(t *testing.T) {
	nothing := Keyed("nothing", func(context.Context, string, func(string, int64)) error { return nil }, add)
	if got := runAllKeyedPhases(t, nothing, linesInput("a\n"), linesInput("b\n")); len(got) != 0 {
		t.Errorf("got %q", got)
	}
	out, _, err := runPhase(t, Map("quiet", func(context.Context, string, func(string)) error { return nil }), mapPhase, linesInput("a\n"))
	if err != nil || out.text.Len() != 0 {
		t.Errorf("got %q, %v", out.text.String(), err)
	}
}
