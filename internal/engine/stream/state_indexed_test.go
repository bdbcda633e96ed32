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
	before := largeStateRows
	largeStateRows = math.MinInt64
	t.Cleanup(func() { largeStateRows = before })
}

// runningSumState is a test state that holds a running sum n, grouped by a window w and a key k.
type runningSumState struct {
	*queryState
	t testing.TB
}

func newSums(t testing.TB, keyType string, indexed bool) runningSumState {
	combine := &workpb.Step{Processor: &workpb.Step_Sql{Sql: &workpb.SqlStep{Query: "SELECT w, k, sum(n)::BIGINT AS n FROM batch GROUP BY 1, 2"}}}
	k, err := newQueryState(t.Context(), &workpb.StreamStep{
		Kept: []*workpb.Column{{Name: "w", Type: "BIGINT"}, {Name: "k", Type: keyType}, {Name: "n", Type: "BIGINT"}},
		Keys: 2, Combine: combine, Changes: true, Window: &workpb.Window{Start: "w"},
	}, duckdb.Options{})
	s := runningSumState{k, t}
	must.OK(s.t, err)
	t.Cleanup(func() { must.OK(s.t, k.close()) })
	k.mayUseIndex = indexed
	return s
}

func (s runningSumState) collect(rows processor.Records) (all sink.EpochResults) {
	for batch, err := range rows {
		must.OK(s.t, err)
		must.OK(s.t, all.WriteRecords(batch))
	}
	return all
}

// change runs a query, and adds the resulting rows to the state.
func (s runningSumState) change(query string, args ...any) {
	rows := s.collect(s.streamQuery(s.t.Context(), fmt.Sprintf(query, args...)))
	defer rows.Release()
	must.OK(s.t, s.addNewRows(s.t.Context(), rows.Records))
	must.OK(s.t, s.compactIfDue(s.t.Context()))
}

// take returns the totals of the pending groups.
func (s runningSumState) take() (totals [][]string) {
	rows := s.collect(s.takePendingGroups(s.t.Context()))
	defer rows.Release()
	must.OK(s.t, s.withRowsAttached(s.t.Context(), iterateBatches(rows.Records), func() (err error) {
		totals, err = s.db.Rows(s.t.Context(), "SELECT w, hash(k), sum(n)::BIGINT FROM "+duckdb.StreamFunctionName+"() GROUP BY w, k ORDER BY ALL")
		return err
	}))
	return totals
}

// restored saves the state to a checkpoint, and returns a new state that is loaded from it. It changes the old
// state between freezing and writing it, to check that the checkpoint is unaffected.
func (s runningSumState) restored(indexed bool) runningSumState {
	ctx := s.t.Context()
	pending, err := s.countPendingRows(ctx)
	must.OK(s.t, err)
	write, err := s.snapshot(ctx)
	must.OK(s.t, err)
	s.hasPendingGroups = false
	s.change("SELECT range AS w, NULL::%s AS k, 1000 AS n FROM range(9)", s.plan.GetKept()[1].GetType())
	must.OK(s.t, s.dropWindowsBefore(ctx, math.MaxInt64))
	var out bytes.Buffer
	must.OK(s.t, write(&out))
	next, k := newSums(s.t, s.plan.GetKept()[1].GetType(), indexed), bareDriver()
	k.state, k.startedInFirstLease, k.job.Spec.Source = next.queryState, false, &pb.Source{}
	must.OK(s.t, k.restoreCheckpoint(ctx, &checkpointReader{progress: &progress{PendingRows: pending}, body: bufio.NewReader(&out)}))
	return next
}

