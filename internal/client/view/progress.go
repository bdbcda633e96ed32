package view

import (
	"cmp"
	"fmt"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/protocol"
)

// FormatItemProgress returns a job's progress in the user's units, such as "3 of 8 files" or "1,000 records".
func FormatItemProgress(stats *pb.JobStats) string {
	items := ItemProgress(stats)
	unit := Sanitize(items.GetUnit())
	if items.GetTotal() > items.GetDone() {
		return FormatInt(items.GetDone()) + " of " + FormatCount(items.GetTotal(), unit, unit+"s")
	}
	return FormatCount(items.GetDone(), unit, unit+"s")
}

// formatInputProgress returns the text of FormatItemProgress, followed by the bytes read. It omits the bytes if they
// are unknown, or if the job counts invocations of a program.
func formatInputProgress(stats *pb.JobStats) string {
	// Some inputs, such as rows from a database, have no size in bytes.
	lacksBytes := stats.GetCounters().GetRecordsIn() > 0 && stats.GetCounters().GetBytesIn() == 0
	if stats.GetItems().GetUnit() == protocol.UnitInvocation || lacksBytes {
		return FormatItemProgress(stats)
	}
	return FormatItemProgress(stats) + ", " + FormatBytes(stats.GetCounters().GetBytesIn())
}

// formatRepeatedRecords says how many records ran more than once. It returns "" if it is certain that none did.
func formatRepeatedRecords(stats *pb.JobStats) string {
	n := stats.GetCounters().GetRecordsRepeated()
	text := FormatCount(n, "record", "records") + " ran more than once"
	switch {
	case stats.GetSpansFailover() && n == 0:
		return "records may have run more than once during a failover"
	case stats.GetSpansFailover():
		return text + " (a lower bound, because of a failover)"
	case n == 0:
		return ""
	}
	return text
}

// FormatRetryCount formats a job's number of retries, followed by a plus sign if it is a lower bound.
func FormatRetryCount(stats *pb.JobStats) string {
	if stats.GetSpansFailover() {
		return FormatInt(stats.GetRetries()) + "+"
	}
	return FormatInt(stats.GetRetries())
}

// FormatSlowBatch describes a batch that takes unusually long. It names the batch's current record if that is known,
// and otherwise the batch's file.
func FormatSlowBatch(b *pb.RunningBatch) string {
	text := fmt.Sprintf("batch %d has run for %s", b.GetBatch(), b.GetAge().AsDuration().Round(time.Second))
	if at := cmp.Or(b.GetSlowRecord(), b.GetPlace().GetFile()); at != "" {
		text += ", and is at " + Sanitize(at)
	}
	return text
}
