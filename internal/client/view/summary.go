package view

import (
	"fmt"
	"regexp"
	"strings"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
)

// FormatSummary returns the lines to print after a job has ended. The first lines are the job's notes about
// restarts, skipped input and inputs with different columns. The rest give the result's location, the
// wall time, the input size and the number of retries.
func FormatSummary(summary *pb.Summary) string {
	var b strings.Builder
	job := summary.GetJob()
	stats := summary.GetJob().GetStats()
	for _, n := range note.MergeSimilar(note.FilterBySeverity(job.GetNotes(), note.Warning)) {
		fmt.Fprintln(&b, FormatWarning(n))
	}

	missingFilesNote := ""
	if n := note.FilesGone.FindIn(job.GetNotes()); n != nil {
		missingFilesNote = "; " + Sanitize(n.GetText())
	}
	if n := note.NothingNew.FindIn(job.GetNotes()); n != nil && api.Finished(job.GetState()) {
		// "Nothing new" would be misleading if the same command has just finished an interrupted job.
		switch {
		case n.GetSeverity() == note.Notice: // notices are printed as they arrive
		case job.GetEarlierJob() == "":
			fmt.Fprintln(&b, "millrace:", Sanitize(n.GetText())+missingFilesNote)
		case summary.GetLocal() == nil, missingFilesNote != "": // a local run has already printed that job's summary
			fmt.Fprintln(&b, "millrace: finished job", Sanitize(job.GetEarlierJob())+missingFilesNote)
		}
		return b.String()
	}

	b.WriteString(formatSlowSummary(job))
	if saved := summary.GetOutput(); saved.GetFiles() > 0 {
		fmt.Fprintf(&b, "wrote %s (%s) to %s", FormatCount(saved.GetFiles(), "file", "files"), FormatBytes(saved.GetBytes()),
			Sanitize(saved.GetPath()))
		if format := job.GetFileFormat(); format != "" {
			fmt.Fprintf(&b, " (--output-format %s)", Sanitize(format))
		}
		b.WriteByte('\n')
	} else if saved.GetTakesRows() {
		fmt.Fprintf(&b, "wrote %s to %s\n", FormatCount(stats.GetCounters().GetRecordsOut(), "row", "rows"), Sanitize(saved.GetPath()))
	} else if saved != nil {
		fmt.Fprintf(&b, "wrote %s to %s\n", FormatBytes(saved.GetBytes()), Sanitize(saved.GetPath()))
	}

	word := jobspec.EnumShortName(job.GetState())
	if job.GetState() == pb.JobState_JOB_STATE_PARTIAL {
		word = "partly done"
	}
	fmt.Fprintf(&b, "%s in %s", word, FormatDuration(summary.GetWallTime().AsDuration().Round(time.Millisecond)))
	if stats.GetBatchesDone() > 0 || stats.GetRetries() > 0 {
		fmt.Fprintf(&b, ": %s", formatInputProgress(stats))
		// Omit "0 retries" if records ran more than once, or may have. This can happen because rerunning a preempted
		// batch isn't a retry, and because a failover hides retries.
		if stats.GetRetries() > 0 || formatRepeatedRecords(stats) == "" {
			fmt.Fprintf(&b, ", %s", FormatCount(stats.GetRetries(), "retry", "retries"))
		}
		if text := formatRepeatedRecords(stats); text != "" {
			fmt.Fprintf(&b, ", %s", text)
		}
	}
	return b.String() + missingFilesNote + "\n"
}

// FormatWarning returns the text that shows a warning, without a final line end.
func FormatWarning(n *pb.Note) string {
	if note.Restarted.Is(n) {
		return "millrace: the job " + Sanitize(n.GetText())
	}
	return SanitizeNote(n.GetText())
}

// FormatRetrySummary describes a retry of dead letters: how many records succeeded, and where their output is.
func FormatRetrySummary(summary *pb.Summary) string {
	retry := summary.GetRetry()
	text := fmt.Sprintf("%s retried: %s succeeded, %s dead-lettered again",
		FormatCount(retry.GetRecords(), "record was", "records were"),
		FormatInt(retry.GetSucceeded()), FormatInt(retry.GetRecords()-retry.GetSucceeded()))

	switch {
	case retry.GetSucceeded() == 0:
		return text
	case summary.GetOutput() != nil && retry.GetFolder() == "":
		return text + "; the full result is in " + Sanitize(summary.GetOutput().GetPath())
	case retry.GetWhole():
		return text + "; the job's earlier output in " + Sanitize(retry.GetFolder()) + " was replaced"
	case retry.GetFolder() != "":
		return text + "; their output is in " + Sanitize(retry.GetFolder())
	}
	return text + "; for the full result, run: millrace result " + summary.GetJob().GetId()
}

// FormatWaitReasons returns one line with all the reasons why a job is waiting.
func FormatWaitReasons(waiting *pb.Waiting) string {
	reasons := make([]string, len(waiting.GetReasons()))
	for i, reason := range waiting.GetReasons() {
		reasons[i] = strings.TrimSuffix(reason, ".")
	}
	return Sanitize(strings.Join(reasons, "; "))
}

// durationPattern matches durations such as 59m26.9s.
var durationPattern = regexp.MustCompile(`\b([\d.]+(h|m|s|ms|µs|ns))+\b`)

// StripDurations removes durations such as 59m26.9s from a text. Callers use it to ignore elapsed time
// when they compare two status messages.
func StripDurations(text string) string { return durationPattern.ReplaceAllString(text, "") }
