//go:build cgo

package sql

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// numberSequence is a stage output with the numbers [from, to) in the column n.
type numberSequence struct {
	from, to                int64
	err                     error // if set, the records end with this error
	totalScans, activeScans atomic.Int64
}

func (s *numberSequence) parts() []processor.Part {
	return []processor.Part{{EstimatedRows: s.to - s.from, EstimatedBytes: 8 * (s.to - s.from), Records: func(context.Context) processor.Records { return s.records }}}
}

func (s *numberSequence) records(yield func(arrow.RecordBatch, error) bool) {
	s.totalScans.Add(1)
	s.activeScans.Add(1)
	defer s.activeScans.Add(-1)
	b := array.NewRecordBuilder(memory.DefaultAllocator, arrow.NewSchema([]arrow.Field{{Name: "n", Type: arrow.PrimitiveTypes.Int64}}, nil))
	for n := s.from; n < s.to; n++ {
		b.Field(0).(*array.Int64Builder).Append(n)
		if (n%1000 == 0 || n+1 == s.to) && !yield(b.NewRecordBatch(), nil) {
			return
		}
	}
	if s.err != nil {
		yield(nil, s.err)
	}
}

func (s *numberSequence) input() processor.Input {
	return processor.Input{Format: pb.Format_FORMAT_ARROW, Parts: s.parts()}
}

// stageStep returns a step that runs a query over `batch` and the named tables, which hold stage outputs. Each
// table has the column n.
func stageStep(e *Engine, query string, names ...string) processor.Step {
	step := &workpb.SqlStep{Query: query, Columns: columns("n BIGINT"), Recursive: strings.HasPrefix(query, "WITH RECURSIVE")}
	for _, name := range names {
		step.Tables = append(step.Tables, &workpb.Table{Name: name, OfStages: true, Columns: columns("n INTEGER")})
	}
	return e.NewStep(step, nil)
}

func runWithReads(t *testing.T, step processor.Step, a *recordingAttempt, in processor.Input, reads ...processor.UpstreamInput) ([]string, error) {
	var out rowCollector
	a.UpstreamInputs = reads
	err := step.Run(t.Context(), &a.Attempt, in, &out)
	return out.rows, err
}

// Each batch sees its own rows of a table, however often the query scans it.
func TestTables_EachBatchSeesItsOwnPartition(t *testing.T) {
	longtest.Skip(t)
	e := NewEngine(Options{})
	defer e.Close()
	// Table a holds the numbers [5000, 20000) in the first batch, [7, 9) in the second, and nothing in the third.
	for query, want := range map[string][3]string{
		"SELECT count(*), sum(n) FROM batch JOIN a USING (n)":                                            {"5000|37497500", "2|15", "0|(null)"},
		"SELECT count(*) FROM a x JOIN a y ON x.n = y.n + 1":                                             {"14999", "1", "0"},
		"SELECT count(*) FROM batch x, batch y, a WHERE x.n = y.n AND y.n = a.n":                         {"5000", "2", "0"},
		"SELECT (SELECT max(n) FROM a), (SELECT max(n) FROM b), (SELECT min(n) FROM a)":                  {"19999|2|5000", "8|2|7", "(null)|2|(null)"},
		"SELECT typeof((FROM a LIMIT 1)), count(*) FROM (FROM a LIMIT 1)":                                {"INTEGER|1", "INTEGER|1", "INTEGER|0"},
		"WITH RECURSIVE r AS (SELECT 7 k UNION SELECT n + 1 FROM r, a WHERE n = k) SELECT max(k) FROM r": {"7", "9", "7"},
	} {
		step := stageStep(e, query, "a", "b")
		for i, rows := range []*numberSequence{{from: 5000, to: 20000}, {from: 7, to: 9}, {}} {
			for _, threads := range []int{1, 3} {
				a, read := newAttempt(t), processor.UpstreamInput{TableName: "a"}
				if a.Threads = threads; rows.to > 0 {
					read.Parts = rows.parts()
				}
				got, err := runWithReads(t, step, a, (&numberSequence{to: 10000}).input(), read, processor.UpstreamInput{TableName: "b", Parts: (&numberSequence{to: 3}).parts()})
				if err != nil || fmt.Sprint(got) != "["+want[i]+"]" || rows.activeScans.Load() != 0 {
					t.Errorf("%s, batch %d: got %v, %v, want %s; %d streams are open", query, i, got, err, want[i], rows.activeScans.Load())
				}
			}
		}
		defer step.Close()
	}
}

func TestTables_CountRowsOnceAndPropagateErrors(t *testing.T) {
	e := NewEngine(Options{})
	defer e.Close()
	step, a := stageStep(e, "SELECT count(*) FROM batch JOIN a x USING (n) JOIN a y ON x.n = y.n + 1", "a"), newAttempt(t)
	defer step.Close()
	rows := &numberSequence{to: 5000}
	got, err := runWithReads(t, step, a, (&numberSequence{to: 10}).input(), processor.UpstreamInput{TableName: "a", Parts: rows.parts()})
	if wantRows(t, got, err, "9"); a.records != 5010 || a.bytes != 8*5010 {
		t.Errorf("the batch has read %d records and %d bytes", a.records, a.bytes)
	}
	rows.err = errors.New("the store is away")
	if _, err := runWithReads(t, step, a, (&numberSequence{to: 10}).input(), processor.UpstreamInput{TableName: "a", Parts: rows.parts()}); err != rows.err {
		t.Errorf("got %v", err)
	}
}

