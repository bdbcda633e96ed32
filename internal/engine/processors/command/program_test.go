package command

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"
	"unicode/utf8"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/redact"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/tests/longtest"
)

const (
	retryable  = pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE
	ineligible = pb.OutcomeClass_OUTCOME_CLASS_INELIGIBLE
)

func TestProgram_PassesBytesUnchanged(t *testing.T) {
	text := "plain\r\n\x00\xff\xfe\n\n  tail"
	got, err := runStep(t, newTestStep(t, nil, "cat"), linesInput(text))
	if err != nil || got != text {
		t.Errorf("got %q, %v", got, err)
	}
}

// delayedOutput is a slow output. It blocks all writes until the grace period for reading an exited program's pipe is
// over.
type delayedOutput struct {
	recordingOutput
	waited bool
}

func (l *delayedOutput) Write(p []byte) (int, error) {
	if !l.waited {
		time.Sleep(pipeCloseTimeout + pipeCloseTimeout/4)
		l.waited = true
	}
	return l.recordingOutput.Write(p)
}

func TestStdout_IsCompleteWithSlowReader(t *testing.T) {
	const n = 300_000
	var out delayedOutput
	if err := newTestStep(t, nil, "head", "-c", fmt.Sprint(n), "/dev/zero").Run(t.Context(), &newAttempt(t).Attempt, linesInput("a\n"), &out); err != nil {
		t.Fatal(err)
	}
	if got := len(out.String()); got != n {
		t.Errorf("%d bytes came of %d", got, n)
	}
}

func TestStdin_ConcatenatesParts(t *testing.T) {
	a := newAttempt(t)
	var out recordingOutput
	if err := newTestStep(t, nil, "cat").Run(t.Context(), &a.Attempt, linesInput("a\nb", "c\n", "", "d"), &out); err != nil {
		t.Fatal(err)
	}
	if out.String() != "a\nb\nc\nd" && out.String() != "a\nb\nc\nd\n" {
		t.Errorf("got %q", out.String())
	}
	if a.records != 4 {
		t.Errorf("%d records, want 4", a.records)
	}
}

func TestStdin_IsTheFileItselfForWholeFile(t *testing.T) {
	if _, err := os.Stat("/proc/self/fd"); err != nil {
		t.Skip("SKIPPED: without /proc, a program can't name its standard input")
	}
	text := strings.Repeat("some words in a line\n", 1000)
	a := newAttempt(t)
	var out recordingOutput
	s := newShellStep(t, nil, `readlink /proc/self/fd/0; wc -l`)
	in := fileInput(t, "words.txt", text, pb.Format_FORMAT_LINES, nil)
	if err := s.Run(t.Context(), &a.Attempt, in, &out); err != nil {
		t.Fatal(err)
	}
	if name, count, _ := strings.Cut(out.String(), "\n"); name != in.Parts[0].Name || strings.TrimSpace(count) != "1000" {
		t.Errorf("got %q", out.String())
	}
	if a.records != 1000 || a.bytes != int64(len(text)) {
		t.Errorf("counted %d records, %d bytes", a.records, a.bytes)
	}
}

func TestStdin_KeepsBOMOfWholeFile(t *testing.T) {
	const text = "\xef\xbb\xbfa\nb\n"
	if got, err := runStep(t, newTestStep(t, nil, "cat"), fileInput(t, "bom.txt", text, pb.Format_FORMAT_LINES, nil)); err != nil || got != text {
		t.Errorf("got %q, %v", got, err)
	}
}

func TestProgram_AcceptsOnlyAllowedExitStatuses(t *testing.T) {
	in := linesInput("a\nb\n")
	_, err := runStep(t, newShellStep(t, nil, "echo one >&2; echo two >&2; exit 3"), in)
	f := requireFailure(t, err, retryable)
	if f.GetExitStatus() != 3 || f.GetDetail() != "one\ntwo\n" || !strings.Contains(f.GetMessage(), "status 3: two") {
		t.Errorf("got %v", f)
	}
	if _, err := runStep(t, newTestStep(t, nil, "grep", "zzz"), in); err == nil {
		t.Error("grep without a match succeeds")
	}
	got, err := runStep(t, newTestStep(t, &pb.CommandOptions{OkExit: []uint32{0, 1}}, "grep", "zzz"), in)
	if err != nil || got != "" {
		t.Errorf("with status 1 allowed: %q, %v", got, err)
	}
	if _, err := runStep(t, newShellStep(t, &pb.CommandOptions{OkExit: []uint32{5}}, "exit 0"), in); err == nil {
		t.Error("0 is not among the statuses that mean success")
	}
}

