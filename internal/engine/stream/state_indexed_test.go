//go:build cgo

package stream

import (
	"bufio"
	"bytes"
	"fmt"
	"math"
	"math/rand/v2"
	"reflect"
	"slices"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
)

// AlwaysLarge makes states of any size count as large during a test. The test must not run in parallel with
// others.
func AlwaysLarge(t testing.TB) {
	before := largeRows
	largeRows = math.MinInt64
	t.Cleanup(func() { largeRows = before })
}

// sums is a test state that holds a running sum n, grouped by a window w and a key k.
type sums struct {
	*kept
	t testing.TB
}

func newSums(t testing.TB, keyType string, indexed bool) sums {
	combine := &workpb.Step{Processor: &workpb.Step_Sql{Sql: &workpb.SqlStep{Query: "SELECT w, k, sum(n)::BIGINT AS n FROM batch GROUP BY 1, 2"}}}
	k, err := newKept(t.Context(), &workpb.StreamStep{
		Kept: []*workpb.Column{{Name: "w", Type: "BIGINT"}, {Name: "k", Type: keyType}, {Name: "n", Type: "BIGINT"}},
		Keys: 2, Combine: combine, Changes: true, Window: &workpb.Window{Start: "w"},
	}, duckdb.Options{})
	s := sums{k, t}
	must.OK(s.t, err)
	t.Cleanup(func() { must.OK(s.t, k.close()) })
	k.mayIndex = indexed
	return s
}

func (s sums) collect(rows processor.Records) (all sink.Results) {
	for batch, err := range rows {
		must.OK(s.t, err)
		must.OK(s.t, all.WriteRecords(batch))
	}
	return all
}

// change runs a query, and adds the resulting rows to the state.
func (s sums) change(query string, args ...any) {
	rows := s.collect(s.query(s.t.Context(), fmt.Sprintf(query, args...)))
	defer rows.Release()
	must.OK(s.t, s.add(s.t.Context(), rows.Records))
	must.OK(s.t, s.settle(s.t.Context()))
}

// take returns the totals of the pending groups.
func (s sums) take() (totals [][]string) {
	rows := s.collect(s.takePending(s.t.Context()))
	defer rows.Release()
	must.OK(s.t, s.attached(s.t.Context(), records(rows.Records), func() (err error) {
		totals, err = s.db.Rows(s.t.Context(), "SELECT w, hash(k), sum(n)::BIGINT FROM "+duckdb.StreamFunction+"() GROUP BY w, k ORDER BY ALL")
		return err
	}))
	return totals
}

// restored saves the state to a checkpoint, and returns a new state that is loaded from it. It changes the old
// state between freezing and writing it, to check that the checkpoint is unaffected.
func (s sums) restored(indexed bool) sums {
	ctx := s.t.Context()
	pending, err := s.pendingRows(ctx)
	must.OK(s.t, err)
	write, err := s.freeze(ctx)
	must.OK(s.t, err)
	s.pending = false
	s.change("SELECT range AS w, NULL::%s AS k, 1000 AS n FROM range(9)", s.plan.GetKept()[1].GetType())
	must.OK(s.t, s.drop(ctx, math.MaxInt64))
	var out bytes.Buffer
	must.OK(s.t, write(&out))
	next, k := newSums(s.t, s.plan.GetKept()[1].GetType(), indexed), bareDriver()
	k.kept, k.first, k.job.Spec.Source = next.kept, false, &pb.Source{}
	must.OK(s.t, k.load(ctx, &checkpoint{head: &progress{PendingRows: pending}, rest: bufio.NewReader(&out)}))
	return next
}

