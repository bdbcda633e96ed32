//go:build cgo

package sql

import (
	"context"
	"fmt"
	"io"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// columns builds a column from each "name TYPE" string.
func columns(pairs ...string) []*workpb.Column {
	list := make([]*workpb.Column, len(pairs))
	for i, pair := range pairs {
		name, kind, _ := strings.Cut(pair, " ")
		list[i] = &workpb.Column{Name: name, Type: kind}
	}
	return list
}

// textPart is a part that holds text.
func textPart(name string, offset int64, text string) processor.Part {
	open := func(context.Context) (io.ReadCloser, error) { return io.NopCloser(strings.NewReader(text)), nil }
	return processor.Part{Name: name, UserPath: name, HivePartitionPath: filepath.Dir(name), Offset: offset, EstimatedBytes: int64(len(text)), ToRow: -1, OpenText: open, OpenTextWithHeader: open}
}

// rowCollector is an output that keeps rows as text.
type rowCollector struct {
	rows   []string
	schema *arrow.Schema
}

func (c *rowCollector) Write(p []byte) (int, error) {
	return 0, fmt.Errorf("no bytes are written by SQL")
}

func (c *rowCollector) WriteRecords(batch arrow.RecordBatch) error {
	c.schema = batch.Schema()
	for i := range int(batch.NumRows()) {
		cells := make([]string, batch.NumCols())
		for j, column := range batch.Columns() {
			cells[j] = strings.Clone(column.ValueStr(i))
		}
		c.rows = append(c.rows, strings.Join(cells, "|"))
	}
	return nil
}

// recordingAttempt is an attempt that records what the step reports.
type recordingAttempt struct {
	processor.Attempt
	lock           sync.Mutex
	records, bytes int64
	badRecords     []*processor.BadRecord
	maxBadRecords  int // bad records that may be skipped
}

func newAttempt(t *testing.T) *recordingAttempt {
	a := &recordingAttempt{}
	a.Attempt = processor.Attempt{
		Threads: 1, MemoryBytes: 256 << 20,
		ReportRead: func(records, bytes int64) {
			a.lock.Lock()
			defer a.lock.Unlock()
			a.records += records
			a.bytes += bytes
		},
		SkipBadRecord: func(bad *processor.BadRecord) error {
			a.lock.Lock()
			defer a.lock.Unlock()
			a.badRecords = append(a.badRecords, bad)
			if len(a.badRecords) > a.maxBadRecords {
				return processor.Fatal("bad record in %s at %d: %s", bad.File, bad.Offset, bad.Reason)
			}
			return nil
		},
	}
	return a
}

// newStep makes a step for a query, with its own DuckDB instances.
func newStep(s *workpb.SqlStep, o Options) (processor.Step, error) {
	return NewEngine(o).NewStep(s, nil), nil
}

// runQuery runs a query over one batch, in a new step.
func runQuery(t *testing.T, a *recordingAttempt, query string, in processor.Input) ([]string, error) {
	t.Helper()
	return runSQL(t, a, &workpb.SqlStep{Query: query, Recursive: strings.HasPrefix(query, "WITH RECURSIVE")}, in)
}

// runSQL is like runQuery, for a step that may read files anywhere.
func runSQL(t *testing.T, a *recordingAttempt, s *workpb.SqlStep, in processor.Input) ([]string, error) {
	t.Helper()
	step, err := newStep(s, Options{TempDir: t.TempDir()})
	if err != nil {
		t.Fatal(err)
	}
	defer step.Close()
	a.MaySkipBadRecords = a.maxBadRecords > 0
	var out rowCollector
	err = step.Run(t.Context(), &a.Attempt, in, &out)
	return out.rows, err
}

// csvInput returns a CSV input with the given parts.
func csvInput(cols []*workpb.Column, parts ...processor.Part) processor.Input {
	return processor.Input{Format: pb.Format_FORMAT_CSV, Csv: plainCSV(), Columns: cols, MaxRecordBytes: 1 << 20, Parts: parts}
}

// jsonInput returns a JSON lines input with the given parts.
func jsonInput(cols []*workpb.Column, parts ...processor.Part) processor.Input {
	return processor.Input{Format: pb.Format_FORMAT_JSON, Columns: cols, MaxRecordBytes: 1 << 20, Parts: parts}
}

// linesInput returns an input of text lines with the given parts.
func linesInput(parts ...processor.Part) processor.Input {
	return processor.Input{Format: pb.Format_FORMAT_LINES, MaxRecordBytes: 1 << 20, Parts: parts}
}

// wantRows compares rows.
func wantRows(t *testing.T, got []string, err error, want ...string) {
	t.Helper()
	if err != nil {
		t.Fatalf("the query failed: %v", err)
	}
	if g, w := strings.Join(got, "\n"), strings.Join(want, "\n"); g != w {
		t.Errorf("rows:\n%s\nwant:\n%s", g, w)
	}
}

// plainCSV is the dialect of RFC 4180, without a header.
func plainCSV() *pb.Csv {
	return &pb.Csv{Delimiter: new(","), Quote: new(`"`), Escape: new(`"`), Header: new(false), Strict: new(true)}
}
