package view

import (
	"cmp"
	"fmt"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/protocol"
)

// Items returns a job's progress in the user's units, such as "3 of 8 files" or "1,000 records".
func Items(stats *pb.JobStats) string {
	items := cmp.Or(stats.GetItems(), &pb.Items{Unit: protocol.UnitRecord, Done: stats.GetCounters().GetRecordsIn()})
	unit := Plain(items.GetUnit())
	if items.GetTotal() > items.GetDone() {
		return Grouped(items.GetDone()) + " of " + Count(items.GetTotal(), unit, unit+"s")
	}
	return Count(items.GetDone(), unit, unit+"s")
}

// inputDone returns the text of Items, followed by the bytes read. It omits the bytes if they are unknown, or if
// the job counts invocations of a program.
func inputDone(stats *pb.JobStats) string {
	// Some inputs, such as rows from a database, have no size in bytes.
	lacksBytes := stats.GetCounters().GetRecordsIn() > 0 && stats.GetCounters().GetBytesIn() == 0
	if stats.GetItems().GetUnit() == protocol.UnitInvocation || lacksBytes {
		return Items(stats)
	}
	return Items(stats) + ", " + Size(stats.GetCounters().GetBytesIn())
}

// repeated says how many records ran more than once. It returns "" for none.
func repeated(stats *pb.JobStats) string {
	n := stats.GetCounters().GetRecordsRepeated()
	if n == 0 {
		return ""
	}
	return Count(n, "record", "records") + " ran more than once"
}

// Speed formats a number of items per second. Slow work is shown per minute or per hour.
func Speed(perSecond float64, unit string) string {
	n := perSecond
	per := "s"
	for _, longer := range []string{"min", "h"} {
		if n < 1 {
			n = 60 * n
			per = longer
		}
	}
	return Compact(n) + " " + Plain(unit) + "s/" + per
}

// SlowBatch describes a batch that takes unusually long. It names the batch's current record if that is known, and
// otherwise the batch's file.
func SlowBatch(b *pb.RunningBatch) string {
	text := fmt.Sprintf("batch %d has run for %s", b.GetBatch(), b.GetAge().AsDuration().Round(time.Second))
	if at := cmp.Or(b.GetSlowRecord(), b.GetPlace().GetFile()); at != "" {
		text += ", and is at " + Plain(at)
	}
	return text
}
