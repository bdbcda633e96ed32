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

func TestErrorsSayWhere(t *testing.T) {
	f := Map("picky", func(_ context.Context, line string, emit func(string)) error {
		if line == "bad" {
			return errors.New("no such luck")
		}
		return nil
	})
	in := inFile(t, "a.txt", "one\ntwo\nbad\nfour\n")
	_, _, err := run(t, f, mapPhase, in)
	want := "function picky failed in " + in.Parts[0].Name + " at offset 8: no such luck"
	got := failure(t, err, retryable)
	if got.GetMessage() != want {
		t.Errorf("got %q, want %q", got.GetMessage(), want)
	}
	if bad := got.GetBadRecords(); len(bad) != 1 || bad[0].GetOffset() != 8 || bad[0].GetRecord() != "bad" || bad[0].GetReason() != "no such luck" {
		t.Errorf("the record is told as %v", bad)
	}
}

// The failure of a batch function names no record, because any record of the batch may have caused it.
func TestFunctionsOfBatchesBlameNoRecord(t *testing.T) {
	f := Batch("picky", func(_ context.Context, batch *Input[string], emit func(string)) error {
		for range batch.All() {
		}
		return errors.New("no such luck")
	})
	_, _, err := run(t, f, mapPhase, inFile(t, "a.txt", "one\ntwo\n"))
	if bad := failure(t, err, retryable).GetBadRecords(); len(bad) > 0 {
		t.Errorf("%v is blamed", bad)
	}
}

func TestBadRecordsOfAFunction(t *testing.T) {
	f := Map("picky", func(_ context.Context, line string, emit func(string)) error {
		emit(line)
		if line == "bad" {
			return fmt.Errorf("wrapped: %w", &BadRecord{Reason: "it is bad"})
		}
		return nil
	})
	in := inFile(t, "a.txt", "one\nbad\nthree\n")
	a, out := newAttempt(t), &sink{}
	a.maySkip = 1
	if err := stepOf(t, f, mapPhase).Run(t.Context(), &a.Attempt, in, out); err != nil {
		t.Fatal(err)
	}
	bad := &processor.BadRecord{File: in.Parts[0].Name, Offset: 4, Record: []byte("bad"), Reason: "it is bad"}
	if out.text.String() != "one\nthree\n" || len(a.bad) != 1 || !reflect.DeepEqual(a.bad[0], bad) {
		t.Errorf("got %q, bad %v", out.text.String(), a.bad)
	}
	a.maySkip = 0
	failure(t, stepOf(t, f, mapPhase).Run(t.Context(), &a.Attempt, in, out), fatal)
}

func TestAKeyedFunctionMayEmitNothingForABadRecord(t *testing.T) {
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
		in := texts("good\n" + last + "\n")
		err := stepOf(t, count, mapPhase).Run(t.Context(), &a.Attempt, in, &sink{})
		if (err != nil) != fails || fails && !strings.Contains(err.Error(), "before you call emit") {
			t.Errorf("%s: got %v", last, err)
		}
	}
}

func TestGoexitFailsTheJob(t *testing.T) {
	_, _, err := run(t, Map("exits", func(context.Context, string, func(string)) error { runtime.Goexit(); return nil }), mapPhase, texts("1\n"))
	failure(t, err, fatal)
}

func refuses[V any]() bool {
	_, err := valuesOf[V]()
	return err != nil
}

// rounded has a method only for encoding, and lenient only for decoding.
type (
	rounded float64
	lenient int
)

func (r rounded) MarshalJSON() ([]byte, error) { return fmt.Appendf(nil, "%.2f", float64(r)), nil }
func (l *lenient) UnmarshalText([]byte) error  { return nil }

// tag has both methods for text, and packed has only half of a binary codec.
type (
	tag    string
	packed struct{ N int }
)

func (tag) MarshalText() ([]byte, error)      { return nil, nil }
func (*tag) UnmarshalText([]byte) error       { return nil }
func (packed) MarshalBinary() ([]byte, error) { return nil, nil }

func TestAValueIsPlainDataOrHasABinaryCodec(t *testing.T) {
	for i, refused := range []bool{
		refuses[struct{ Last time.Time }](), refuses[[]time.Time](), refuses[*big.Int](), refuses[map[string][1]big.Int](),
		refuses[rounded](), refuses[[]lenient](), refuses[tag](), refuses[map[tag]int](), refuses[map[netip.Addr]int](),
		refuses[struct{ Raw json.RawMessage }](), refuses[packed](), refuses[[]span](), refuses[map[float64]int](),
	} {
		if !refused {
			t.Errorf("type %d is accepted", i)
		}
	}
	for i, refused := range []bool{
		refuses[bool](), refuses[time.Duration](), refuses[[]byte](), refuses[*[2]float32](), refuses[map[uint8][]string](),
		refuses[map[int]*struct{ N int }](), refuses[span](), refuses[netip.Addr](),
	} {
		if refused {
			t.Errorf("type %d is refused", i)
		}
	}
}

