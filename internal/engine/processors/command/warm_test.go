package command

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/ipc"
	"github.com/apache/arrow-go/v18/arrow/memory"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// warmModeEnvVar is the environment variable that makes the test binary act as a warm program.
const warmModeEnvVar = "COMMAND_TEST_WARM"

var responseSchema = arrow.NewSchema([]arrow.Field{
	{Name: "line", Type: arrow.BinaryTypes.String},
	{Name: "pid", Type: arrow.PrimitiveTypes.Int64},
}, nil)

// runAsWarmProgram acts as a warm program. It answers each Arrow stream with the stream's strings in upper case, and
// with its own process ID.
func runAsWarmProgram() {
	in, out := bufio.NewReader(os.Stdin), bufio.NewWriter(os.Stdout)
	for {
		if _, err := in.Peek(1); err != nil {
			return
		}
		stream, err := ipc.NewReader(in)
		if err != nil {
			panic(err)
		}
		respondToBatch(stream, out)
		if err := out.Flush(); err != nil {
			panic(err)
		}
	}
}

func respondToBatch(stream *ipc.Reader, out io.Writer) {
	w := ipc.NewWriter(out, ipc.WithSchema(responseSchema))
	defer w.Close()
	rows := 0
	for stream.Next() {
		b := array.NewRecordBuilder(memory.DefaultAllocator, responseSchema)
		column := stream.RecordBatch().Column(0)
		for row := range column.Len() {
			text := column.ValueStr(row)
			switch {
			case strings.HasPrefix(text, "crash"):
				fmt.Fprintln(os.Stderr, "no good:", text)
				os.Exit(4)
			case text == "leave":
				os.Exit(0)
			}
			b.Field(0).(*array.StringBuilder).Append(strings.ToUpper(text))
			b.Field(1).(*array.Int64Builder).Append(int64(os.Getpid()))
		}
		rows += column.Len()
		if err := w.Write(b.NewRecordBatch()); err != nil {
			panic(err)
		}
	}
	batch, _ := stream.Schema().Metadata().GetValue("millrace_batch")
	fmt.Fprintf(os.Stderr, "reporter:counter:rows of batch %s,%d\n", batch, rows)
}

func newWarmTestStep(t *testing.T) processor.Step {
	return newTestStep(t, &pb.CommandOptions{
		Warm: true, InputFormat: pb.Format_FORMAT_ARROW, OutputFormat: pb.Format_FORMAT_ARROW,
		Env: map[string]string{warmModeEnvVar: "1"},
	}, os.Args[0])
}

// arrowStringsInput returns an input of Arrow records with the given strings.
func arrowStringsInput(values ...string) processor.Input {
	schema := arrow.NewSchema([]arrow.Field{{Name: "line", Type: arrow.BinaryTypes.String}}, nil)
	return processor.Input{Format: pb.Format_FORMAT_ARROW, Parts: []processor.Part{{Records: func(context.Context) processor.Records {
		return func(yield func(arrow.RecordBatch, error) bool) {
			b := array.NewRecordBuilder(memory.DefaultAllocator, schema)
			b.Field(0).(*array.StringBuilder).AppendValues(values, nil)
			yield(b.NewRecordBatch(), nil)
		}
	}}}}
}

func TestWarm_ReusesProcessAcrossBatches(t *testing.T) {
	s := newWarmTestStep(t)
	pids := map[string]bool{}
	for i := range 5 {
		a := newAttempt(t)
		a.BatchNumber = uint64(i)
		var out recordingOutput
		if err := s.Run(t.Context(), &a.Attempt, arrowStringsInput("a", "b"), &out); err != nil {
			t.Fatal(err)
		}
		line, pid, _ := strings.Cut(out.records[1], "|")
		if pids[pid] = true; len(out.records) != 2 || line != "B" {
			t.Errorf("got %q", out.records)
		}
		if got := a.counterSnapshot()[fmt.Sprintf("rows of batch %d", i)]; got != 2 || a.records != 2 {
			t.Errorf("batch %d counts %v, %d records", i, a.counters, a.records)
		}
	}
	if len(pids) != 1 {
		t.Errorf("%d processes answered, want one", len(pids))
	}
}

func TestWarm_EmptyInputGivesEmptyOutput(t *testing.T) {
	var out recordingOutput
	err := newWarmTestStep(t).Run(t.Context(), &newAttempt(t).Attempt, processor.Input{Format: pb.Format_FORMAT_LINES}, &out)
	if err != nil || len(out.records) != 0 {
		t.Errorf("got %q, %v", out.records, err)
	}
}

func TestWarm_CrashFailsOnlyCurrentBatch(t *testing.T) {
	s := newWarmTestStep(t)
	var out recordingOutput
	err := s.Run(t.Context(), &newAttempt(t).Attempt, arrowStringsInput("fine", "crash now"), &out)
	f := requireFailure(t, err, retryable)
	if f.GetExitStatus() != 4 || !strings.Contains(f.GetDetail(), "no good: crash now") {
		t.Errorf("got %v", f)
	}
	err = s.Run(t.Context(), &newAttempt(t).Attempt, arrowStringsInput("leave"), &out)
	if f := requireFailure(t, err, retryable); !strings.Contains(f.GetMessage(), "without writing an Arrow stream") {
		t.Errorf("got %v", f)
	}
	var next recordingOutput
	if err := s.Run(t.Context(), &newAttempt(t).Attempt, arrowStringsInput("fine"), &next); err != nil || len(next.records) != 1 {
		t.Errorf("after a crash: %q, %v", next.records, err)
	}
}

