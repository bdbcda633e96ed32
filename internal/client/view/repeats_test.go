package view

import (
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
)

func TestTracebackFilter_ShowsEachTracebackOnce(t *testing.T) {
	const frame, otherFrame = "  File \"f.py\", line 2, in f\n", "  File \"f.py\", line 2, in g\n"
	var filter TracebackFilter
	for i, step := range []struct {
		batch      uint64
		text, want string
	}{
		{1, "failed on 1\n" + TracebackHeader, ""},
		{2, TracebackHeader + frame, ""},
		{3, "no newline", "no newline\n"},
		{1, frame + "KeyError: 'a'\n", "failed on 1\n" + TracebackHeader + frame + "KeyError: 'a'\n"},
		{2, "KeyError: 'b'\n", ""},
		{3, "failed on 3\n" + TracebackHeader + frame + "KeyError: 'c'\n", ""},
		{4, "other news\n" + TracebackHeader + frame + "KeyError: 'd'\n", "other news\n"},
		{5, TracebackHeader + frame + "OSError: 'a'\n", TracebackHeader + frame + "OSError: 'a'\n"},
		{6, TracebackHeader + otherFrame + "KeyError: 'a'\n", TracebackHeader + otherFrame + "KeyError: 'a'\n"},
		{7, TracebackHeader + frame, ""},
	} {
		if got := filter.Filter(&pb.LogEntry{Batch: step.batch, Text: step.text}); got != step.want {
			t.Errorf("step %d shows %q, want %q", i, got, step.want)
		}
	}
	if held, counts := filter.Flush(); held != TracebackHeader+frame || counts != "millrace: this traceback came 4 times: KeyError: 'a'\n" {
		t.Errorf("the end shows %q and %q", held, counts)
	}
}

func TestOmitRepeatedErrors(t *testing.T) {
	const report = "a: exited with status 1: no (input: a)\nb: exited with status 1: no\nc: exited with status 2: never\n"
	for shown, first := range map[string]string{"": "a: exited with status 1: no (input: a)\n", "no": "a: exited with status 1 (input: a)\n"} {
		if got := OmitRepeatedErrors(report, shown); got != first+"b: exited with status 1 (the same error)\nc: exited with status 2: never\n" {
			t.Errorf("after %q:\n%s", shown, got)
		}
	}
}

func TestSanitizeNote_KeepsOnlyRemedyLineBreaks(t *testing.T) {
	if got := SanitizeNote("a\nb\x1b is full\n  choose another"); got != "a?b? is full\n  choose another" {
		t.Errorf("%q", got)
	}
}
