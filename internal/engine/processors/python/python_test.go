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

// noPython is the reason why python3 doesn't run, or nil.
var noPython error

func TestMain(m *testing.M) {
	var path []byte
	path, noPython = exec.Command("python3", "-c", "import sys; print(sys.executable)").Output()
	if noPython == nil {
		// Put the real interpreter first, because a version manager's python3 is a slow wrapper script.
		os.Setenv("PATH", filepath.Dir(strings.TrimSpace(string(path)))+":"+os.Getenv("PATH"))
	}
	os.Exit(m.Run())
}

// needPython skips the test if python3 doesn't run.
func needPython(t *testing.T) {
	t.Helper()
	if noPython != nil {
		t.Skipf("SKIPPED: there is no python3: %v", noPython)
	}
}

// call holds a function under test, and the outcome of its batch.
type call struct {
	processor.Step
	t     *testing.T
	path  string // the path of the module
	stage string
	mu    sync.Mutex
	bad   []*processor.BadRecord
	most  int // how many bad records may be skipped
	read  int64
	rows  int64
	out   bytes.Buffer
}

// module makes a step from a module's text. The step calls the function `parse`, and writes its results as JSON
// lines.
func module(t *testing.T, text string, options *pb.PythonOptions) *call {
	t.Helper()
	return moduleStep(t, text, &workpb.PythonStep{Options: cmp.Or(options, &pb.PythonOptions{}), Json: !options.GetBatches()})
}

func moduleStep(t *testing.T, text string, step *workpb.PythonStep) *call {
	t.Helper()
	needPython(t)
	step.Options.Module = text
	// Detect async functions here, since there is no planner.
	step.Async = step.Async || strings.Contains(text, "async def parse") || strings.Contains(text, "async def __call__")
	c := &call{t: t, path: filepath.Join(t.TempDir(), "clean.py")}
	step.Function = c.path + ":parse"
	c.Step = New(step, nil)
	t.Cleanup(func() {
		if err := c.Close(); err != nil {
			t.Error(err)
		}
	})
	return c
}

func (c *call) attempt() *processor.Attempt {
	return &processor.Attempt{
		JobID: "job-1", Stage: c.stage, Number: 1, Threads: 1,
		TempDir: func() (string, error) { return filepath.Dir(c.path), nil },
		Read: func(records, _ int64) {
			c.mu.Lock()
			defer c.mu.Unlock()
			c.read += records
		},
		Skip: func(bad *processor.BadRecord) error {
			c.mu.Lock()
			defer c.mu.Unlock()
			if c.bad = append(c.bad, bad); len(c.bad) > c.most {
				return processor.Fatal("%s:%d: %s", bad.File, bad.Offset, bad.Reason)
			}
			return nil
		},
	}
}

// Write collects output that is already JSON lines.
func (c *call) Write(p []byte) (int, error) { return c.out.Write(p) }

// WriteRecords converts records to JSON lines, and collects them.
func (c *call) WriteRecords(batch arrow.RecordBatch) error {
	c.rows += batch.NumRows()
	e, err := format.NewEncoder(pb.Format_FORMAT_JSON, &c.out, batch.Schema(), format.EncoderOptions{})
	return errors.Join(err, e.Write(batch), e.Close())
}

func (c *call) run(in processor.Input) (string, error) {
	c.out.Reset()
	err := c.Run(c.t.Context(), c.attempt(), in, c)
	return c.out.String(), err
}

func (c *call) gives(in processor.Input, want string) {
	c.t.Helper()
	if got, err := c.run(in); err != nil || got != want {
		c.t.Errorf("got  %q\nwant %q\nerror: %v\n%s", got, want, err, detail(err))
	}
}

// fails runs a batch that must fail, and returns the failure.
func (c *call) fails(in processor.Input, class pb.OutcomeClass, parts ...string) *pb.Failure {
	c.t.Helper()
	_, err := c.run(in)
	var f *processor.Failure
	if !errors.As(err, &f) || f.Class != class {
		c.t.Fatalf("want a failure of class %v, got %v", class, err)
	}
	for _, part := range parts {
		if !strings.Contains(f.Detail.GetMessage()+"\n"+f.Detail.GetDetail(), part) {
			c.t.Errorf("%q is not in:\n%s\n%s", part, f.Detail.GetMessage(), f.Detail.GetDetail())
		}
	}
	return f.Detail
}

const (
	retryable  = pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE
	fatal      = pb.OutcomeClass_OUTCOME_CLASS_FATAL
	ineligible = pb.OutcomeClass_OUTCOME_CLASS_INELIGIBLE
)

// lines is an input of text in a file.
func lines(text string) processor.Input { return inputOf(pb.Format_FORMAT_LINES, text) }

func inputOf(format pb.Format, text string) processor.Input {
	return processor.Input{Format: format, MaxRecordBytes: 32 << 20, Parts: []processor.Part{{
		Name: "a.txt", Offset: 100, Bytes: int64(len(text)),
		Open: func(context.Context) (io.ReadCloser, error) { return io.NopCloser(strings.NewReader(text)), nil },
	}}}
}

func TestLinesAreTexts(t *testing.T) {
	f := module(t, `
def parse(line):
    if line.startswith("#"):
        return None
    if " " in line:
        return {"words": line.split(" "), "n": len(line)}
    return line.upper()
`, nil)
	for range 2 {
		f.gives(lines("one\r\n# two\n\nthree fö\"ur"), `{"line":"ONE"}`+"\n"+`{"line":""}`+"\n"+`{"words":["three","fö\"ur"],"n":11}`+"\n")
	}
	if f.read != 8 {
		t.Errorf("%d records were read", f.read)
	}
}

func TestFunctionMayYield(t *testing.T) {
	longtest.Skip(t)
	f := module(t, `
def parse(line):
    for i in range(int(line)):
        yield {"i": i}
`, nil)
	f.gives(lines("2\n0\n1\n"), "{\"i\":0}\n{\"i\":1}\n{\"i\":0}\n")
	if got, err := f.run(lines("300000\n")); err != nil || strings.Count(got, "\n") != 300_000 {
		t.Errorf("%d lines, %v", strings.Count(got, "\n"), err)
	}
}

// detail returns the details of a failure, apart from its message.
func detail(err error) string {
	var f *processor.Failure
	errors.As(err, &f)
	if f == nil {
		return ""
	}
	return f.Detail.GetDetail()
}

func TestResultsMayChangeAfterwards(t *testing.T) {
	f := module(t, `
row = {"tags": []}
def parse(line):
    for i in range(2):
        row["i"] = i
        row["tags"].append(line)
        yield row
`, nil)
	f.gives(lines("a\nb\n"), `{"tags":["a"],"i":0}
{"tags":["a","a"],"i":1}
{"tags":["a","a","b"],"i":0}
{"tags":["a","a","b","b"],"i":1}
`)
}
