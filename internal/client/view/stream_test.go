package view

import (
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/millrace/millrace/api/millracev1"
)

func TestStreamBottleneck_ShownOnlyWhileRunning(t *testing.T) {
	const want = "limit     the sink; it has 4 slots\n"
	job := &pb.Job{Stats: &pb.JobStats{Stream: &pb.StreamStatus{Limit: pb.StreamLimit_STREAM_LIMIT_SINK, Executors: 4, WantedSlots: 8}}}
	if got := FormatJob(job, "", nil); strings.Contains(got, "limit") {
		t.Errorf("a stream without a lease shows\n%s", got)
	}
	job.Stats.BatchesRunning = 1
	if got := FormatJob(job, "", nil); !strings.Contains(got, want) {
		t.Errorf("got\n%swant the line %s", got, want)
	}
}

func TestStreamBottleneck_RemarksMatchMetrics(t *testing.T) {
	for _, c := range []struct {
		limit pb.StreamLimit
		lag   time.Duration
		want  string
	}{
		{pb.StreamLimit_STREAM_LIMIT_SOURCE, time.Second, "the source (the stream keeps up); it has 8 slots"},
		{pb.StreamLimit_STREAM_LIMIT_SOURCE, time.Minute, "the source; it has 8 slots"},
		{pb.StreamLimit_STREAM_LIMIT_DRIVER, time.Minute, "the driver (the one slot for SQL and state); it has 8 slots"},
		{pb.StreamLimit_STREAM_LIMIT_STEPS, time.Minute, "the steps (programs and functions); it has 8 slots and wants 16"},
	} {
		s := &pb.StreamStatus{Limit: c.limit, Lag: durationpb.New(c.lag), Target: durationpb.New(time.Second), Executors: 8, WantedSlots: 16}
		if got := FormatStreamBottleneck(&pb.JobStats{Stream: s, BatchesRunning: 1}); got != c.want {
			t.Errorf("got %q, want %q", got, c.want)
		}
	}
}

// The stream has a fixed batch size, and has not written a checkpoint yet.
func TestFormatJob_ShowsStreamBatchesAndSlotChange(t *testing.T) {
	change := &pb.SlotChange{
		Time: timestamppb.New(time.Date(2026, 3, 1, 8, 0, 5, 0, time.Local)), FromSlots: 4, ToSlots: 1,
		Reason: pb.SlotChangeReason_SLOT_CHANGE_REASON_SPARE,
	}
	got := FormatJob(&pb.Job{Follows: true, Stats: &pb.JobStats{
		BatchRecords: 99.8, RecordsPerSecond: 50, DelayTime: durationpb.New(500 * time.Millisecond),
		Stream: &pb.StreamStatus{WantedRecords: 100, SlotChange: change},
	}}, "", nil)
	for _, want := range []string{
		"speed     50 records/s per batch, batches of 100 records, delay 500ms\n",
		"scaled    at 2026-03-01 08:00:05 it asked for 1 slot instead of 4, because the others were no longer needed\n",
	} {
		if !strings.Contains(got, want) {
			t.Errorf("got\n%swant the line %s", got, want)
		}
	}
}
