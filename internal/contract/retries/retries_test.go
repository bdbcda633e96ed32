package retries

import (
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func TestDecide(t *testing.T) {
	const (
		running, done   = pb.JobState_JOB_STATE_RUNNING, pb.JobState_JOB_STATE_DONE
		failed, partial = pb.JobState_JOB_STATE_FAILED, pb.JobState_JOB_STATE_PARTIAL
	)
	retriable := &pb.Job{State: failed, Retriable: true}
	bad := &pb.JobStats{Counters: &pb.Counters{RecordsSkipped: 1}}
	interrupted := &pb.Failure{Notes: []*pb.Note{note.StartedOnce.New()}}
	complete := func(status *pb.Job) EarlierJob {
		return EarlierJob{Status: status, HasCommitted: true, IsComplete: true}
	}

	// The actions are those for ByUserRetry, ByJobKey, ByResentRequest and ByBookmark. Each refusal has the text `says`.
	nothing := [4]Action{Refuse, ReturnExistingJob, ReturnExistingJob, StartNewJob}
	impossible := [4]Action{Refuse, Refuse, ReturnExistingJob, StartNewJob}
	for name, c := range map[string]struct {
		job  EarlierJob
		want [4]Action
		says string
	}{
		"failed":  {EarlierJob{Status: retriable}, [4]Action{Resume, Resume, ReturnExistingJob, Resume}, ""},
		"running": {EarlierJob{Status: &pb.Job{State: running}}, [4]Action{WaitForRunningJob, WaitForRunningJob, ReturnExistingJob, WaitForRunningJob}, ""},
		"another job": {
			EarlierJob{Status: retriable, Identity: &workpb.JobIdentity{OptionHashes: map[string]uint64{"source.files": 1}}},
			[4]Action{Resume, Refuse, Refuse, Resume}, "differs from this one in source.files",
		},
		"interrupted without retries": {
			EarlierJob{Status: &pb.Job{State: failed, Retriable: true, Failure: interrupted}, StoreLocation: "s"},
			[4]Action{Resume, Refuse, ReturnExistingJob, Refuse}, "--store s",
		},
		"never began": {EarlierJob{Status: retriable, WasNeverSubmitted: true}, [4]Action{Refuse, StartNewJob, ReturnExistingJob, StartNewJob}, "run its command again"},

		"done":            {complete(&pb.Job{State: done}), nothing, "is complete"},
		"unreadable":      {complete(&pb.Job{State: partial, Stats: bad}), nothing, "dead export"},
		"dropped":         {complete(&pb.Job{State: partial, Stats: bad, DeadLettersDropped: true}), nothing, "were dropped"},
		"input left out":  {complete(&pb.Job{State: partial}), nothing, "which input it lacks"},
		"totals":          {complete(&pb.Job{State: partial, Stats: bad, Bookmark: &pb.JobBookmark{KeepsJob: true}}), nothing, "totals"},
		"needs a rebuild": {complete(&pb.Job{State: partial, Notes: []*pb.Note{note.RetryCannotAdd.New()}}), nothing, "can't add"},
		"gone, complete":  {EarlierJob{Status: &pb.Job{State: done}, IsComplete: true, IsExpired: true}, nothing, "is complete"},

		"gone":        {EarlierJob{Status: &pb.Job{}, IsExpired: true}, [4]Action{Refuse, Refuse, Refuse, StartNewJob}, "no longer stored"},
		"stale":       {EarlierJob{Status: &pb.Job{State: partial}, HasCommitted: true, SupersededBy: "later"}, impossible, "--param"},
		"soon stale":  {EarlierJob{Status: retriable, RunningSupersedingJob: "later"}, impossible, "job later is writing"},
		"obstacle":    {EarlierJob{Status: retriable, NotRetriableReason: "of this", Key: "k"}, impossible, "because of this: start a new job with another --key"},
		"stream":      {EarlierJob{Status: &pb.Job{State: failed, Follows: true}}, impossible, "submit it again"},
		"incremental": {EarlierJob{Status: &pb.Job{State: failed}, Identity: &workpb.JobIdentity{Incremental: true}}, impossible, "still new"},
		// A new job would write the committed rows again.
		"committed": {
			EarlierJob{Status: &pb.Job{State: partial}, HasCommitted: true, Identity: &workpb.JobIdentity{OutputHash: 1}}, impossible, "lacks only the records",
		},
	} {
		for request, want := range c.want {
			got, err := Decide(Trigger(request), &workpb.JobIdentity{}, c.job)
			if got != want || (err != nil) != (want == Refuse) || err != nil && !strings.Contains(err.Error(), c.says) {
				t.Errorf("%s, request %d: got action %d and %v, want action %d and %q", name, request, got, err, want, c.says)
			}
		}
	}
}
