package cli

import (
	"os"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
)

// The progress bar leaves out statistics that don't fit on the line, but always shows the time.
func TestProgressBar_OmitsStatsThatDoNotFit(t *testing.T) {
	now := time.Unix(100, 0)
	running := &barStatus{timerStartedAt: now.Add(-time.Second), job: &pb.Job{
		State: pb.JobState_JOB_STATE_RUNNING,
		Stats: &pb.JobStats{
			BatchesDone: 3, Items: &pb.Items{Unit: "record", Done: 5000, PerSecond: 2500}, Retries: 1, BytesPerSecond: 1e6,
			Elapsed: durationpb.New(60 * time.Second), Remaining: durationpb.New(9 * time.Second),
		},
	}}
	begun := &barStatus{timerStartedAt: now.Add(-time.Second), job: &pb.Job{
		State: pb.JobState_JOB_STATE_RUNNING, Stats: &pb.JobStats{Elapsed: durationpb.New(2 * time.Second)},
	}}
	uploading := &pb.Activity{Kind: pb.ActivityKind_ACTIVITY_KIND_UPLOADING, BytesDone: 1000, BytesTotal: 4000}
	for _, test := range []struct {
		status *barStatus
		room   int
		want   string
	}{
		{running, 200, " 5,000 records  1 retry  2.5k records/s  1.0 MB/s  8s left"},
		{running, 66, " 5,000 records  1 retry  2.5k records/s  8s left"},
		{running, 39, " 5,000 records  1 retry  8s left"},
		{running, 5, " 8s left"},
		{begun, 200, " 3s"},
		{&barStatus{timerStartedAt: now.Add(-2 * time.Second), activity: uploading}, 200, " 1.0 kB of 4.0 kB  6s left"},
		{&barStatus{}, 200, ""},
		{&barStatus{job: begun.job, waitReason: "no worker is attached"}, 60, " no worker is attached"},
		{&barStatus{job: begun.job, waitReason: "no worker is attached"}, 12, " no worker …"},
	} {
		if got := test.status.formatStats(test.room, now); got != test.want {
			t.Errorf("in %d cells: %q, want %q", test.room, got, test.want)
		}
	}
}

func TestProgressBar_KeepsCancellingHeadline(t *testing.T) {
	p := newProgressBar(os.Stderr, false)
	p.setActivity(&pb.Activity{Kind: pb.ActivityKind_ACTIVITY_KIND_CANCELLING})
	p.setJob(&pb.Job{State: pb.JobState_JOB_STATE_RUNNING})
	if got := p.status.Load().headline(); got != "cancelling" {
		t.Errorf("the headline is %q", got)
	}
}