// The state must hold the same groups as a plain DuckDB table would, even if it is moved into groupstate.Groups, is
// restored from a checkpoint, or runs short of memory.
func TestGroupIndex_MatchesDuckDBTable(t *testing.T) {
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
			for _, s := range []runningSumState{got, want} {
				s.change("SELECT nullif(i %% 7, 6) AS w, if(i %% 11 > 0, %s, NULL) AS k, i - 99 AS n FROM (SELECT (hash(range, %d) %% 300)::BIGINT AS i FROM range(%d))", key[1], epoch, rows)
				if must.OK(s.t, s.dropWindowsBefore(ctx, int64(epoch/4))); touches {
					must.OK(s.t, s.markAllGroupsPending(ctx))
				}
			}
			if indexed := got.groupIndex != nil; indexed != (epoch < 9) {
				t.Fatalf("%s, epoch %d: indexed is %t", key[0], epoch, indexed)
			}
			switch epoch {
			case 3, 10:
				got = got.restored(epoch == 3)
			case 8:
				got.memoryBudget.guaranteedBytes = 1
				continue
			}
			if got, want := got.take(), want.take(); !reflect.DeepEqual(got, want) {
				t.Fatalf("%s, epoch %d: got %v, want %v", key[0], epoch, got, want)
			}
		}
	}
}

// newFilledState returns a state with some keys.
func newFilledState(t testing.TB, keys int, indexed bool) runningSumState {
	AlwaysLarge(t)
	s := newSums(t, "VARCHAR", indexed)
	for from := 0; from < keys; from += 100_000 {
		s.change("SELECT 0 AS w, 'user-' || range AS k, 1 AS n FROM range(%d, %d)", from, from+100_000)
		s.hasPendingGroups = false
	}
	return s
}

func TestGroupIndex_EpochScansFewRows(t *testing.T) {
	const keys, changed, epochs = 200_000, 100, 5
	s := newFilledState(t, keys, true)
	s.groupIndex.ScannedRows = 0
	for epoch := range epochs {
		s.change("SELECT 0 AS w, 'user-' || range AS k, 1 AS n FROM range(%d)", changed)
		if totals := s.take(); len(totals) != changed || totals[0][2] != fmt.Sprint(epoch+2) {
			t.Fatalf("epoch %d: %v", epoch, totals)
		}
	}
	if s.groupIndex.ScannedRows > 10*changed*epochs || s.rowCount != keys {
		t.Errorf("%d rows were visited, and %d are kept", s.groupIndex.ScannedRows, s.rowCount)
	}
}

func TestGroupIndex_LargeEpochsMoveStateToTable(t *testing.T) {
	AlwaysLarge(t)
	largeStateRows = 10
	s := newSums(t, "BIGINT", true)
	for epoch, c := range []struct {
		changed int
		indexed bool
	}{{100, false}, {1, true}, {100, true}, {100, false}, {100, false}, {1, true}} {
		s.change("SELECT 0 AS w, range AS k, (range = 0)::INT AS n FROM range(%d)", c.changed)
		totals := s.take()
		counted := slices.ContainsFunc(totals, func(row []string) bool { return row[2] == fmt.Sprint(epoch+1) })
		if indexed := s.groupIndex != nil; indexed != c.indexed || len(totals) != c.changed || !counted {
			t.Fatalf("epoch %d: indexed is %t, with the totals %v", epoch, indexed, totals)
		}
	}
}

// BenchmarkLargeState measures the time that an epoch spends on updating a large state, with and without
// groupstate.Groups.
func BenchmarkLargeState(b *testing.B) {
	for _, c := range []struct{ keys, changed int }{{200_000, 100}, {200_000, 50_000}, {5_000_000, 100}, {5_000_000, 50_000}} {
		for _, indexed := range []bool{false, true} {
			b.Run(fmt.Sprintf("keys=%d/changed=%d/indexed=%t", c.keys, c.changed, indexed), func(b *testing.B) {
				s := newFilledState(b, c.keys, indexed)
				for b.Loop() {
					s.change("SELECT 0 AS w, 'user-' || (hash(range, %d) %% %d) AS k, 1 AS n FROM range(%d)", rand.Int32(), c.keys, c.changed)
					rows := s.collect(s.takePendingGroups(b.Context()))
					rows.Release()
				}
				b.ReportMetric(float64(s.memoryBudget.usedBytes)/1e6, "keyed-MB")
			})
		}
	}
}
