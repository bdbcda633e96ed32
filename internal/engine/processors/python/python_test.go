package python

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// pythonUnavailableErr is the reason why python3 doesn't run, or nil.
var pythonUnavailableErr error

func TestMain(m *testing.M) {
	var path []byte
	path, pythonUnavailableErr = exec.Command("python3", "-c", "import sys; print(sys.executable)").Output()
	if pythonUnavailableErr == nil {
		// Put the real interpreter first, because a version manager's python3 is a slow wrapper script.
		os.Setenv("PATH", filepath.Dir(strings.TrimSpace(string(path)))+":"+os.Getenv("PATH"))
	}
	os.Exit(m.Run())
}

// skipWithoutPython skips the test if python3 doesn't run.
func skipWithoutPython(t *testing.T) {
	t.Helper()
	if pythonUnavailableErr != nil {
		t.Skipf("SKIPPED: there is no python3: %v", pythonUnavailableErr)
	}
}

// testFunction holds a function under test, and the outcome of its batch.
type testFunction struct {
	processor.Step
	t             *testing.T
	path          string // the path of the module
	stage         string
	mu            sync.Mutex
	badRecords    []*processor.BadRecord
	maxBadRecords int // how many bad records may be skipped
	recordsRead   int64
	rowsWritten   int64
	out           bytes.Buffer
}

// newTestFunction makes a step from a module's text. The step calls the function `parse`, and writes its results as
// JSON lines.
func newTestFunction(t *testing.T, text string, options *pb.PythonOptions) *testFunction {
	t.Helper()
	return newTestFunctionFromStep(t, text, &workpb.PythonStep{Options: cmp.Or(options, &pb.PythonOptions{}), Json: !options.GetBatches()})
}

func newTestFunctionFromStep(t *testing.T, text string, step *workpb.PythonStep) *testFunction {
	t.Helper()
	skipWithoutPython(t)
	step.Options.Module = text
	// Detect async functions here, since there is no planner.
	step.Async = step.Async || strings.Contains(text, "async def parse") || strings.Contains(text, "async def __call__")
	c := &testFunction{t: t, path: filepath.Join(t.TempDir(), "clean.py")}
	step.Function = c.path + ":parse"
	c.Step = New(step, nil)
	t.Cleanup(func() {
		if err := c.Close(); err != nil {
			t.Error(err)
		}
	})
	return c
}

func (f *testFunction) newAttempt() *processor.Attempt {
	return &processor.Attempt{
		JobID: "job-1", Stage: f.stage, AttemptNumber: 1, Threads: 1,
		TempDir: func() (string, error) { return filepath.Dir(f.path), nil },
		ReportRead: func(records, _ int64) {
			f.mu.Lock()
			defer f.mu.Unlock()
			f.recordsRead += records
		},
		SkipBadRecord: func(bad *processor.BadRecord) error {
			f.mu.Lock()
			defer f.mu.Unlock()
			if f.badRecords = append(f.badRecords, bad); len(f.badRecords) > f.maxBadRecords {
				return processor.Fatal("%s:%d: %s", bad.File, bad.Offset, bad.Reason)
			}
			return nil
		},
	}
}

// Write collects output that is already JSON lines.
func (f *testFunction) Write(p []byte) (int, error) { return f.out.Write(p) }

// WriteRecords converts records to JSON lines, and collects them.
func (f *testFunction) WriteRecords(batch arrow.RecordBatch) error {
	f.rowsWritten += batch.NumRows()
	e, err := format.NewEncoder(pb.Format_FORMAT_JSON, &f.out, batch.Schema(), format.EncoderOptions{})
	return errors.Join(err, e.Write(batch), e.Close())
}

func (f *testFunction) run(in processor.Input) (string, error) {
	f.out.Reset()
	err := f.Run(f.t.Context(), f.newAttempt(), in, f)
	return f.out.String(), err
}

func (f *testFunction) expectOutput(in processor.Input, want string) {
	f.t.Helper()
	if got, err := f.run(in); err != nil || got != want {
		f.t.Errorf("got  %q\nwant %q\nerror: %v\n%s", got, want, err, failureDetail(err))
	}
}

// expectFailure runs a batch that must fail, and returns the failure.
func (f *testFunction) expectFailure(in processor.Input, class pb.OutcomeClass, parts ...string) *pb.Failure {
	f.t.Helper()
	_, err := f.run(in)
	var failure *processor.Failure
	if !errors.As(err, &failure) || failure.Class != class {
		f.t.Fatalf("want a failure of class %v, got %v", class, err)
	}
	for _, part := range parts {
		if !strings.Contains(failure.Detail.GetMessage()+"\n"+failure.Detail.GetDetail(), part) {
			f.t.Errorf("%q is not in:\n%s\n%s", part, failure.Detail.GetMessage(), failure.Detail.GetDetail())
		}
	}
	return failure.Detail
}

const (
	retryable  = pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE
	fatal      = pb.OutcomeClass_OUTCOME_CLASS_FATAL
	ineligible = pb.OutcomeClass_OUTCOME_CLASS_INELIGIBLE
)

// linesInput is an input of text in a file.
func linesInput(text string) processor.Input { return inputOf(pb.Format_FORMAT_LINES, text) }

func inputOf(format pb.Format, text string) processor.Input {
	return processor.Input{Format: format, MaxRecordBytes: 32 << 20, Parts: []processor.Part{{
		Name: "a.txt", Offset: 100, EstimatedBytes: int64(len(text)),
		OpenText: func(context.Context) (io.ReadCloser, error) { return io.NopCloser(strings.NewReader(text)), nil },
	}}}
}

func TestArguments_LinesArriveAsStrings(t *testing.T) {
	f := newTestFunction(t, `
def parse(line):
    if line.startswith("#"):
        return None
    if " " in line:
        return {"words": line.split(" "), "n": len(line)}
    return line.upper()
`, nil)
	for range 2 {
		f.expectOutput(linesInput("one\r\n# two\n\nthree fö\"ur"), `{"line":"ONE"}`+"\n"+`{"line":""}`+"\n"+`{"words":["three","fö\"ur"],"n":11}`+"\n")
	}
	if f.recordsRead != 8 {
		t.Errorf("%d records were read", f.recordsRead)
	}
}

func TestResults_MayBeYielded(t *testing.T) {
	longtest.Skip(t)
	f := newTestFunction(t, `
def parse(line):
    for i in range(int(line)):
        yield {"i": i}
`, nil)
	f.expectOutput(linesInput("2\n0\n1\n"), "{\"i\":0}\n{\"i\":1}\n{\"i\":0}\n")
	if got, err := f.run(linesInput("300000\n")); err != nil || strings.Count(got, "\n") != 300_000 {
		t.Errorf("%d lines, %v", strings.Count(got, "\n"), err)
	}
}

// failureDetail returns the details of a failure, apart from its message.
func failureDetail(err error) string {
	var f *processor.Failure
	errors.As(err, &f)
	if f == nil {
		return ""
	}
	return f.Detail.GetDetail()
}

func TestResults_AreUnaffectedByLaterMutation(t *testing.T) {
	f := newTestFunction(t, `
row = {"tags": []}
def parse(line):
    for i in range(2):
        row["i"] = i
        row["tags"].append(line)
        yield row
`, nil)
	f.expectOutput(linesInput("a\nb\n"), `{"tags":["a"],"i":0}
{"tags":["a","a"],"i":1}
{"tags":["a","a","b"],"i":0}
{"tags":["a","a","b","b"],"i":1}
`)
}
