package extsort

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"runtime"
	"slices"
	"strings"
	"testing"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"

	"github.com/millrace/millrace/internal/engine/processor"
)

func sumOptions(t testing.TB) Options[int64] {
	return Options[int64]{
		Codec: Codec[int64]{
			Fields: []arrow.Field{{Name: "value", Type: arrow.PrimitiveTypes.Int64}},
			Encode: func(values []int64) ([]arrow.Array, error) {
				return []arrow.Array{FixedWidthColumn(arrow.PrimitiveTypes.Int64, values)}, nil
			},
			Decode: func(columns []arrow.Array) ([]int64, error) { return FixedWidthValues[int64](columns[0]), nil },
		},
		Combine:     func(a, b int64) int64 { return a + b },
		MemoryBytes: 64 << 20, TempDir: fixedTempDir(t.TempDir()), Threads: 2,
	}
}

// concatOptions returns options that combine values by concatenation, so that a wrong order is visible.
func concatOptions(t testing.TB) Options[string] {
	return Options[string]{
		Codec: Codec[string]{
			Fields: []arrow.Field{{Name: "value", Type: arrow.BinaryTypes.String}},
			Encode: func(values []string) ([]arrow.Array, error) {
				b := array.NewStringBuilder(memory.DefaultAllocator)
				defer b.Release()
				b.AppendValues(values, nil)
				return []arrow.Array{b.NewArray()}, nil
			},
			Decode: func(columns []arrow.Array) ([]string, error) {
				c := columns[0].(*array.String)
				values := make([]string, c.Len())
				for i := range values {
					values[i] = strings.Clone(c.Value(i))
				}
				return values, nil
			},
			EstimateHeapBytes: func(v string) int { return len(v) },
		},
		Combine:     func(a, b string) string { return a + b },
		MemoryBytes: 64 << 20, TempDir: fixedTempDir(t.TempDir()), Threads: 2,
	}
}

type pair[V any] struct {
	key   string
	value V
}

// collectPairs returns an output function that decodes the record batches of a sorted stream, and appends their pairs
// to *into.
func collectPairs[V any](t testing.TB, o Options[V], into *[]pair[V]) func(arrow.RecordBatch) error {
	return func(batch arrow.RecordBatch) error {
		b, err := decodeBatch(batch, o.Codec)
		if err != nil {
			t.Error(err)
			return err
		}
		for i, v := range b.values {
			*into = append(*into, pair[V]{string(b.key(i)), v})
		}
		return nil
	}
}

func aggregatePairs[V any](t testing.TB, o Options[V], pairs []pair[V]) (g *Aggregator[V], sorted []pair[V]) {
	t.Helper()
	g = NewAggregator(o)
	for _, p := range pairs {
		g.Add(p.key, p.value)
	}
	if err := g.Finish(t.Context(), collectPairs(t, o, &sorted)); err != nil {
		t.Fatal(err)
	}
	return g, sorted
}

// referenceAggregate is the reference implementation: it combines the pairs with a map.
func referenceAggregate[V any](combine func(a, b V) V, pairs []pair[V]) []pair[V] {
	m := map[string]V{}
	for _, p := range pairs {
		if old, ok := m[p.key]; ok {
			m[p.key] = combine(old, p.value)
			continue
		}
		m[p.key] = p.value
	}
	var all []pair[V]
	for _, key := range slices.Sorted(maps.Keys(m)) {
		all = append(all, pair[V]{key, m[key]})
	}
	return all
}

// randomEdgeCaseKey returns a random key that is hard to sort. Such keys share prefixes, differ only in length, or
// contain zero bytes.
func randomEdgeCaseKey(r *rand.Rand) string {
	switch r.IntN(6) {
	case 0:
		return strings.Repeat("a", r.IntN(20))
	case 1:
		return strings.Repeat("\x00", r.IntN(12))
	case 2:
		return "prefix--" + strings.Repeat("\xff", r.IntN(3))
	case 3:
		return strings.Repeat("\xff", r.IntN(12))
	case 4:
		return fmt.Sprintf("%c%c%c", r.IntN(3), 'a'+r.IntN(3), r.IntN(3))
	}
	return fmt.Sprintf("key-%04d", r.IntN(5000))
}

