package view

import (
	"cmp"
	"fmt"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/protocol"
)

// The coordinator measures the figures that describe a job, and this file says how they are shown. `millrace get`, the
// progress line and the web page all call these functions, so that they can't disagree.

// IsWaiting reports whether a job is shown as waiting. A job that is paused or uploading is shown as such instead.
func IsWaiting(job *pb.Job) bool {
	return job.GetStats().GetWaiting() && !job.GetPaused() && !job.GetUploading()
}

// PercentDone returns a job's progress, and whether it is known. It is 100 only for a job that has ended.
func PercentDone(job *pb.Job) (percent int, isKnown bool) {
	stats := job.GetStats()
	if job.GetFollows() || stats.GetPositionsTotal() == 0 {
		return 0, false
	}

	percent = int(100 * stats.GetPositionsDone() / stats.GetPositionsTotal())
	switch {
	case api.Finished(job.GetState()): // even if a LIMIT has left input unread
		return 100, true
	case api.Ended(job.GetState()):
		return percent, true
	}
	return min(percent, 99), true
}

// FormatPercentDone formats PercentDone, as in "62%". It returns "" if the progress is unknown.
func FormatPercentDone(job *pb.Job) string {
	if percent, isKnown := PercentDone(job); isKnown {
		return fmt.Sprintf("%d%%", percent)
	}
	return ""
}

// ItemProgress returns a job's progress in the user's units.
func ItemProgress(stats *pb.JobStats) *pb.Items {
	return cmp.Or(stats.GetItems(), &pb.Items{Unit: protocol.UnitRecord, Done: stats.GetCounters().GetRecordsIn()})
}

// FormatSpeed formats a job's speed, such as "2.3M records/s". Slow work is shown per minute or per hour. It returns ""
// if the job has not finished any item yet.
func FormatSpeed(stats *pb.JobStats) string {
	items := ItemProgress(stats)
	if items.GetDone() == 0 {
		return ""
	}

	n := items.GetPerSecond()
	per := "s"
	for _, longer := range []string{"min", "h"} {
		if n > 0 && n < 1 {
			n = 60 * n
			per = longer
		}
	}
	return FormatCompact(n) + " " + Sanitize(items.GetUnit()) + "s/" + per
}

// TimeLeft returns a job's estimated time left in whole seconds, and whether it is known. The argument age is the time
// since the coordinator sent the statistics.
func TimeLeft(stats *pb.JobStats, age time.Duration) (left time.Duration, isKnown bool) {
	if !stats.GetWaiting() {
		left = -age
	}
	left += stats.GetRemaining().AsDuration()
	return max(left.Round(time.Second), time.Second), stats.GetRemaining() != nil
}