// If one worker can't run a program, another worker may be able to.
func TestProgram_StartFailureMakesWorkerIneligible(t *testing.T) {
	plain := filepath.Join(t.TempDir(), "plain")
	if err := os.WriteFile(plain, []byte("no program"), 0o700); err != nil {
		t.Fatal(err)
	}
	for name, want := range map[string]string{
		"no-such-program-here": "PATH", "/no/such/file": "or install it", t.TempDir(): "can't be run", plain: "#! line",
	} {
		_, err := runStep(t, newTestStep(t, nil, name), linesInput("a\n"))
		if f := requireFailure(t, err, ineligible); !strings.Contains(f.GetMessage(), want) {
			t.Errorf("%s: %s", name, f.GetMessage())
		}
	}
	_, err := runStep(t, newShellStep(t, nil, "no-such-program-here"), linesInput("a\n"))
	requireFailure(t, err, ineligible)
}

func TestProgram_ReportsFatalSignal(t *testing.T) {
	_, err := runStep(t, newShellStep(t, nil, "echo dying >&2; kill -SEGV $$"), linesInput("a\n"))
	f := requireFailure(t, err, pb.OutcomeClass_OUTCOME_CLASS_KILLED_SIGNAL)
	if f.GetSignal() != "SIGSEGV" || !strings.Contains(f.GetDetail(), "dying") {
		t.Errorf("got %v", f)
	}
}

func TestStdin_MayBeClosedEarly(t *testing.T) {
	text := strings.Repeat("a line of the input\n", 500_000)
	got, err := runStep(t, newTestStep(t, nil, "head", "-n", "1"), linesInput(text))
	if err != nil || got != "a line of the input\n" {
		t.Errorf("got %q, %v", got, err)
	}
	in := fileInput(t, "long.txt", text, pb.Format_FORMAT_LINES, nil)
	if got, err := runStep(t, newTestStep(t, nil, "head", "-n", "1"), in); err != nil || got != "a line of the input\n" {
		t.Errorf("of a file: %q, %v", got, err)
	}
}

// countingWriter is an output that only counts bytes. It shows that a gigabyte of output needs no memory.
type countingWriter struct{ n int64 }

func (d *countingWriter) Write(p []byte) (int, error) { d.n += int64(len(p)); return len(p), nil }

func TestStdout_StreamsOneGigabyte(t *testing.T) {
	longtest.SkipCostly(t)
	var out struct {
		recordingOutput
		countingWriter
	}
	s := newShellStep(t, nil, "head -c 1G /dev/zero")
	err := s.Run(t.Context(), &newAttempt(t).Attempt, linesInput(""), splitOutput{&out.countingWriter, &out.recordingOutput})
	if err != nil || out.n != 1<<30 {
		t.Errorf("got %d bytes, %v", out.n, err)
	}
}

type splitOutput struct {
	io.Writer
	*recordingOutput
}

func (b splitOutput) Write(p []byte) (int, error) { return b.Writer.Write(p) }

func TestStderr_ParsesCounterAndStatusLines(t *testing.T) {
	a := newAttempt(t)
	var out recordingOutput
	s := newShellStep(t, nil, `
		echo reporter:counter:lines,3 >&2
		echo reporter:counter:group,words,4 >&2
		echo reporter:counter:lines,-1 >&2
		echo reporter:status:half done >&2
		echo reporter:counter:bad,x >&2
		echo other >&2
		printf 'reporter:counter:unended,1' >&2
		exit 9`)
	f := requireFailure(t, s.Run(t.Context(), &a.Attempt, linesInput(""), &out), retryable)
	want := map[string]int64{"lines": 2, "group,words": 4, "unended": 1}
	if fmt.Sprint(a.counterSnapshot()) != fmt.Sprint(want) {
		t.Errorf("counters are %v", a.counters)
	}
	if len(a.status) != 1 || a.status[0] != "half done" {
		t.Errorf("status is %q", a.status)
	}
	if f.GetDetail() != "reporter:counter:bad,x\nother\n" {
		t.Errorf("standard error is %q", f.GetDetail())
	}
}