func requireEqualPairs[V comparable](t testing.TB, got, want []pair[V]) {
	t.Helper()
	if len(got) != len(want) {
		t.Fatalf("%d keys, want %d", len(got), len(want))
	}
	for i := range got {
		if got[i] != want[i] {
			t.Fatalf("at %d: %q, want %q", i, fmt.Sprint(got[i]), fmt.Sprint(want[i]))
		}
	}
}

func TestAggregator_CombinesInMemory(t *testing.T) {
	r := rand.New(rand.NewPCG(1, 2))
	var pairs []pair[string]
	for i := range 100_000 {
		pairs = append(pairs, pair[string]{randomEdgeCaseKey(r), string(rune('a' + i%26))})
	}
	o := concatOptions(t)
	g, got := aggregatePairs(t, o, pairs)
	defer g.Close()
	requireEqualPairs(t, got, referenceAggregate(o.Combine, pairs))
	if len(g.spilledRuns) != 0 {
		t.Error("spilled though there was room")
	}
}

// TestOutputBatches_StayValidWhenRetained retains every batch, as a reader may, and checks them after the last one has
// arrived.
func TestOutputBatches_StayValidWhenRetained(t *testing.T) {
	o := sumOptions(t)
	var pairs []pair[int64]
	for i := range 3 * maxBatchRows {
		pairs = append(pairs, pair[int64]{fmt.Sprintf("%06d", i), int64(i)})
	}
	keep := func(batches *[]arrow.RecordBatch) func(arrow.RecordBatch) error {
		return func(batch arrow.RecordBatch) error {
			batch.Retain()
			*batches = append(*batches, batch)
			return nil
		}
	}
	var gathered, merged []arrow.RecordBatch
	g := NewAggregator(o)
	for _, p := range pairs {
		g.Add(p.key, p.value)
	}
	if err := g.Finish(t.Context(), keep(&gathered)); err != nil {
		t.Fatal(err)
	}
	g.Close()
	inputs := []processor.Records{inMemorySortedStream(t, o, pairs[:maxBatchRows]), inMemorySortedStream(t, o, pairs[maxBatchRows:])}
	if err := Merge(t.Context(), inputs, o, keep(&merged)); err != nil {
		t.Fatal(err)
	}
	for name, batches := range map[string][]arrow.RecordBatch{"gathered": gathered, "merged": merged} {
		var got []pair[int64]
		for _, batch := range batches {
			if err := collectPairs(t, o, &got)(batch); err != nil {
				t.Fatalf("%s: %v", name, err)
			}
		}
		requireEqualPairs(t, got, pairs)
	}
}

func TestAggregator_SpillsAtMemoryLimit(t *testing.T) {
	r := rand.New(rand.NewPCG(3, 4))
	var pairs []pair[int64]
	for range 150_000 {
		pairs = append(pairs, pair[int64]{fmt.Sprint("a long key to fill the arena ", r.IntN(100_000)), r.Int64N(100)})
	}
	o := sumOptions(t)
	o.MemoryBytes = 4 << 20
	g, got := aggregatePairs(t, o, pairs)
	requireEqualPairs(t, got, referenceAggregate(o.Combine, pairs))
	if len(g.spilledRuns) < 3 {
		t.Errorf("%d runs: the limit of memory is not kept", len(g.spilledRuns))
	}
	g.Close()
	if left, _ := os.ReadDir(resolveTempDir(o.TempDir)); len(left) != 0 {
		t.Errorf("%d runs are left behind", len(left))
	}
}

func TestAggregator_SpillsWhenValuesGrow(t *testing.T) {
	var pairs []pair[string]
	for i := range 5_000 {
		pairs = append(pairs, pair[string]{fmt.Sprint(i % 7), fmt.Sprintf("%01000d", i)})
	}
	o := concatOptions(t)
	o.MemoryBytes = 2 << 20
	g, got := aggregatePairs(t, o, pairs)
	defer g.Close()
	requireEqualPairs(t, got, referenceAggregate(o.Combine, pairs))
	if len(g.spilledRuns) < 3 {
		t.Errorf("%d runs: values grow past the limit of memory", len(g.spilledRuns))
	}
}