// The state must hold the same groups as a plain DuckDB table would, even if it is moved into keyed.Groups, is
// restored from a checkpoint, or runs short of memory.
func TestIndexedGroupsEqualTheTable(t *testing.T) {
	AlwaysLarge(t)
	keys := [][2]string{
		{"STRUCT(a BOOLEAN, b VARCHAR[])", "{a: nullif(i % 3, 2) = 0, b: [repeat('x', i), NULL, ''][:i % 4]}"},
		{"DOUBLE", "(['0', '-0', 'nan', '-nan', '1.5'][i % 5 + 1])::DOUBLE"},
		{"MAP(BIGINT, DECIMAL(30,2))", "MAP {i * 256: (50 - i)::DECIMAL(30,2)}"},
		{"TIMESTAMP WITH TIME ZONE", "to_timestamp(i - 9)"},
	}
	for seed, key := range keys[:longtest.Size(1, len(keys))] {
		r, ctx := rand.New(rand.NewPCG(uint64(seed), 1)), t.Context()
		got, want := newSums(t, key[0], true), newSums(t, key[0], false)
		for epoch := range 12 {
			rows, touches := 1+r.IntN(400), epoch == 5 || epoch == 11
			for _, s := range []sums{got, want} {
				s.change("SELECT nullif(i %% 7, 6) AS w, if(i %% 11 > 0, %s, NULL) AS k, i - 99 AS n FROM (SELECT (hash(range, %d) %% 300)::BIGINT AS i FROM range(%d))", key[1], epoch, rows)
				if must.OK(s.t, s.drop(ctx, int64(epoch/4))); touches {
					must.OK(s.t, s.touchAll(ctx))
				}
			}
			if indexed := got.groups != nil; indexed != (epoch < 9) {
				t.Fatalf("%s, epoch %d: indexed is %t", key[0], epoch, indexed)
			}
			switch epoch {
			case 3, 10:
				got = got.restored(epoch == 3)
			case 8:
				got.memory.own = 1
				continue
			}
			if got, want := got.take(), want.take(); !reflect.DeepEqual(got, want) {
				t.Fatalf("%s, epoch %d: got %v, want %v", key[0], epoch, got, want)
			}
		}
	}
}

// filled returns a state with some keys.
func filled(t testing.TB, keys int, indexed bool) sums {
	AlwaysLarge(t)
	s := newSums(t, "VARCHAR", indexed)
	for from := 0; from < keys; from += 100_000 {
		s.change("SELECT 0 AS w, 'user-' || range AS k, 1 AS n FROM range(%d, %d)", from, from+100_000)
		s.pending = false
	}
	return s
}

func TestAnEpochVisitsFewRows(t *testing.T) {
	const keys, changed, epochs = 200_000, 100, 5
	s := filled(t, keys, true)
	s.groups.Visited = 0
	for epoch := range epochs {
		s.change("SELECT 0 AS w, 'user-' || range AS k, 1 AS n FROM range(%d)", changed)
		if totals := s.take(); len(totals) != changed || totals[0][2] != fmt.Sprint(epoch+2) {
			t.Fatalf("epoch %d: %v", epoch, totals)
		}
	}
	if s.groups.Visited > 10*changed*epochs || s.rows != keys {
		t.Errorf("%d rows were visited, and %d are kept", s.groups.Visited, s.rows)
	}
}

func TestLargeEpochsLeaveTheIndex(t *testing.T) {
	AlwaysLarge(t)
	largeRows = 10
	s := newSums(t, "BIGINT", true)
	for epoch, c := range []struct {
		changed int
		indexed bool
	}{{100, false}, {1, true}, {100, true}, {100, false}, {100, false}, {1, true}} {
		s.change("SELECT 0 AS w, range AS k, (range = 0)::INT AS n FROM range(%d)", c.changed)
		totals := s.take()
		counted := slices.ContainsFunc(totals, func(row []string) bool { return row[2] == fmt.Sprint(epoch+1) })
		if indexed := s.groups != nil; indexed != c.indexed || len(totals) != c.changed || !counted {
			t.Fatalf("epoch %d: indexed is %t, with the totals %v", epoch, indexed, totals)
		}
	}
}

// BenchmarkLargeState measures the time that an epoch spends on updating a large state, with and without
// keyed.Groups.
func BenchmarkLargeState(b *testing.B) {
	for _, c := range []struct{ keys, changed int }{{200_000, 100}, {200_000, 50_000}, {5_000_000, 100}, {5_000_000, 50_000}} {
		for _, indexed := range []bool{false, true} {
			b.Run(fmt.Sprintf("keys=%d/changed=%d/indexed=%t", c.keys, c.changed, indexed), func(b *testing.B) {
				s := filled(b, c.keys, indexed)
				for b.Loop() {
					s.change("SELECT 0 AS w, 'user-' || (hash(range, %d) %% %d) AS k, 1 AS n FROM range(%d)", rand.Int32(), c.keys, c.changed)
					rows := s.collect(s.takePending(b.Context()))
					rows.Release()
				}
				b.ReportMetric(float64(s.memory.used)/1e6, "keyed-MB")
			})
		}
	}
}
