package page

import (
	"cmp"
	"fmt"
	"strings"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/shellword"
	"github.com/millrace/millrace/internal/client/view"
	"github.com/millrace/millrace/internal/contract/protocol"
)

func jobTitle(job *pb.Job) string { return cmp.Or(job.GetTitle(), job.GetName(), job.GetId()) }

// progressBarValue returns a job's progress from 0 to 100.
func progressBarValue(job *pb.Job) int {
	percent, _ := view.PercentDone(job)
	return percent
}

// jobStatusSentence describes a job's state.
func jobStatusSentence(d *pb.JobDetail) string {
	job := d.GetJob()
	stats := job.GetStats()
	word := capitalize(view.JobStateName(job))
	if view.IsWaiting(job) {
		word = "Waiting"
	}
	elapsed := formatDuration(stats.GetElapsed())
	// A job can process all of its input and still fail, and "100% done" would sound like a success.
	progress := ""
	if percent, isKnown := view.PercentDone(job); isKnown && percent < 100 {
		progress = fmt.Sprintf(", %d%% done", percent)
	}

	switch {
	case stats == nil:
		return word + "."
	case api.Finished(job.GetState()):
		if formatFailedItems(stats) != "" {
			return "Partly done in " + elapsed + "."
		}
		return "Done in " + elapsed + "."
	case api.Ended(job.GetState()):
		return word + " after " + elapsed + progress + "."
	case isStreamRunning(job):
		text := "Running, " + formatStreamLag(stats.GetStream()) + " behind its input. The target is " +
			formatDuration(stats.GetStream().GetTarget()) + "."
		if limit := view.FormatStreamBottleneck(stats); limit != "" {
			text += " Its limit is " + limit + "."
		}
		return text
	case formatTimeLeft(stats) != "":
		return word + progress + ", about " + formatTimeLeft(stats) + "."
	}
	return word + progress + "."
}

// isStreamRunning reports whether a job is a stream whose last reported status is up to date.
func isStreamRunning(job *pb.Job) bool {
	return job.GetStats().GetStream() != nil && !job.GetStats().GetWaiting() && !job.GetPaused()
}

// formatUndatedOutput describes the output of a stream that has not reported when it last wrote any. A stream reports
// that time only for the output since its latest start.
func formatUndatedOutput(stats *pb.JobStats) string {
	switch written := stats.GetCounters().GetRecordsOut(); {
	case written > 0:
		return "It has written " + formatCount(written, "record", "records") + "."
	case stats.GetSpansFailover() || stats.GetRetries() > 0:
		return "It has reported no output since it resumed."
	}
	return "It has reported no output yet."
}

// formatFailedItems says how many records a job has dead-lettered. It returns "" for none.
func formatFailedItems(stats *pb.JobStats) string {
	switch bad := stats.GetCounters().GetRecordsSkipped(); {
	case bad == 0:
		return ""
	case stats.GetItems().GetUnit() == protocol.UnitInvocation:
		return formatCount(bad, "invocation", "invocations") + " failed."
	default:
		return formatCount(bad, "item", "items") + " failed."
	}
}

func formatStreamLag(s *pb.StreamStatus) string {
	return formatSeconds(s.GetLag().AsDuration().Seconds())
}

// formatTimeLeft returns a text such as "45 s left", or "" if there is no estimate.
func formatTimeLeft(stats *pb.JobStats) string {
	if left, isKnown := view.TimeLeft(stats, 0); isKnown {
		return formatSeconds(left.Seconds()) + " left"
	}
	return ""
}

// formatSpeedAndTimeLeft returns the speed and the time left, for a job's row in a list.
func formatSpeedAndTimeLeft(job *pb.Job) string {
	stats := job.GetStats()
	text := view.FormatSpeed(stats)
	switch {
	case job.GetPaused():
		return ""
	case view.IsWaiting(job):
		return "waiting"
	case isStreamRunning(job):
		text += " · " + formatStreamLag(stats.GetStream()) + " behind"
	case formatTimeLeft(stats) != "":
		text += " · " + formatTimeLeft(stats)
	case len(stats.GetReasons()) > 0:
		text += " · slow"
	}
	return strings.TrimPrefix(text, " · ")
}

// headlineMetric is a key number that a job's page shows in large type.
type headlineMetric struct{ Label, Value, Note string }

func headlineMetrics(job *pb.Job) []headlineMetric {
	stats := job.GetStats()
	done := view.ItemProgress(stats)
	counters := stats.GetCounters()

	input := headlineMetric{Label: capitalize(done.GetUnit()) + "s", Value: formatInt(done.GetDone())}
	if done.GetTotal() > done.GetDone() {
		input.Note = "of " + formatInt(done.GetTotal())
	} else if counters.GetBytesIn() > 0 && done.GetUnit() != protocol.UnitInvocation {
		input.Note = "(" + view.FormatBytes(counters.GetBytesIn()) + ")"
	}

	rate, unit, _ := strings.Cut(view.FormatSpeed(stats), " ")

	// A stream shows its state or its late records instead of its batches.
	batches := headlineMetric{Label: "Batches", Value: formatInt(stats.GetBatchesDone())}
	if s := stats.GetStream(); s.GetStateKeys() > 0 {
		batches = headlineMetric{
			Label: "Keys with state", Value: formatInt(s.GetStateKeys()), Note: "(" + view.FormatBytes(s.GetStateBytes()) + ")",
		}
	} else if job.GetFollows() {
		batches = headlineMetric{Label: "Late records", Value: formatInt(stats.GetStream().GetLateRecords())}
	} else if n := stats.GetBatchesRunning(); n > 0 {
		batches.Note = "+ " + formatInt(n) + " running"
	}

	return []headlineMetric{
		input, {"Speed", cmp.Or(rate, missingValueText), unit}, batches,
		{Label: "Time", Value: formatDuration(stats.GetElapsed())},
		{Label: "Retries", Value: view.FormatRetryCount(stats)},
		{Label: "Dead letters", Value: formatInt(counters.GetRecordsSkipped())},
	}
}

func clusterStatusSentence(o *pb.Overview) string {
	if o.GetWorkers() == 0 {
		return "No worker is attached."
	}
	return fmt.Sprintf("%s attached, and the jobs could use %s.", formatCount(o.GetWorkers(), "worker is", "workers are"),
		cmp.Or(strings.TrimPrefix(formatInt(o.GetWantedWorkers()), "0"), "none"))
}

// Command returns the command line that shows the same information as the view, or "" if there is none.
func (d templateData) Command() string {
	if d.IsLocalRun || d.IsSavedReport {
		return ""
	}
	switch v := d.View.(type) {
	case Home:
		return "millrace list" + v.Filter.commandLineFlags()
	case Cluster:
		return "millrace workers" + v.Filter.commandLineFlags()
	case Worker:
		return "millrace workers" + Filter{Search: v.Detail.GetWorker().GetName()}.commandLineFlags()
	case BadRecords:
		return "millrace list --bad" + v.Filter.commandLineFlags()
	case Job:
		return "millrace get " + v.Detail.GetJob().GetId()
	}
	return ""
}

// commandLineFlags returns a filter as command-line flags. Its values come from a URL, so they are quoted for the
// shell.
func (f Filter) commandLineFlags() (line string) {
	for _, flag := range [][2]string{{"state", f.State}, {"search", f.Search}} {
		if flag[1] != "" {
			line += " --" + flag[0] + " " + shellword.Quote(view.Sanitize(flag[1]))
		}
	}
	return line
}
