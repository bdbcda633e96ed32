package function

import (
	"bytes"
	"context"
	"errors"
	"math"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/callspec"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/must"
)

func newCallable(t *testing.T, f Function) processor.Callable {
	return must.Get(NewRegistry(f)).Callables(2, t.TempDir())[f.Name()]
}

// runBundle returns the outcome of each item. The item "gone" counts as cancelled.
func runBundle(t *testing.T, c processor.Callable, encoding pb.ValueEncoding, items ...string) []*pb.CallOutcome {
	t.Helper()
	bundle := &workpb.CallBundle{}
	for i, item := range items {
		bundle.Items = append(bundle.Items, &workpb.CallItem{Id: uint64(i), Data: []byte(item), Encoding: encoding})
	}

	outcomes, reportCounts := make([]*pb.CallOutcome, len(items)), make([]int, len(items))
	c.RunBundle(t.Context(), processor.CallBundle{
		CallBundle:  bundle,
		IsCancelled: func(id uint64) bool { return items[id] == "gone" },
		Report: func(reported ...*workpb.ItemOutcome) {
			for _, o := range reported {
				outcomes[o.GetId()] = o.GetOutcome()
				reportCounts[o.GetId()]++
			}
		},
	})
	if slices.Min(reportCounts) != 1 || slices.Max(reportCounts) != 1 {
		t.Errorf("the items were reported %v times", reportCounts)
	}
	return outcomes
}

// wantOutcomes compares outcomes with their values joined by "|", with "!" and a part of a failure, or with "unstarted".
func wantOutcomes(t *testing.T, outcomes []*pb.CallOutcome, want ...string) {
	t.Helper()
	for i, outcome := range outcomes {
		got := string(bytes.Join(outcome.GetValues(), []byte("|")))
		if outcome == nil {
			got = "unstarted"
		}
		part, wantsFailure := strings.CutPrefix(want[i], "!")
		failure := outcome.GetFailure()
		if wantsFailure && (got != "" || !strings.Contains(failure.GetMessage(), part)) || !wantsFailure && (got != want[i] || failure != nil) {
			t.Errorf("item %d: got %q and the failure %q, want %q", i, got, failure.GetMessage(), want[i])
		}
	}
}

func TestMapCallable_GivesEachItemItsValuesOrFailure(t *testing.T) {
	c := newCallable(t, Map("f", func(_ context.Context, item []byte, emit func([]byte)) error {
		if len(item) == 0 {
			return nil
		}
		emit(item)
		switch string(item) {
		case "error":
			return errors.New("it broke")
		case "bad":
			return &BadRecord{"too short"}
		case "panic":
			panic("oh no")
		}
		item[0] = '#' // must not change the value that was emitted
		emit(item)
		return nil
	}))
	got := runBundle(t, c, callspec.Bytes, "a\n\xff\x00", "error", "bad", "panic", "", "gone", "z")
	wantOutcomes(t, got, "a\n\xff\x00|#\n\xff\x00", "!f failed: it broke", "!too short", "!f panicked: oh no", "", "unstarted", "z|#")
	if got[0].GetEncoding() != callspec.Bytes || !strings.Contains(got[3].GetFailure().GetDetail(), "callable_test.go") {
		t.Errorf("got the encoding %v and the stack %q", got[0].GetEncoding(), got[3].GetFailure().GetDetail())
	}
}

