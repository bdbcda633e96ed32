package view

import (
	"fmt"
	"regexp"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/protocol"
)

const (
	// TracebackHeader is the first line of a Python traceback.
	TracebackHeader = "Traceback (most recent call last):\n"
	// maxTracebacks is how many different tracebacks are remembered. Further ones are shown each time.
	maxTracebacks = 100
	// maxTracebackBytes is how much text is held back while the end of a traceback is awaited.
	maxTracebackBytes = 64 << 10
)

// TracebackFilter filters the standard error of a job's programs and functions, so that each of Python's tracebacks
// appears once. Tracebacks that differ only in numbers, paths and quoted text are the same. The zero value is ready
// for use.
type TracebackFilter struct {
	incomplete []*pb.LogEntry // the tracebacks whose last line is still missing, at most one for each attempt
	seen       []*seenTraceback
}

// seenTraceback is a traceback that has been shown.
type seenTraceback struct {
	fingerprint, precedingFingerprint string // of the traceback, and of the text that came before it in the same entry
	lastLine                          string
	repeatCount                       int64
}

// Filter returns the part of an entry to show now. A program writes a traceback in several chunks, so Filter holds the
// chunks back until the line with the exception arrives.
func (t *TracebackFilter) Filter(e *pb.LogEntry) string {
	text := strings.TrimSuffix(e.GetText(), "\n") + "\n"
	isOfAttempt := func(held *pb.LogEntry) bool {
		return held.Stage == e.GetStage() && held.Batch == e.GetBatch() && held.Attempt == e.GetAttempt()
	}
	if i := slices.IndexFunc(t.incomplete, isOfAttempt); i >= 0 {
		text = t.incomplete[i].Text + text
		t.incomplete = slices.Delete(t.incomplete, i, i+1)
	}

	// Hold back a traceback until its last line, which is the first one after the header that isn't indented.
	start := strings.Index("\n"+text, "\n"+TracebackHeader)
	if start < 0 || len(text) > maxTracebackBytes {
		return text
	}
	if last := LastLine(text); strings.HasPrefix(last, " ") || strings.HasSuffix(text, TracebackHeader) {
		t.incomplete = append(t.incomplete, &pb.LogEntry{Stage: e.GetStage(), Batch: e.GetBatch(), Attempt: e.GetAttempt(), Text: text})
		return ""
	}

	// Show a new traceback in full.
	preceding := text[:start]
	found := &seenTraceback{
		fingerprint: fingerprintLines(text[start:]), precedingFingerprint: fingerprintLines(preceding), lastLine: LastLine(text),
	}
	i := slices.IndexFunc(t.seen, func(old *seenTraceback) bool { return old.fingerprint == found.fingerprint })
	if i < 0 {
		if len(t.seen) < maxTracebacks {
			t.seen = append(t.seen, found)
		}
		return text
	}

	// Omit a repeated traceback, and also the text before it unless that differs from the first time.
	t.seen[i].repeatCount++
	if found.precedingFingerprint == t.seen[i].precedingFingerprint {
		return ""
	}
	return preceding
}

// Flush returns the text that Filter has held back, and a line with the count of each repeated traceback.
func (t *TracebackFilter) Flush() (held, counts string) {
	for _, e := range t.incomplete {
		held += e.Text
	}
	for _, old := range t.seen {
		if old.repeatCount > 0 {
			counts += fmt.Sprintf("millrace: this traceback came %s times: %s\n", FormatInt(old.repeatCount+1), Sanitize(old.lastLine))
		}
	}
	*t = TracebackFilter{}
	return held, counts
}

// fingerprintLines returns a text without the parts that vary from record to record.
func fingerprintLines(text string) string {
	var b strings.Builder
	for line := range strings.Lines(text) {
		fmt.Fprintln(&b, protocol.FailureFingerprint(&pb.Failure{Message: line}))
	}
	return b.String()
}

// LastLine returns the last line of a text that is not blank.
func LastLine(text string) string {
	text = strings.TrimRight(text, " \t\r\n")
	return text[strings.LastIndexByte(text, '\n')+1:]
}

// quotedErrorPattern matches the end of a program's failure, which quotes the last line of its standard error.
var quotedErrorPattern = regexp.MustCompile(`(?m)(exited with status \d+): (.+?)( \(input: .*\))?$`)

// OmitRepeatedErrors edits the report of a job's problems, so that it doesn't quote the same error of a program twice
// in a row. The parameter shown is a line of standard error that the user sees anyway; it may be empty.
func OmitRepeatedErrors(report, shown string) string {
	previous := strings.TrimSpace(shown)
	// The first omission needs no mark, because the user has just seen that error.
	mark := ""
	return quotedErrorPattern.ReplaceAllStringFunc(report, func(failure string) string {
		parts := quotedErrorPattern.FindStringSubmatch(failure)
		if strings.TrimSpace(parts[2]) == previous {
			failure = parts[1] + mark + parts[3]
		}
		previous = strings.TrimSpace(parts[2])
		mark = " (the same error)"
		return failure
	})
}