// A broadcast table is read once and kept for later batches. It is not kept if the stage has only one batch.
func TestTables_BroadcastIsKeptBetweenBatches(t *testing.T) {
	e := NewEngine(Options{BroadcastCacheBytes: 1 << 20})
	defer e.Close()
	step, other := stageStep(e, "SELECT count(*) FROM batch JOIN a USING (n)", "a"), stageStep(e, "SELECT count(*) FROM duckdb_tables()")
	defer other.Close()
	for _, c := range []struct {
		rows, bytes, opened int64
		only                bool
	}{{3, 1, 1, false}, {4, 1, 1, false}, {5, 1, 2, true}, {6, 1 << 30, 1, false}, {7, 1, 1, false}} {
		rows := &numberSequence{to: c.rows}
		for range 2 {
			a, read := newAttempt(t), processor.UpstreamInput{TableName: "a", BroadcastID: fmt.Sprint(c.rows), Parts: rows.parts()}
			a.IsOnlyBatch, read.Parts[0].EstimatedBytes = c.only, c.bytes
			got, err := runWithReads(t, step, a, (&numberSequence{to: 10}).input(), read)
			wantRows(t, got, err, fmt.Sprint(c.rows))
		}
		if rows.totalScans.Load() != c.opened {
			t.Errorf("%+v: the table was read %d times", c, rows.totalScans.Load())
		}
	}
	got, err := runWithReads(t, other, newAttempt(t), (&numberSequence{to: 1}).input())
	wantRows(t, got, err, "1")
	step.Close()
	got, err = runWithReads(t, other, newAttempt(t), (&numberSequence{to: 1}).input())
	wantRows(t, got, err, "0")
}

// DuckDB plans with the sizes of the current batch and its tables, not with the sizes from the previous batch.
func TestTables_JoinUsesCurrentCardinalities(t *testing.T) {
	e, path := NewEngine(Options{}), filepath.Join(t.TempDir(), "n.parquet")
	defer e.Close()
	db, err := duckdb.OpenUnrestricted()
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	if err := db.Exec(t.Context(), "COPY (SELECT range AS n FROM range(90000)) TO "+duckdb.QuoteString(path)); err != nil {
		t.Fatal(err)
	}
	split := processor.Input{Format: pb.Format_FORMAT_PARQUET, Parts: []processor.Part{{Name: path, FromRow: 100, ToRow: 421, CheckUnchanged: func() error { return nil }}}}
	step := stageStep(e, "EXPLAIN (FORMAT json) FROM batch JOIN a USING (n)", "a")
	defer step.Close()
	for _, c := range []struct {
		in          processor.Input
		batch, rows int64
	}{{(&numberSequence{to: 77}).input(), 77, 555}, {(&numberSequence{to: 9999}).input(), 9999, 33}, {split, 321, 44}} {
		got, err := runWithReads(t, step, newAttempt(t), c.in, processor.UpstreamInput{TableName: "a", Parts: (&numberSequence{to: c.rows}).parts()})
		for _, rows := range []int64{c.batch, c.rows} {
			if want := fmt.Sprintf(`"Estimated Cardinality": "%d"`, rows); err != nil || !strings.Contains(got[0], want) {
				t.Errorf("no %s in %v: %v", want, got, err)
			}
		}
	}
}

// If a stage has only one batch, each scan of a text table converts only the columns that this scan needs.
func TestTables_TextScanDecodesOnlyNeededColumns(t *testing.T) {
	path, cols := filepath.Join(t.TempDir(), "t.csv"), columns("n BIGINT", "bad BIGINT", "m BIGINT")
	if err := os.WriteFile(path, []byte("1,x,2\n2,3,4\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	info, err := os.Stat(path)
	if err != nil {
		t.Fatal(err)
	}
	file := &workpb.Fragment{Path: path, SizeBytes: info.Size(), Extent: info.Size(), ModifiedUnixNanos: info.ModTime().UnixNano()}
	tables := []*workpb.Table{{
		Name: "t", Source: &pb.Source{Files: []string{path}}, Columns: cols,
		Files: &workpb.Plan{Format: pb.Format_FORMAT_CSV, Csv: plainCSV(), Columns: cols, Fragments: []*workpb.Fragment{file}},
	}}
	a := newAttempt(t)
	a.IsOnlyBatch = true
	got, err := runSQL(t, a, &workpb.SqlStep{Query: "SELECT x.n, y.m, (SELECT count(*) FROM t) FROM t x JOIN t y ON x.m = y.n", Tables: tables}, linesInput(textPart("in", 0, "a\n")))
	wantRows(t, got, err, "1|4|2")
	_, err = runSQL(t, a, &workpb.SqlStep{Query: "SELECT sum(bad) FROM t", Tables: tables}, linesInput(textPart("in", 0, "a\n")))
	if f, _ := errors.AsType[*processor.Failure](err); f == nil || !f.IsInSideTable || !strings.Contains(f.Error(), " at offset 0: ") {
		t.Errorf("got %v", err)
	}
}