func TestOutputBatches_AreLimitedInBytes(t *testing.T) {
	o := concatOptions(t)
	g := NewAggregator(o)
	defer g.Close()
	for i := range 100 {
		g.Add(fmt.Sprint(i), strings.Repeat("x", 100_000))
	}
	err := g.Finish(t.Context(), func(batch arrow.RecordBatch) error {
		if batch.NumRows() > 25 {
			t.Errorf("a batch has %d rows of 100 kB", batch.NumRows())
		}
		return nil
	})
	if err != nil {
		t.Error(err)
	}
}

func TestAggregator_ReportsSpillError(t *testing.T) {
	o := sumOptions(t)
	o.MemoryBytes, o.TempDir = 1, fixedTempDir(resolveTempDir(o.TempDir)+"/absent")
	g := NewAggregator(o)
	defer g.Close()
	for i := range 200_000 {
		g.Add(fmt.Sprint(i), 1)
	}
	if !errors.Is(g.Err(), os.ErrNotExist) {
		t.Errorf("Err is %v", g.Err())
	}
	if err := g.Finish(t.Context(), nil); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("Finish says %v", err)
	}
}

// inMemorySortedStream keeps sorted batches in memory, as an input of a merge.
func inMemorySortedStream[V any](t testing.TB, o Options[V], pairs []pair[V]) processor.Records {
	var batches []arrow.RecordBatch
	g := NewAggregator(o)
	for _, p := range pairs {
		g.Add(p.key, p.value)
	}
	r, err := writeSpillRun(o.TempDir, func(out func(arrow.RecordBatch) error) error { return g.Finish(t.Context(), out) })
	if err != nil {
		t.Fatal(err)
	}
	for b := range r.records() {
		b.Retain()
		batches = append(batches, b)
	}
	return func(yield func(arrow.RecordBatch, error) bool) {
		for _, b := range batches {
			if !yield(b, nil) {
				return
			}
		}
	}
}

func testMerge(t *testing.T, r *rand.Rand, inputs, rows int) {
	o := concatOptions(t)
	var all []pair[string]
	var streams []processor.Records
	for range inputs {
		var pairs []pair[string]
		for range r.IntN(rows + 1) {
			pairs = append(pairs, pair[string]{randomEdgeCaseKey(r), string(rune('a' + r.IntN(26)))})
		}
		all = append(all, pairs...)
		streams = append(streams, inMemorySortedStream(t, o, pairs))
	}
	var got []pair[string]
	if err := Merge(t.Context(), streams, o, collectPairs(t, o, &got)); err != nil {
		t.Fatal(err)
	}
	requireEqualPairs(t, got, referenceAggregate(o.Combine, all))
}

func TestMerge_CombinesInInputOrder(t *testing.T) {
	r := rand.New(rand.NewPCG(5, 6))
	for _, inputs := range []int{0, 1, 2, 3, 7, 64, 65, 150} {
		testMerge(t, r, inputs, 200)
	}
	testMerge(t, r, 5, 20_000)
}

func TestMerge_SplitsKeyRangesAcrossThreads(t *testing.T) {
	o := sumOptions(t)
	o.Threads = 4
	var all []pair[int64]
	var streams []processor.Records
	for i := range 3 {
		var pairs []pair[int64]
		for j := range 50_000 {
			pairs = append(pairs, pair[int64]{fmt.Sprint(j * (i + 1)), 1})
		}
		all = append(all, pairs...)
		streams = append(streams, inMemorySortedStream(t, o, pairs))
	}
	var got []pair[int64]
	if err := Merge(t.Context(), streams, o, collectPairs(t, o, &got)); err != nil {
		t.Fatal(err)
	}
	requireEqualPairs(t, got, referenceAggregate(o.Combine, all))
}