func TestMapCallable_FollowsRulesOfJSONJobs(t *testing.T) {
	type in struct {
		N  float64
		At time.Time
	}
	type out struct {
		Root float64 `csv:"root"`
		Year int     `json:"year"`
		Text string  `json:"text,omitempty"`
	}
	c := newCallable(t, Map("f", func(_ context.Context, r in, emit func(out)) error {
		emit(out{math.Sqrt(r.N), r.At.Year(), map[float64]string{9: "\xff"}[r.N]})
		return nil
	}))
	wantOutcomes(t, runBundle(t, c, callspec.JSON, "{\n\"n\": 4, \"at\": \"2026-01-02 03:04:05\"}", `{"n":-1}`, `{"n":null}`, `{"n":9}`, "null", ""),
		`{"root":2,"year":2026}`, `{"root":null,"year":1}`, "!n is null", "!not valid UTF-8", "!null is no record", "!unexpected end")

	pair := newCallable(t, Map("f", func(_ context.Context, r struct{ XY [2]int }, emit func(string)) error { emit("ok"); return nil }))
	wantOutcomes(t, runBundle(t, pair, callspec.JSON, `{"xy":[1,2]}`, `{"xy":[1,2,3]}`, `{"xy":[1]}`), "ok", "!has 3 elements", "!has 1 elements")

	text := newCallable(t, Map("f", func(_ context.Context, s string, emit func(string)) error { emit(s); return nil }))
	wantOutcomes(t, runBundle(t, text, callspec.JSON, `"a\nb"`, "123"), "a\nb", "!expected a string")
}

func TestMapCallable_StopsCollectingBeyondLimit(t *testing.T) {
	c := newCallable(t, Map("f", func(_ context.Context, _ string, emit func([]byte)) error {
		for range 100 {
			emit(make([]byte, 1<<20))
		}
		return nil
	}))
	if got := len(runBundle(t, c, callspec.Text, "a")[0].GetValues()); got != 3 {
		t.Errorf("%d values of 1 MiB were kept, want just enough to exceed the limit", got)
	}
}

func TestBatchCallable_HalvesUntilBadItemIsAlone(t *testing.T) {
	var sizes []int
	var folder string
	c := newCallable(t, Batch("f", func(_ context.Context, batch *Input[[]byte], emit func(string)) error {
		folder = must.Get(batch.TempDir())
		batch.AddToCounter("ignored", 1)
		items := slices.Collect(batch.All())
		sizes = append(sizes, len(items))
		for _, item := range items {
			if string(item) == "panic" {
				panic("oh no")
			}
			item[0]++ // the next try must not see this
			emit(string(item))
		}
		return nil
	}))
	wantOutcomes(t, runBundle(t, c, callspec.Bytes, "a", "gone", "c", "panic", "e", "f", "g", "h"), "b", "unstarted", "d", "!oh no", "f", "g", "h", "i")
	if want := []int{7, 3, 1, 2, 1, 1, 4}; !slices.Equal(sizes, want) {
		t.Errorf("the function received batches of %v items, want %v", sizes, want)
	}
	if _, err := os.Stat(folder); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("the temporary folder remains: %v", err)
	}
}

func TestBatchCallable_NeverTrustsFunctionThatMiscounts(t *testing.T) {
	count := newCallable(t, Batch("f", func(_ context.Context, batch *Input[string], emit func(string)) error {
		for _, word := range slices.Compact(slices.Sorted(batch.All())) {
			emit(word)
		}
		return nil
	}))
	wantOutcomes(t, runBundle(t, count, callspec.Text, "a", "a", "c", "b"), "a", "a", "c", "b")
	wantOutcomes(t, runBundle(t, count, callspec.Text, "z", "y"), "z", "y")

	// Three items give three values, but the first item has two of them.
	split := newCallable(t, Batch("f", func(_ context.Context, batch *Input[string], emit func(string)) error {
		for line := range batch.All() {
			for word := range strings.FieldsSeq(line) {
				emit(word)
			}
		}
		return nil
	}))
	wantOutcomes(t, runBundle(t, split, callspec.Text, "a b", "", "c"), "!emitted 2 values", "!emitted 0 values", "c")
}

func TestCallables_KeyedFunctionTakesNoItems(t *testing.T) {
	f := Keyed("f", func(context.Context, string, func(string, int)) error { return nil }, func(a, b int) int { return a + b })
	if got := newCallable(t, f).CallTraits().MaxItems; got != 0 {
		t.Errorf("a keyed function takes %d items", got)
	}
}
