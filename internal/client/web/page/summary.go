package page

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/shellword"
	"github.com/millrace/millrace/internal/client/view"
	"github.com/millrace/millrace/internal/contract/protocol"
)

func jobTitle(job *pb.Job) string { return cmp.Or(job.GetTitle(), job.GetName(), job.GetId()) }

// percentDone returns a job's progress. It returns 100 only for a job that is done.
func percentDone(job *pb.Job) int {
	if api.Finished(job.GetState()) {
		return 100
	}
	stats := job.GetStats()
	return min(99, int(100*float64(stats.GetPositionsDone())/float64(max(stats.GetPositionsTotal(), 1))))
}

// jobStatusSentence describes a job's state.
func jobStatusSentence(d *pb.JobDetail) string {
	job := d.GetJob()
	stats := job.GetStats()
	word := capitalize(view.JobStateName(job))
	elapsed := formatDuration(stats.GetElapsed())
	progress := ""
	if !job.GetFollows() && stats.GetPositionsTotal() > 0 {
		progress = fmt.Sprintf(", %d%% done", percentDone(job))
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
	case view.JobStateName(job) != "running":
		return word + progress + "."
	case stats.GetBatchesRunning() == 0 && len(d.GetWaiting()) > 0:
		return "Waiting" + progress + "."
	case stats.GetStream() != nil:
		text := "Running, " + formatStreamLag(stats.GetStream()) + " behind its input. The target is " +
			formatDuration(stats.GetStream().GetTarget()) + "."
		if limit := view.FormatStreamBottleneck(stats); limit != "" {
			text += " Its limit is " + limit + "."
		}
		return text
	case hasReliableTimeEstimate(stats):
		return word + progress + ", about " + formatTimeLeft(stats) + "."
	}
	return word + progress + "."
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

// hasReliableTimeEstimate reports whether the estimated time left is worth showing. While a batch hangs, the estimate
// only grows.
func hasReliableTimeEstimate(stats *pb.JobStats) bool {
	isStraggler := func(r *pb.SlowReason) bool { return r.GetKind() == "straggler" }
	return stats.GetRemaining() != nil && !slices.ContainsFunc(stats.GetReasons(), isStraggler)
}

func formatTimeLeft(stats *pb.JobStats) string {
	return formatRoundedSeconds(stats.GetRemaining().GetSeconds()) + " left"
}

// itemProgress returns a job's progress in the user's units.
func itemProgress(stats *pb.JobStats) *pb.Items {
	return cmp.Or(stats.GetItems(), &pb.Items{Unit: protocol.UnitRecord, Done: stats.GetCounters().GetRecordsIn()})
}

// formatMeanSpeed returns a job's mean speed, such as "2.3M records/s", or "" if it is unknown.
func formatMeanSpeed(stats *pb.JobStats) string {
	done := itemProgress(stats)
	elapsed := stats.GetElapsed().AsDuration().Seconds()
	if done.GetDone() == 0 || elapsed <= 0 {
		return ""
	}
	return view.FormatSpeed(float64(done.GetDone())/elapsed, done.GetUnit())
}

// formatSpeedAndTimeLeft returns the speed and the time left, for a job's row in a list.
func formatSpeedAndTimeLeft(job *pb.Job) string {
	stats := job.GetStats()
	text := formatMeanSpeed(stats)
	switch {
	case job.GetPaused():
		return ""
	// The stream isn't running, so its last reported status is out of date.
	case stats.GetStream() != nil && stats.GetBatchesRunning() == 0:
	case stats.GetStream() != nil:
		text += " · " + formatStreamLag(stats.GetStream()) + " behind"
	case hasReliableTimeEstimate(stats):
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
	done := itemProgress(stats)
	counters := stats.GetCounters()

	input := headlineMetric{Label: capitalize(done.GetUnit()) + "s", Value: formatInt(done.GetDone())}
	if done.GetTotal() > done.GetDone() {
		input.Note = "of " + formatInt(done.GetTotal())
	} else if counters.GetBytesIn() > 0 && done.GetUnit() != protocol.UnitInvocation {
		input.Note = "(" + view.FormatBytes(counters.GetBytesIn()) + ")"
	}

	rate, unit, _ := strings.Cut(formatMeanSpeed(stats), " ")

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
