package view

import (
	"fmt"
	"time"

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

var slotChangeExplanations = map[pb.SlotChangeReason]string{
	pb.SlotChangeReason_SLOT_CHANGE_REASON_INPUT_RATE: "the input rate left too little spare capacity",
	pb.SlotChangeReason_SLOT_CHANGE_REASON_BACKLOG:    "records were waiting for longer than the latency target",
	pb.SlotChangeReason_SLOT_CHANGE_REASON_NO_SPEEDUP: "the additional slots brought too little speedup",
	pb.SlotChangeReason_SLOT_CHANGE_REASON_SPARE:      "the others were no longer needed",
}

// formatSlotChange says when and why a stream changed the number of slots that it requests. It returns "" for nil.
func formatSlotChange(change *pb.SlotChange) string {
	if change == nil {
		return ""
	}

	text := fmt.Sprintf("at %s it asked for %s instead of %d", change.GetTime().AsTime().Local().Format(time.DateTime),
		FormatCount(int64(change.GetToSlots()), "slot", "slots"), change.GetFromSlots())
	if explanation, known := slotChangeExplanations[change.GetReason()]; known {
		text += ", because " + explanation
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
