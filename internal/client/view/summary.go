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

// Summary returns the lines to print after a job has ended. The first lines are the job's notes about
// restarts, skipped input and inputs with different columns. The rest give the result's location, the
// wall time, the input size and the number of retries.
func Summary(summary *pb.Summary) string {
	var b strings.Builder
	job := summary.GetJob()
	stats := summary.GetJob().GetStats()
	for _, n := range note.Merged(note.Select(job.GetNotes(), note.Warning)) {
		fmt.Fprintln(&b, Warning(n))
	}
	gone := ""
	if n := note.FilesGone.In(job.GetNotes()); n != nil {
		gone = "; " + Plain(n.GetText())
	}
	if n := note.NothingNew.In(job.GetNotes()); n != nil && api.Finished(job.GetState()) {
		// "Nothing new" would be misleading if the same command has just finished an interrupted job.
		switch {
		case job.GetEarlierJob() == "":
			fmt.Fprintln(&b, "millrace:", Plain(n.GetText())+gone)
		case summary.GetLocal() == nil, gone != "": // a local run has already printed that job's summary
			fmt.Fprintln(&b, "millrace: finished job", Plain(job.GetEarlierJob())+gone)
		}
		return b.String()
	}
	b.WriteString(slowSummary(job))
	if saved := summary.GetOutput(); saved.GetFiles() > 0 {
		fmt.Fprintf(&b, "wrote %s (%s) to %s", Count(saved.GetFiles(), "file", "files"), Size(saved.GetBytes()), Plain(saved.GetPath()))
		if format := job.GetFileFormat(); format != "" {
			fmt.Fprintf(&b, " (--output-format %s)", Plain(format))
		}
		b.WriteByte('\n')
	} else if saved.GetTakesRows() {
		fmt.Fprintf(&b, "wrote %s to %s\n", Count(stats.GetCounters().GetRecordsOut(), "row", "rows"), Plain(saved.GetPath()))
	} else if saved != nil {
		fmt.Fprintf(&b, "wrote %s to %s\n", Size(saved.GetBytes()), Plain(saved.GetPath()))
	}
	word := jobspec.ShortName(job.GetState())
	if job.GetState() == pb.JobState_JOB_STATE_PARTIAL {
		word = "partly done"
	}
	fmt.Fprintf(&b, "%s in %s", word, Duration(summary.GetWallTime().AsDuration().Round(time.Millisecond)))
	if stats.GetBatchesDone() > 0 || stats.GetRetries() > 0 {
		fmt.Fprintf(&b, ": %s", inputDone(stats))
		// Omit "0 retries" if records ran more than once. This can happen because rerunning a preempted batch
		// isn't a retry.
		if stats.GetRetries() > 0 || repeated(stats) == "" {
			fmt.Fprintf(&b, ", %s", Count(stats.GetRetries(), "retry", "retries"))
		}
		if text := repeated(stats); text != "" {
			fmt.Fprintf(&b, ", %s", text)
		}
	}
	return b.String() + gone + "\n"
}

// Warning returns the text that shows a warning, without a final line end.
func Warning(n *pb.Note) string {
	if note.Restarted.Is(n) {
		return "millrace: the job " + Plain(n.GetText())
	}
	return PlainNote(n.GetText())
}

// RetrySummary describes a retry of dead letters: how many records succeeded, and where their output is.
func RetrySummary(summary *pb.Summary) string {
	retry := summary.GetRetry()
	text := fmt.Sprintf("%s retried: %s succeeded, %s dead-lettered again",
		Count(retry.GetRecords(), "record was", "records were"), Grouped(retry.GetSucceeded()), Grouped(retry.GetRecords()-retry.GetSucceeded()))
	switch {
	case retry.GetSucceeded() == 0:
		return text
	case summary.GetOutput() != nil && retry.GetFolder() == "":
		return text + "; the full result is in " + Plain(summary.GetOutput().GetPath())
	case retry.GetWhole():
		return text + "; the job's earlier output in " + Plain(retry.GetFolder()) + " was replaced"
	case retry.GetFolder() != "":
		return text + "; their output is in " + Plain(retry.GetFolder())
	}
	return text + "; for the full result, run: millrace result " + summary.GetJob().GetId()
}

// WaitingLine returns one line with all the reasons why a job is waiting.
func WaitingLine(waiting *pb.Waiting) string {
	reasons := make([]string, len(waiting.GetReasons()))
	for i, reason := range waiting.GetReasons() {
		reasons[i] = strings.TrimSuffix(reason, ".")
	}
	return Plain(strings.Join(reasons, "; "))
}

// durations matches durations such as 59m26.9s.
var durations = regexp.MustCompile(`\b([\d.]+(h|m|s|ms|µs|ns))+\b`)

// WithoutDurations removes durations such as 59m26.9s from a text. Callers use it to ignore elapsed time
// when they compare two status messages.
func WithoutDurations(text string) string { return durations.ReplaceAllString(text, "") }
