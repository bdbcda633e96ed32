package view

import (
	"fmt"

	pb "github.com/millrace/millrace/api/millracev1"
)

var bottleneckNames = map[pb.StreamLimit]string{
	pb.StreamLimit_STREAM_LIMIT_SOURCE: "the source",
	pb.StreamLimit_STREAM_LIMIT_STEPS:  "the steps (programs and functions)",
	pb.StreamLimit_STREAM_LIMIT_DRIVER: "the driver (the one slot for SQL and state)",
	pb.StreamLimit_STREAM_LIMIT_SINK:   "the sink",
}

// FormatStreamBottleneck names the bottleneck of a running stream, and says how many slots the stream has. It returns
// "" if the bottleneck is unknown.
//
// The stream's driver measures the bottleneck, the lag and the wanted slots separately, and keeps requesting slots for
// a while after a backlog. So the text includes each remark only if the other metrics agree with it.
func FormatStreamBottleneck(stats *pb.JobStats) string {
	s := stats.GetStream()
	limit, known := bottleneckNames[s.GetLimit()]
	if !known || stats.GetBatchesRunning() == 0 {
		return ""
	}

	if s.GetLimit() == pb.StreamLimit_STREAM_LIMIT_SOURCE && s.GetLag().AsDuration() <= s.GetTarget().AsDuration() {
		limit += " (the stream keeps up)"
	}

	text := limit + "; it has " + FormatCount(int64(s.GetExecutors()), "slot", "slots")
	if s.GetLimit() == pb.StreamLimit_STREAM_LIMIT_STEPS && s.GetWantedSlots() > s.GetExecutors() {
		text += fmt.Sprintf(" and wants %d", s.GetWantedSlots())
	}
	return text
}

// formatDroppedRecords says how many records a running stream has dead-lettered, and how many were late. It returns ""
// if both numbers are 0.
func formatDroppedRecords(s *pb.StreamStatus) string {
	if s.GetBadRecords() == 0 && s.GetLateRecords() == 0 {
		return ""
	}
	return fmt.Sprintf("%s dead-lettered, %s late", FormatInt(s.GetBadRecords()), FormatInt(s.GetLateRecords()))
}