func TestMerge_ReturnsFirstError(t *testing.T) {
	o := sumOptions(t)
	broken := errors.New("broken")
	fails := func(yield func(arrow.RecordBatch, error) bool) { yield(nil, broken) }
	good := inMemorySortedStream(t, o, []pair[int64]{{"a", 1}, {"b", 2}})
	if err := Merge(t.Context(), []processor.Records{good, fails}, o, func(arrow.RecordBatch) error { return nil }); !errors.Is(err, broken) {
		t.Errorf("a broken input gives %v", err)
	}
	if err := Merge(t.Context(), []processor.Records{good}, o, func(arrow.RecordBatch) error { return broken }); !errors.Is(err, broken) {
		t.Errorf("a broken output gives %v", err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if err := Merge(ctx, []processor.Records{good}, o, func(arrow.RecordBatch) error { return nil }); err == nil {
		t.Error("a cancelled merge succeeds")
	}
}

func TestMerge_RecoversPanic(t *testing.T) {
	o := sumOptions(t)
	one := []pair[int64]{{"a", 1}}
	streams := []processor.Records{inMemorySortedStream(t, o, one), inMemorySortedStream(t, o, one)}
	o.Combine = func(a, b int64) int64 { panic("no such sum") }
	err := Merge(t.Context(), streams, o, func(arrow.RecordBatch) error { return nil })
	var p *PanicError
	if !errors.As(err, &p) || p.Value != "no such sum" || !strings.Contains(string(p.Stack), "TestMerge_RecoversPanic") {
		t.Errorf("got %v", err)
	}
}

func TestMerge_FailsAfterGoexit(t *testing.T) {
	o := sumOptions(t)
	one := []pair[int64]{{"a", 1}}
	streams := []processor.Records{inMemorySortedStream(t, o, one), inMemorySortedStream(t, o, one)}
	o.Combine = func(a, b int64) int64 {
		runtime.Goexit()
		return 0
	}
	err := Merge(t.Context(), streams, o, func(arrow.RecordBatch) error { return nil })
	if err == nil || !strings.Contains(err.Error(), "runtime.Goexit") {
		t.Errorf("got %v", err)
	}
}

func TestMerge_RejectsMismatchedColumns(t *testing.T) {
	o, other := sumOptions(t), concatOptions(t)
	other.Codec.Fields = append(other.Codec.Fields, other.Codec.Fields...)
	err := Merge(t.Context(), []processor.Records{inMemorySortedStream(t, o, []pair[int64]{{"a", 1}})}, other, nil)
	var failure *processor.Failure
	if !errors.As(err, &failure) {
		t.Errorf("got %v", err)
	}
}

func FuzzKeysSortAsTheirBytes(f *testing.F) {
	for _, s := range []string{"", "a", "a\x00", "abcdefgh", "abcdefghi", "abcdefgh\x00", "\xff\xff\xff\xff\xff\xff\xff\xff\xff"} {
		f.Add(s, "abcdefgh")
		f.Add(s, s)
		f.Add("", s)
	}
	f.Fuzz(func(t *testing.T, a, b string) {
		got := cmp.Compare(keyPrefix(a), keyPrefix(b))
		if got == 0 {
			got = compareKeySuffixes([]byte(a), []byte(b))
		}
		if cmp.Compare(got, 0) != strings.Compare(a, b) {
			t.Errorf("%q against %q is %d", a, b, got)
		}
	})
}

func FuzzMergeAgainstAMap(f *testing.F) {
	f.Add(uint64(1), uint8(3), uint16(50), uint32(1<<20))
	f.Add(uint64(9), uint8(70), uint16(9), uint32(0))
	f.Fuzz(func(t *testing.T, seed uint64, inputs uint8, rows uint16, memory uint32) {
		testMerge(t, rand.New(rand.NewPCG(seed, uint64(memory))), int(inputs)%80, int(rows)%2000)
	})
}

// fixedTempDir returns a TempDir function for an existing folder.
func fixedTempDir(dir string) func() (string, error) {
	return func() (string, error) { return dir, nil }
}

func resolveTempDir(temp func() (string, error)) string {
	dir, _ := temp()
	return dir
}
