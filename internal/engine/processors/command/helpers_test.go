package command

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// recordingOutput is an output that keeps what it is given.
type recordingOutput struct {
	bytes.Buffer
	records []string // rows as JSON
	fail    error
}

func (s *recordingOutput) Write(p []byte) (int, error) {
	if s.fail != nil {
		return 0, s.fail
	}
	return s.Buffer.Write(p)
}

func (s *recordingOutput) WriteRecords(batch arrow.RecordBatch) error {
	if keys := batch.Schema().Metadata().Keys(); len(keys) > 0 {
		return fmt.Errorf("the schema has metadata of its input: %v", keys)
	}
	for row := range int(batch.NumRows()) {
		var values []string
		for _, c := range batch.Columns() {
			values = append(values, c.ValueStr(row))
		}
		s.records = append(s.records, strings.Join(values, "|"))
	}
	return s.fail
}

// recordingAttempt records what a step reports.
type recordingAttempt struct {
	processor.Attempt
	mu             sync.Mutex
	records, bytes int64
	status         []string
	counters       map[string]int64
}

func newAttempt(t *testing.T) *recordingAttempt {
	a := &recordingAttempt{counters: map[string]int64{}}
	a.Attempt = processor.Attempt{
		JobID: "job-1", Stage: "count", BatchNumber: 7, AttemptNumber: 2, StartPosition: 100, Threads: 1, MemoryBytes: 1 << 26, TempDir: func() (string, error) { return t.TempDir(), nil },
		ReportRead: func(records, bytes int64) {
			a.mu.Lock()
			defer a.mu.Unlock()
			a.records, a.bytes = a.records+records, a.bytes+bytes
		},
		SetStatus: func(text string) {
			a.mu.Lock()
			defer a.mu.Unlock()
			a.status = append(a.status, text)
		},
		AddToCounter: func(name string, delta int64) {
			a.mu.Lock()
			defer a.mu.Unlock()
			a.counters[name] += delta
		},
		SkipBadRecord: func(bad *processor.BadRecord) error { return processor.Fatal("bad record: %s", bad.Reason) },
	}
	return a
}

func (a *recordingAttempt) counterSnapshot() map[string]int64 {
	a.mu.Lock()
	defer a.mu.Unlock()
	return maps.Clone(a.counters)
}

// linesInput returns an input of lines that don't come from a file.
func linesInput(parts ...string) processor.Input {
	in := processor.Input{Format: pb.Format_FORMAT_LINES, MaxRecordBytes: 1 << 20}
	for _, text := range parts {
		in.Parts = append(in.Parts, processor.Part{EstimatedBytes: int64(len(text)), OpenText: func(context.Context) (io.ReadCloser, error) {
			return io.NopCloser(strings.NewReader(text)), nil
		}})
	}
	return in
}

// fileInput returns an input that consists of one whole file with the given content, as package source would open it.
func fileInput(t *testing.T, name, content string, format pb.Format, csv *pb.Csv) processor.Input {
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
	plan := &workpb.Plan{Format: format, Csv: csv, Columns: sniffed.Columns}
	f := fragments[0]
	reader := source.NewReader(src, plan, source.Options{})
	return reader.StepInput([]*workpb.Split{{To: f.GetExtent(), Source: f}})
}

// newTestStep returns the step for a program with the given options.
func newTestStep(t *testing.T, options *pb.CommandOptions, argv ...string) processor.Step {
	t.Helper()
	s := New(&workpb.CommandStep{Argv: argv, Options: options}, nil)
	t.Cleanup(func() {
		if err := s.Close(); err != nil {
			t.Error(err)
		}
	})
	return s
}

// newShellStep returns the step for a shell script with the given options.
func newShellStep(t *testing.T, options *pb.CommandOptions, script string) processor.Step {
	t.Helper()
	if options == nil {
		options = &pb.CommandOptions{}
	}
	options.Shell = pb.Shell_SHELL_SH
	return newTestStep(t, options, script)
}

func runStep(t *testing.T, s processor.Step, in processor.Input) (string, error) {
	t.Helper()
	var out recordingOutput
	err := s.Run(t.Context(), &newAttempt(t).Attempt, in, &out)
	return out.String(), err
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
