package view

import (
	"cmp"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
)

// WriteFailure writes a failure's message, and then any details that the message doesn't include. The
// parameter subject names the thing that failed, such as "the job". WriteFailure first calls reword to
// edit the message, for example to replace job fields with flag names.
func WriteFailure(to io.Writer, subject string, f *pb.Failure, reword func(string) string) {
	message := f.GetMessage()
	// The whole message is indented below, so remove the indentation that a note gives to its remedies.
	for _, cause := range f.GetNotes() {
		if len(cause.GetRemedies()) > 0 {
			message = strings.Replace(message, cause.GetText(), strings.ReplaceAll(cause.GetText(), note.LineBreak, "\n"), 1)
		}
	}
	fmt.Fprintf(to, "millrace: %s failed: %s\n", subject, strings.TrimSpace(Indent(SanitizeLines(reword(message)), "  ")))

	if status := f.GetExitStatus(); status > 0 && !note.ProgramExited.Caused(f) {
		fmt.Fprintf(to, "  exit status: %d\n", status)
	}
	if !strings.Contains(message, f.GetSignal()) {
		fmt.Fprintf(to, "  signal: %s\n", Sanitize(f.GetSignal()))
	}
	if detail := strings.TrimSpace(f.GetDetail()); detail != "" && !strings.Contains(message, ": "+detail) {
		fmt.Fprintf(to, "%s\n", Indent(SanitizeLines(detail), "  | "))
	}
	writeProgramOutput(to, "  standard output:\n", f.GetOutput())

	// If the message already gives the only bad record's reason, show just the record.
	if bad := f.GetBadRecords(); len(bad) == 1 && strings.Contains(message, bad[0].GetReason()) {
		location := FormatRecordLocation(bad[0])
		if bad[0].GetFailedInvocation() && bad[0].GetOffset() <= 0 { // a whole file or a value has no location
			location = "input"
		}
		fmt.Fprintf(to, "  %s: %q\n", Sanitize(location), bad[0].GetRecord())
	} else {
		WriteBadRecords(to, bad)
	}
}

// writeProgramOutput writes a heading and the end of a failed program's standard output, unless that is empty.
func writeProgramOutput(to io.Writer, heading, output string) {
	if strings.TrimSpace(output) != "" {
		fmt.Fprintf(to, "%s%s\n", heading, Indent(SanitizeLines(output), "  | "))
	}
}

// WriteDeadLetterSummary writes how many bad records a job has skipped under --max-bad, and lists the first few.
// The hint tells the user how to see all of these records.
func WriteDeadLetterSummary(to io.Writer, stats *pb.JobStats, hint string) {
	bad := stats.GetCounters().GetRecordsSkipped()
	if bad == 0 {
		return
	}
	if OnlyInvocationsFailed(stats) {
		WriteFailedInvocations(to, stats, 0, hint)
		return
	}

	fmt.Fprintf(to, "millrace: %s sent to the dead letters; %s\n", FormatCount(bad, "bad record was", "bad records were"), Sanitize(hint))
	listed := examplesPerError(stats.GetSkipped())
	WriteBadRecords(to, listed)
	writeOmittedCount(to, bad, len(listed))
}

// maxExamplesPerError is how many bad records with similar errors a summary lists.
const maxExamplesPerError = 5

// examplesPerError returns the first maxExamplesPerError records of each group of similar errors.
func examplesPerError(records []*pb.BadRecord) (examples []*pb.BadRecord) {
	seen := map[string]int{}
	for _, bad := range records {
		group := protocol.FailureFingerprint(&pb.Failure{Message: bad.GetReason()})
		seen[group]++
		if seen[group] <= maxExamplesPerError {
			examples = append(examples, bad)
		}
	}
	return examples
}

// writeOmittedCount writes how many bad records a summary doesn't list.
func writeOmittedCount(to io.Writer, bad int64, listed int) {
	if shown := int64(listed); shown > 0 && shown < bad {
		fmt.Fprintf(to, "  and %s more\n", FormatInt(bad-shown))
	}
}

// OnlyInvocationsFailed reports whether a job lists at least one bad record, and each of them is the input of a failed
// invocation of a program.
func OnlyInvocationsFailed(stats *pb.JobStats) bool {
	listed := stats.GetSkipped()
	return len(listed) > 0 && !slices.ContainsFunc(listed, func(bad *pb.BadRecord) bool { return !bad.GetFailedInvocation() })
}

// WriteFailedInvocations is like WriteDeadLetterSummary, for failed invocations of a program. Each line has an
// invocation's input and says how the invocation ended. If the job has several steps, the line also names the command.
func WriteFailedInvocations(to io.Writer, stats *pb.JobStats, steps int, hint string) {
	failed := stats.GetCounters().GetRecordsSkipped()
	fmt.Fprintf(to, "millrace: %s failed; %s\n", FormatCount(failed, "invocation", "invocations"), Sanitize(hint))
	for _, bad := range stats.GetSkipped() {
		reason := bad.GetReason()
		if steps == 1 {
			reason = TrimCommandPrefix(reason)
		}
		fmt.Fprintf(to, "  %s: %s\n", Sanitize(cmp.Or(bad.GetRecord(), `""`)), Sanitize(reason))
		writeProgramOutput(to, "", bad.GetOutput())
	}
	writeOmittedCount(to, failed, len(stats.GetSkipped()))
}

// TrimCommandPrefix removes the command from the start of a program's failure message.
func TrimCommandPrefix(reason string) string {
	rest, labelled := strings.CutPrefix(reason, note.FailedCommandPrefix)
	if command, err := strconv.QuotedPrefix(rest); labelled && err == nil {
		return strings.TrimSpace(rest[len(command):])
	}
	return reason
}

// WriteBadRecords writes one line for each bad record.
func WriteBadRecords(to io.Writer, records []*pb.BadRecord) {
	for _, bad := range records {
		fmt.Fprintf(to, "  %s: %s (record: %q)\n", Sanitize(FormatRecordLocation(bad)), Sanitize(bad.GetReason()), bad.GetRecord())
		writeProgramOutput(to, "", bad.GetOutput())
	}
}

// LocatedRecord is a record with a position in an input file: a pb.BadRecord or a pb.DeadLetter.
type LocatedRecord interface {
	GetFile() string
	GetOffset() int64
}

// FormatRecordLocation returns the file and offset of a bad record, as far as they are known.
func FormatRecordLocation(bad LocatedRecord) string {
	switch {
	case bad.GetFile() == "" && bad.GetOffset() < 0:
		return "a record"
	case bad.GetFile() == "":
		return fmt.Sprintf("at offset %d", bad.GetOffset())
	case bad.GetOffset() < 0:
		return bad.GetFile()
	}
	return fmt.Sprintf("%s at offset %d", bad.GetFile(), bad.GetOffset())
}

// WriteHints writes each hint as an indented line. It skips empty hints.
func WriteHints(to io.Writer, hints ...string) {
	for _, hint := range hints {
		if hint != "" {
			fmt.Fprintln(to, " ", SanitizeNote(hint))
		}
	}
}
