package view

import (
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
)

func TestOnlyARunningStreamNamesItsLimit(t *testing.T) {
	const want = "limit     the sink; it has 4 slots and wants 8\n"
	job := &pb.Job{Stats: &pb.JobStats{Stream: &pb.StreamStatus{Limit: pb.StreamLimit_STREAM_LIMIT_SINK, Executors: 4, WantedSlots: 8}}}
	if got := Job(job, nil); strings.Contains(got, "limit") {
		t.Errorf("a stream without a lease shows\n%s", got)
	}
	job.Stats.BatchesRunning = 1
	if got := Job(job, nil); !strings.Contains(got, want) {
		t.Errorf("got\n%swant the line %s", got, want)
	}
}
