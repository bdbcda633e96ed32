package function

import (
	"context"
	"errors"
	"io"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

const (
	mapPhase     = workpb.FunctionPhase_FUNCTION_PHASE_MAP
	combinePhase = workpb.FunctionPhase_FUNCTION_PHASE_COMBINE
	reducePhase  = workpb.FunctionPhase_FUNCTION_PHASE_REDUCE

	retryable = pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE
	fatal     = pb.OutcomeClass_OUTCOME_CLASS_FATAL
)

// recordingOutput is an output that keeps everything written to it.
type recordingOutput struct {
	text    strings.Builder
	batches []arrow.RecordBatch
	fail    error
}

func (s *recordingOutput) Write(p []byte) (int, error) {
	if s.fail != nil {
		return 0, s.fail
	}
	return s.text.Write(p)
}

func (s *recordingOutput) WriteRecords(batch arrow.RecordBatch) error {
	// Copy the batch, because it may share memory that the writer reuses.
	s.batches = append(s.batches, cloneBatch(batch))
	return s.fail
}

// rows formats the records, one line each.
func (s *recordingOutput) rows() []string {
	var rows []string
	for _, b := range s.batches {
		for row := range int(b.NumRows()) {
			rows = append(rows, rowText(b, row))
		}
	}
	return rows
}

// rowText formats a row as text.
func rowText(batch arrow.RecordBatch, row int) string {
	values := make([]string, batch.NumCols())
	for i, c := range batch.Columns() {
		values[i] = c.ValueStr(row)
	}
	return strings.Join(values, ",")
}

func (s *recordingOutput) part() processor.Part {
	return processor.Part{Records: func(context.Context) processor.Records {
		return func(yield func(arrow.RecordBatch, error) bool) {
			for _, b := range s.batches {
				if !yield(b, nil) {
					return
				}
			}
		}
	}}
}

// recordingAttempt records what a function reports.
type recordingAttempt struct {
	processor.Attempt
	mu             sync.Mutex
	records, bytes int64
	status         []string
	counters       map[string]int64
	bad            []*processor.BadRecord
	maySkip        int
}

func newAttempt(t testing.TB) *recordingAttempt {
	a := &recordingAttempt{counters: map[string]int64{}}
	locked := func(f func()) { a.mu.Lock(); defer a.mu.Unlock(); f() }
	a.Attempt = processor.Attempt{
		JobID: "job-1", Stage: "count", BatchNumber: 7, AttemptNumber: 2, StartPosition: 100, EndPosition: 200,
		Threads: 2, MemoryBytes: 64 << 20, TempDir: func() (string, error) { return t.TempDir(), nil },
		ReportRead:   func(records, bytes int64) { locked(func() { a.records, a.bytes = a.records+records, a.bytes+bytes }) },
		SetStatus:    func(text string) { locked(func() { a.status = append(a.status, text) }) },
		AddToCounter: func(name string, delta int64) { locked(func() { a.counters[name] += delta }) },
		SkipBadRecord: func(bad *processor.BadRecord) (err error) {
			locked(func() {
				if a.bad = append(a.bad, bad); len(a.bad) > a.maySkip {
					err = processor.Fatal("bad record: %s", bad.Reason)
				}
			})
			return err
		},
	}
	return a
}

func (a *recordingAttempt) counterSnapshot() map[string]int64 {
	a.mu.Lock()
	defer a.mu.Unlock()
	return maps.Clone(a.counters)
}

func linesInput(parts ...string) processor.Input {
	in := processor.Input{Format: pb.Format_FORMAT_LINES, MaxRecordBytes: 1 << 24}
	for _, text := range parts {
		in.Parts = append(in.Parts, processor.Part{EstimatedBytes: int64(len(text)), OpenText: func(context.Context) (io.ReadCloser, error) {
			return io.NopCloser(strings.NewReader(text)), nil
		}})
	}
	return in
}

// fileInput returns an input that consists of one whole file, as package source would read it. For CSV, the first
// line holds the column names.
func fileInput(t *testing.T, name, content string) processor.Input {
	t.Helper()
	path := filepath.Join(t.TempDir(), name)
	if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
		t.Fatal(err)
	}
	src := &pb.Source{Files: []string{path}}
	fragments, err := source.List(t.Context(), src, source.Options{})
	if err != nil {
		t.Fatal(err)
	}
	sniffed, err := source.Sniff(t.Context(), src, fragments, source.Options{})
	if err != nil {
		t.Fatal(err)
	}
	plan := &workpb.Plan{Format: sniffed.Format, Csv: &pb.Csv{Header: new(true)}, Columns: sniffed.Columns}
	for _, line := range sniffed.CSVFirstLines {
		for _, name := range strings.Split(line, ",") {
			plan.Columns = append(plan.Columns, &workpb.Column{Name: name, Type: "VARCHAR"})
		}
	}
	return source.NewReader(src, plan, source.Options{}).StepInput([]*workpb.Split{{To: fragments[0].GetExtent(), Source: fragments[0]}})
}

func newPhaseStep(t testing.TB, f Function, p workpb.FunctionPhase) processor.Step {
	t.Helper()
	r, err := NewRegistry(f)
	if err != nil {
		t.Fatal(err)
	}
	return New(&workpb.FunctionStep{Name: f.Name(), Phase: p}, r)
}

// runPhase runs a phase of a function.
func runPhase(t testing.TB, f Function, p workpb.FunctionPhase, in processor.Input) (*recordingOutput, *recordingAttempt, error) {
	t.Helper()
	out, a := &recordingOutput{}, newAttempt(t)
	err := newPhaseStep(t, f, p).Run(t.Context(), &a.Attempt, in, out)
	return out, a, err
}

// runAllKeyedPhases runs all phases of a keyed function. Each input is one batch.
func runAllKeyedPhases(t testing.TB, f Function, batches ...processor.Input) []string {
	t.Helper()
	combine := processor.Input{Format: pb.Format_FORMAT_ARROW}
	reduce := processor.Input{Format: pb.Format_FORMAT_ARROW}
	for i, in := range batches {
		out, _, err := runPhase(t, f, mapPhase, in)
		if err != nil {
			t.Fatal(err)
		}
		if i < 2 { // merge the first two outputs before the rest
			combine.Parts = append(combine.Parts, out.part())
			continue
		}
		reduce.Parts = append(reduce.Parts, out.part())
	}
	merged, _, err := runPhase(t, f, combinePhase, combine)
	if err != nil {
		t.Fatal(err)
	}
	reduce.Parts = append([]processor.Part{merged.part()}, reduce.Parts...)
	out, _, err := runPhase(t, f, reducePhase, reduce)
	if err != nil {
		t.Fatal(err)
	}
	if got := slices.Concat(runThroughExchange(t, f, batches...)...); !slices.Equal(got, out.rows()) {
		t.Errorf("an exchange gives %q, and a merge %q", got, out.rows())
	}
	return out.rows()
}

func requireFailure(t *testing.T, err error, class pb.OutcomeClass) *pb.Failure {
	t.Helper()
	var f *processor.Failure
	if !errors.As(err, &f) {
		t.Fatalf("want a failure of class %v, got %v", class, err)
	}
	if f.Class != class {
		t.Fatalf("class is %v, want %v: %v", f.Class, class, err)
	}
	return f.Detail
}
