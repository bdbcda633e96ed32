package command

import (
	"context"
	"slices"
	"strings"
	"testing"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/redact"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// runEach runs a script for each line of a text, as one batch.
func runEach(t *testing.T, a *recordingAttempt, rules processor.CallPolicy, script, lines string) (string, processor.CallReport) {
	t.Helper()
	s := New(&workpb.CommandStep{Argv: []string{script}, Options: &pb.CommandOptions{Shell: pb.Shell_SHELL_SH}, Each: true}, nil)
	defer s.Close()
	rules.MayEndEarly = true
	a.Calls = processor.NewCallTracker(rules)
	var out recordingOutput
	if err := s.Run(t.Context(), &a.Attempt, linesInput(lines), &out); err != nil {
		t.Fatal(err)
	}
	return out.String(), a.Calls.Report()
}

func TestPerItem_RetriesOnlyFailedItemAndDropsItsOutput(t *testing.T) {
	a, permits := newAttempt(t), 0
	a.WaitForRateLimit = func(context.Context) error { permits++; return nil }
	got, report := runEach(t, a, processor.CallPolicy{MaxRetries: 1},
		`cat; printf %s {#}{}; case {}$MILLRACE_ATTEMPT in b2|c*) head -c 1000000 /dev/zero; exit 3; esac`, "a\nb\nc\nd\n")
	if got != "101a\n102b" || permits != 5 || a.records != 2 {
		t.Errorf("%d permits, %d records, output %.100q", permits, a.records, got)
	}
	if report.FirstUnfinished == nil || report.FirstUnfinished.Index != 2 || report.Failure.Detail.GetExitStatus() != 3 {
		t.Errorf("the report is %+v", report)
	}
	if err := newShellStep(t, nil, "cat").Run(t.Context(), &a.Attempt, linesInput("a\nb\n"), &recordingOutput{}); err != nil || permits != 6 {
		t.Errorf("a program that reads a batch: %d permits in all, %v", permits, err)
	}
}

func TestPerItem_KeepsLargeOutputsComplete(t *testing.T) {
	got, _ := runEach(t, newAttempt(t), processor.CallPolicy{}, "yes {} | head -n {}00000", "9\n4\n")
	if got != strings.Repeat("9\n", 900000)+strings.Repeat("4\n", 400000) {
		t.Errorf("got %d bytes", len(got))
	}
}

func TestPerItem_EndsOverdueBatchEarly(t *testing.T) {
	got, report := runEach(t, newAttempt(t), processor.CallPolicy{BatchTimeBudget: time.Nanosecond}, "echo", "a\nb\n")
	if got != "a\n" || report.FirstUnfinished == nil || report.FirstUnfinished.Index != 1 || report.Failure != nil {
		t.Errorf("got %q and %+v", got, report)
	}
}

func TestPerItem_FailsItemOnTimeoutOrInvalidArgument(t *testing.T) {
	for want, line := range map[string]string{"ran longer": "1000", "NUL": "a\x00", "longer than the system": strings.Repeat("x", 1<<19)} {
		_, report := runEach(t, newAttempt(t), processor.CallPolicy{CallTimeout: time.Millisecond}, "exec sleep {} #{}{}{}", line)
		if report.Failure == nil || !strings.Contains(report.Failure.Error(), want) {
			t.Errorf("%s: the failure is %v", want, report.Failure)
		}
	}
}

func TestPerItem_LogsMaskedAndShortenedItem(t *testing.T) {
	const secret = `hunter2"hunter2-0123456789`
	padding := strings.Repeat("x", maxItemExcerptBytes-len(redact.Placeholder))
	shell := &pb.CommandOptions{Shell: pb.Shell_SHELL_SH}
	step := New(&workpb.CommandStep{Argv: []string{"echo warning >&2; : {}"}, Options: shell, Each: true}, nil)
	defer step.Close()
	step.(perItemStep).secrets = redact.Secrets{secret}

	var got []string
	a := newAttempt(t)
	a.Calls = processor.NewCallTracker(processor.CallPolicy{})
	a.LogForItem = func(item string, text []byte) { got = append(got, item+": "+string(text)) }
	if err := step.Run(t.Context(), &a.Attempt, linesInput("pg://u:hunter3@h/db\n"+padding+secret+"tail\n"), &recordingOutput{}); err != nil {
		t.Fatal(err)
	}
	if want := []string{"pg://u:" + redact.Placeholder + "@h/db: warning\n", padding + redact.Placeholder + ": warning\n"}; !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}
