package page

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/view"
	"github.com/millrace/millrace/internal/contract/protocol"
)

func title(job *pb.Job) string { return cmp.Or(job.GetTitle(), job.GetName(), job.GetId()) }

// percent returns a job's progress. It returns 100 only for a job that is done.
func percent(job *pb.Job) int {
	if api.Finished(job.GetState()) {
		return 100
	}
	stats := job.GetStats()
	return min(99, int(100*float64(stats.GetPositionsDone())/float64(max(stats.GetPositionsTotal(), 1))))
}

// sentence describes a job's state.
func sentence(d *pb.JobDetail) string {
	job := d.GetJob()
	stats := job.GetStats()
	word := capital(view.JobState(job))
	elapsed := duration(stats.GetElapsed())
	progress := ""
	if !job.GetFollows() && stats.GetPositionsTotal() > 0 {
		progress = fmt.Sprintf(", %d%% done", percent(job))
	}
	switch {
	case stats == nil:
		return word + "."
	case api.Finished(job.GetState()):
		if failures(stats) != "" {
			return "Partly done in " + elapsed + "."
		}
		return "Done in " + elapsed + "."
	case api.Ended(job.GetState()):
		return word + " after " + elapsed + progress + "."
	case view.JobState(job) != "running":
		return word + progress + "."
	case stats.GetBatchesRunning() == 0 && len(d.GetWaiting()) > 0:
		return "Waiting" + progress + "."
	case stats.GetStream() != nil:
		text := "Running, " + lag(stats.GetStream()) + " behind its input. The target is " + duration(stats.GetStream().GetTarget()) + "."
		if limit := view.StreamLimit(stats); limit != "" {
			text += " Its limit is " + limit + "."
		}
		return text
	case predictable(stats):
		return word + progress + ", about " + timeLeft(stats) + "."
	}
	return word + progress + "."
}

// failures says how many records a job has dead-lettered. It returns "" for none.
func failures(stats *pb.JobStats) string {
	switch bad := stats.GetCounters().GetRecordsSkipped(); {
	case bad == 0:
		return ""
	case stats.GetItems().GetUnit() == protocol.UnitInvocation:
		return count(bad, "invocation", "invocations") + " failed."
	default:
		return count(bad, "item", "items") + " failed."
	}
}

func lag(s *pb.StreamStatus) string { return seconds(s.GetLag().AsDuration().Seconds()) }

// predictable reports whether the estimated time left is worth showing. While a batch hangs, the estimate only
// grows.
func predictable(stats *pb.JobStats) bool {
	return stats.GetRemaining() != nil && !slices.ContainsFunc(stats.GetReasons(), func(r *pb.SlowReason) bool { return r.GetKind() == "straggler" })
}

func timeLeft(stats *pb.JobStats) string { return roughly(stats.GetRemaining().GetSeconds()) + " left" }

// items returns a job's progress in the user's units.
func items(stats *pb.JobStats) *pb.Items {
	return cmp.Or(stats.GetItems(), &pb.Items{Unit: protocol.UnitRecord, Done: stats.GetCounters().GetRecordsIn()})
}

// speed returns a job's mean speed, such as "2.3M records/s", or "" if it is unknown.
func speed(stats *pb.JobStats) string {
	done := items(stats)
	elapsed := stats.GetElapsed().AsDuration().Seconds()
	if done.GetDone() == 0 || elapsed <= 0 {
		return ""
	}
	return view.Speed(float64(done.GetDone())/elapsed, done.GetUnit())
}

// pace returns the speed and the time left, for a job's row in a list.
func pace(job *pb.Job) string {
	stats := job.GetStats()
	text := speed(stats)
	switch {
	case job.GetPaused():
		return ""
	// The stream isn't running, so its last reported status is out of date.
	case stats.GetStream() != nil && stats.GetBatchesRunning() == 0:
	case stats.GetStream() != nil:
		text += " · " + lag(stats.GetStream()) + " behind"
	case predictable(stats):
		text += " · " + timeLeft(stats)
	case len(stats.GetReasons()) > 0:
		text += " · slow"
	}
	return strings.TrimPrefix(text, " · ")
}

// figure is a key number that a job's page shows in large type.
type figure struct{ Label, Value, Note string }

func figures(job *pb.Job) []figure {
	stats := job.GetStats()
	done := items(stats)
	counters := stats.GetCounters()
	input := figure{Label: capital(done.GetUnit()) + "s", Value: number(done.GetDone())}
	if done.GetTotal() > done.GetDone() {
		input.Note = "of " + number(done.GetTotal())
	} else if counters.GetBytesIn() > 0 && done.GetUnit() != protocol.UnitInvocation {
		input.Note = "(" + view.Size(counters.GetBytesIn()) + ")"
	}
	rate, unit, _ := strings.Cut(speed(stats), " ")
	batches := figure{Label: "Batches", Value: number(stats.GetBatchesDone())}
	if s := stats.GetStream(); s.GetStateKeys() > 0 {
		batches = figure{Label: "Keys with state", Value: number(s.GetStateKeys()), Note: "(" + view.Size(s.GetStateBytes()) + ")"}
	} else if job.GetFollows() {
		batches = figure{Label: "Late records", Value: number(stats.GetStream().GetLateRecords())}
	} else if n := stats.GetBatchesRunning(); n > 0 {
		batches.Note = "+ " + number(n) + " running"
	}
	return []figure{
		input, {"Speed", cmp.Or(rate, unknown), unit}, batches,
		{Label: "Time", Value: duration(stats.GetElapsed())},
		{Label: "Retries", Value: number(stats.GetRetries())},
		{Label: "Dead letters", Value: number(counters.GetRecordsSkipped())},
	}
}

func clusterSentence(o *pb.Overview) string {
	if o.GetWorkers() == 0 {
		return "No worker is attached."
	}
	return fmt.Sprintf("%s attached, and the jobs could use %s.", count(o.GetWorkers(), "worker is", "workers are"),
		cmp.Or(strings.TrimPrefix(number(o.GetWantedWorkers()), "0"), "none"))
}

// Command returns the command line that shows the same information as the view, or "" if there is none.
func (d document) Command() string {
	if d.Local || d.Saved {
		return ""
	}
	switch v := d.View.(type) {
	case Home:
		return "millrace list" + v.Filter.flags()
	case Cluster:
		return "millrace workers" + v.Filter.flags()
	case Worker:
		return "millrace workers" + Filter{Search: v.Detail.GetWorker().GetName()}.flags()
	case BadRecords:
		return "millrace list --bad" + v.Filter.flags()
	case Job:
		return "millrace get " + v.Detail.GetJob().GetId()
	}
	return ""
}

// flags returns a filter as command-line flags. Its values come from a URL, so they are quoted for the shell.
func (f Filter) flags() (line string) {
	for _, flag := range [][2]string{{"state", f.State}, {"search", f.Search}} {
		if flag[1] != "" {
			line += " --" + flag[0] + " '" + strings.ReplaceAll(view.Plain(flag[1]), "'", `'\''`) + "'"
		}
	}
	return line
}