func TestWarm_LargeBatchDoesNotDeadlock(t *testing.T) {
	longtest.Skip(t)
	values := slices.Repeat([]string{strings.Repeat("x", 100)}, 200_000)
	var out recordingOutput
	if err := newWarmTestStep(t).Run(t.Context(), &newAttempt(t).Attempt, arrowStringsInput(values...), &out); err != nil || len(out.records) != len(values) {
		t.Errorf("got %d rows, %v", len(out.records), err)
	}
}

func TestWarm_FailsForNonArrowProgram(t *testing.T) {
	s := newTestStep(t, &pb.CommandOptions{Warm: true}, "cat", "/etc/hostname")
	err := s.Run(t.Context(), &newAttempt(t).Attempt, arrowStringsInput("a"), &recordingOutput{})
	requireFailure(t, err, retryable)
	hangs := newTestStep(t, &pb.CommandOptions{Warm: true}, "sleep", "1000")
	ctx, cancel := context.WithCancelCause(t.Context())
	stop := errors.New("revoked")
	cancel(stop)
	if err := hangs.Run(ctx, &newAttempt(t).Attempt, arrowStringsInput("a"), &recordingOutput{}); !errors.Is(err, stop) {
		t.Errorf("got %v", err)
	}
}

func TestStdout_DecodesAndValidatesArrowStream(t *testing.T) {
	s := newTestStep(t, &pb.CommandOptions{InputFormat: pb.Format_FORMAT_ARROW, OutputFormat: pb.Format_FORMAT_ARROW}, "cat")
	var out recordingOutput
	if err := s.Run(t.Context(), &newAttempt(t).Attempt, arrowStringsInput("a", "b"), &out); err != nil || !slices.Equal(out.records, []string{"a", "b"}) {
		t.Errorf("got %q, %v", out.records, err)
	}
	bad := newTestStep(t, &pb.CommandOptions{OutputFormat: pb.Format_FORMAT_ARROW}, "echo", "this is not Arrow")
	_, err := runStep(t, bad, linesInput(""))
	if f := requireFailure(t, err, retryable); !strings.Contains(f.GetMessage(), "Arrow IPC stream") {
		t.Errorf("got %v", f)
	}
	more := newTestStep(t, &pb.CommandOptions{InputFormat: pb.Format_FORMAT_ARROW, OutputFormat: pb.Format_FORMAT_ARROW}, "sh", "-c", "cat; echo more")
	err = more.Run(t.Context(), &newAttempt(t).Attempt, arrowStringsInput("a"), &out)
	if f := requireFailure(t, err, retryable); !strings.Contains(f.GetMessage(), "data follows the stream's end") {
		t.Errorf("got %v", f)
	}
}

// warmPythonExample is the example from the package's documentation.
const warmPythonExample = `
import sys, pyarrow as pa, pyarrow.compute as pc
source, sink = sys.stdin.buffer, sys.stdout.buffer
while source.peek(1):
    table = pa.ipc.open_stream(source).read_all()
    upper = pc.utf8_upper(table["line"])
    table = table.set_column(0, "line", upper)
    with pa.ipc.new_stream(sink, table.schema) as writer:
        writer.write_table(table)
    sink.flush()
`

func TestWarm_RunsDocumentedPythonExample(t *testing.T) {
	longtest.Skip(t)
	if err := exec.Command("python3", "-c", "import pyarrow").Run(); err != nil {
		t.Skip("SKIPPED: python3 with pyarrow is not installed, so the Python example is not tried")
	}
	s := newTestStep(t, &pb.CommandOptions{Warm: true}, "python3", "-c", warmPythonExample)
	for range 3 {
		var out recordingOutput
		if err := s.Run(t.Context(), &newAttempt(t).Attempt, arrowStringsInput("a", "b"), &out); err != nil {
			t.Fatal(err)
		}
		if !slices.Equal(out.records, []string{"A", "B"}) {
			t.Errorf("got %q", out.records)
		}
	}
}

// A program may return a column of the type null. That must work, although Arrow's reader omits data for such a
// column that Arrow's own record validation expects.
func TestCopyArrow_AcceptsNullTypedColumns(t *testing.T) {
	schema := arrow.NewSchema([]arrow.Field{
		{Name: "n", Type: arrow.PrimitiveTypes.Int64},
		{Name: "none", Type: arrow.Null, Nullable: true}, {Name: "nones", Type: arrow.ListOf(arrow.Null), Nullable: true},
	}, nil)
	rows, _, err := array.RecordFromJSON(memory.DefaultAllocator, schema, strings.NewReader(`[{"n":1,"nones":[null]},{"n":2}]`))
	if err != nil {
		t.Fatal(err)
	}
	var stream bytes.Buffer
	w := ipc.NewWriter(&stream, ipc.WithSchema(schema))
	if err := errors.Join(w.Write(rows), w.Close()); err != nil {
		t.Fatal(err)
	}
	var out recordingOutput
	if err := CopyArrow(&stream, &out); len(out.records) != 2 || err != nil {
		t.Errorf("%v: %q", err, out.records)
	}
}