func TestAValueLosesNoFieldAtAnyDepth(t *testing.T) {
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
		refuses[*lossy](), refuses[[]lossy](), refuses[map[string]lossy](), refuses[struct{ In lossy }](), refuses[[]any](),
		refuses[shadowed](), refuses[[]shadowed](), refuses[[]renamed](), refuses[[]struct{ *Base }](),
		refuses[stamped](), refuses[[]stamped](), refuses[struct{ stamped }](), refuses[struct{ In *stamped }](), refuses[map[stamped]int](),
	} {
		if !refused {
			t.Errorf("type %d is accepted", i)
		}
	}
	if refuses[tree]() || refuses[day]() || refuses[map[string]struct{}]() {
		t.Error("a type that loses nothing is refused")
	}
}

func panics(_ context.Context, line string, emit func(string, int64)) error {
	if line == "2" {
		_ = []string{}[len(line)]
	}
	emit(line, 1)
	return nil
}

func TestPanicsFailTheBatch(t *testing.T) {
	_, _, err := run(t, Keyed("panics", panics, add), mapPhase, texts("1\n2\n3\n"))
	f := failure(t, err, retryable)
	if !strings.Contains(f.GetMessage(), "function panics panicked") || !strings.Contains(f.GetMessage(), "index out of range") ||
		!strings.Contains(f.GetDetail(), "faults_test.go") {
		t.Errorf("got %v", f)
	}
}

func TestPanicsOfACombiner(t *testing.T) {
	f := Keyed("angry", words, func(a, b int64) int64 { panic(errors.New("no sums today")) })
	_, _, err := run(t, f, mapPhase, texts("a a\n"))
	failure(t, err, retryable)
	one, _, err := run(t, f, mapPhase, texts("a\n"))
	if err != nil {
		t.Fatal(err)
	}
	in := texts()
	in.Format = pb.Format_FORMAT_ARROW
	in.Parts = append(in.Parts, one.part(), one.part())
	_, _, err = run(t, f, reducePhase, in)
	if got := failure(t, err, retryable); !strings.Contains(got.GetMessage(), "no sums today") || !strings.Contains(got.GetDetail(), "faults_test.go") {
		t.Errorf("got %v", got)
	}
}

func TestAFullDiskEndsTheFunction(t *testing.T) {
	full := errors.New("the disk is full")
	endless := Batch("endless", func(_ context.Context, _ *Input[string], emit func(string)) error {
		for {
			emit(strings.Repeat("x", 1000))
		}
	})
	out := &sink{fail: full}
	err := stepOf(t, endless, mapPhase).Run(t.Context(), &newAttempt(t).Attempt, texts("a\n"), out)
	if !errors.Is(err, full) {
		t.Errorf("got %v", err)
	}
}

func TestUnknownFunction(t *testing.T) {
	r, err := NewRegistry()
	if err != nil {
		t.Fatal(err)
	}
	err = New(&workpb.FunctionStep{Name: "none", Phase: mapPhase}, r).Run(t.Context(), &newAttempt(t).Attempt, texts(""), &sink{})
	failure(t, err, fatal)
}

func TestCancelledBetweenRecords(t *testing.T) {
	ctx, cancel := context.WithCancelCause(t.Context())
	stop := errors.New("revoked")
	f := Map("slow", func(_ context.Context, line string, emit func(string)) error { cancel(stop); return nil })
	out := &sink{}
	err := stepOf(t, f, mapPhase).Run(ctx, &newAttempt(t).Attempt, texts(strings.Repeat("a\n", 1<<20)), out)
	if !errors.Is(err, stop) {
		t.Errorf("got %v", err)
	}
}

func TestASlowFunctionSaysHowFarItIsAndIsStopped(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithCancelCause(t.Context())
		a, stop, calls := newAttempt(t), errors.New("revoked"), 0
		f := Map("slow", func(_ context.Context, line string, emit func(string)) error {
			time.Sleep(2 * pulse)
			if calls++; calls == 3 {
				cancel(stop)
			}
			return nil
		})
		err := stepOf(t, f, mapPhase).Run(ctx, &a.Attempt, texts("a\nb\nc\nd\ne\n"), &sink{})
		if !errors.Is(err, stop) || calls != 3 || a.records != 3 || a.bytes != 6 {
			t.Errorf("got %v after %d calls, and %d records of %d bytes", err, calls, a.records, a.bytes)
		}
	})
}

func TestAFunctionThatRunsForEverIsAbandoned(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		release := make(chan struct{})
		f := Map("stuck", func(_ context.Context, line string, emit func(string)) error {
			<-release
			emit("too late")
			return nil
		})
		ctx, cancel := context.WithTimeout(t.Context(), grace)
		defer cancel()
		a, out := newAttempt(t), &sink{}
		err := stepOf(t, f, mapPhase).Run(ctx, &a.Attempt, texts("a\n"), out)
		got := failure(t, err, pb.OutcomeClass_OUTCOME_CLASS_KILLED_TIME)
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

func TestAFunctionThatEmitsNothing(t *testing.T) {
	nothing := Keyed("nothing", func(context.Context, string, func(string, int64)) error { return nil }, add)
	if got := reduced(t, nothing, texts("a\n"), texts("b\n")); len(got) != 0 {
		t.Errorf("got %q", got)
	}
	out, _, err := run(t, Map("quiet", func(context.Context, string, func(string)) error { return nil }), mapPhase, texts("a\n"))
	if err != nil || out.text.Len() != 0 {
		t.Errorf("got %q, %v", out.text.String(), err)
	}
}