func TestStderr_KeepsTailForFailure(t *testing.T) {
	_, err := runStep(t, newShellStep(t, nil, "seq 100000 >&2; exit 1"), linesInput(""))
	detail := requireFailure(t, err, retryable).GetDetail()
	if len(detail) > maxStderrTailBytes || len(detail) < maxStderrTailBytes-10 || !strings.HasSuffix(detail, "99999\n100000\n") {
		t.Errorf("%d bytes, ending %q", len(detail), detail[max(0, len(detail)-20):])
	}
}

func TestProgram_ReceivesBatchAndJobEnvironment(t *testing.T) {
	t.Setenv("MILLRACE_BATCH", "from outside")
	t.Setenv("OURS", "inherited")
	in := fileInput(t, "a file.txt", "x\n", pb.Format_FORMAT_LINES, nil)
	s := newShellStep(t, &pb.CommandOptions{Env: map[string]string{"MORE": "given", "OURS": "replaced"}},
		`echo "$MILLRACE_JOB|$MILLRACE_STAGE|$MILLRACE_BATCH|$MILLRACE_ATTEMPT|$MILLRACE_POSITION|$MILLRACE_FILE|$MORE|$OURS"`)
	got, err := runStep(t, s, in)
	want := "job-1|count|7|2|100|" + in.Parts[0].Name + "|given|replaced\n"
	if err != nil || got != want {
		t.Errorf("got %q, %v; want %q", got, err, want)
	}
}

func TestProgram_ExpandsNothingWithoutShell(t *testing.T) {
	argv, err := jobspec.SplitCommand(`echo $HOME '*' a|b`)
	if err != nil {
		t.Fatal(err)
	}
	if got, err := runStep(t, newTestStep(t, nil, argv...), linesInput("")); err != nil || got != "$HOME * a|b\n" {
		t.Errorf("got %q, %v", got, err)
	}
}

func TestProgram_ReturnsInputAndOutputErrors(t *testing.T) {
	gone := processor.InputMissing("the file is gone")
	in := processor.Input{Format: pb.Format_FORMAT_LINES, Parts: []processor.Part{{
		OpenText: func(context.Context) (io.ReadCloser, error) { return nil, gone },
	}}}
	_, err := runStep(t, newTestStep(t, nil, "cat"), in)
	requireFailure(t, err, pb.OutcomeClass_OUTCOME_CLASS_INPUT_MISSING)
	full := errors.New("the disk is full")
	err = newShellStep(t, nil, "yes").Run(t.Context(), &newAttempt(t).Attempt, linesInput(""), &recordingOutput{fail: full})
	if !errors.Is(err, full) {
		t.Errorf("got %v", err)
	}
}

func TestStdout_IsSeparateForConcurrentBatches(t *testing.T) {
	s := newShellStep(t, nil, "cat; cat /dev/null; echo end")
	t.Run("group", func(t *testing.T) {
		for i := range 8 {
			t.Run("", func(t *testing.T) {
				t.Parallel()
				text := strings.Repeat(fmt.Sprintf("line of %d\n", i), 5000)
				if got, err := runStep(t, s, linesInput(text)); err != nil || got != text+"end\n" {
					t.Errorf("got %d bytes, %v", len(got), err)
				}
			})
		}
	})
}

func TestStderr_RedactsSecretSplitAcrossReads(t *testing.T) {
	r := &stderrMonitor{attempt: &processor.Attempt{}, secrets: redact.Secrets{"ZZZZZZ"}}
	for _, text := range []string{"a ZZZ", "ZZZ\n", strings.Repeat("x", maxReporterLineBytes) + "ZZZ", "ZZZ\nb ZZZZZZ"} {
		r.consumeText([]byte(text))
	}
	if got := strings.Replace(r.stderrTail(), "x", "", maxReporterLineBytes); got != "a (hidden)\n(hidden)\nb (hidden)" {
		t.Errorf("got %q", got)
	}
}

// Replacing invalid UTF-8 makes the text longer. Truncating it to the limit must still keep the end of the text.
func TestStderr_KeepsTailAfterInvalidUTF8(t *testing.T) {
	r := &stderrMonitor{attempt: &processor.Attempt{}}
	r.consumeText(append(bytes.Repeat([]byte("x\xff"), 2*maxStderrTailBytes), "\nthe end\n"...))
	if end := r.stderrTail(); len(end) > maxStderrTailBytes || !utf8.ValidString(end) || !strings.HasSuffix(end, "the end\n") {
		t.Errorf("%d bytes, valid %v, ending in %q", len(end), utf8.ValidString(end), end[max(0, len(end)-20):])
	}
}
