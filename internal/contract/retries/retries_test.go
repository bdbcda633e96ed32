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
	complete := func(status *pb.Job) Job { return Job{Status: status, Committed: true, Complete: true} }

	// The actions are those for ByUser, ByKey, ByResend and ByBookmark. Each refusal has the text `says`.
	nothing := [4]Action{Refuse, Report, Report, StartNew}
	impossible := [4]Action{Refuse, Refuse, Report, StartNew}
	for name, c := range map[string]struct {
		job  Job
		want [4]Action
		says string
	}{
		"failed":  {Job{Status: retriable}, [4]Action{Continue, Continue, Report, Continue}, ""},
		"running": {Job{Status: &pb.Job{State: running}}, [4]Action{Wait, Wait, Report, Wait}, ""},
		"another job": {
			Job{Status: retriable, Identity: &workpb.JobIdentity{OptionHashes: map[string]uint64{"source.files": 1}}},
			[4]Action{Continue, Refuse, Refuse, Continue}, "differs from this one in source.files",
		},
		"interrupted without retries": {
			Job{Status: &pb.Job{State: failed, Retriable: true, Failure: interrupted}, Store: "s"},
			[4]Action{Continue, Refuse, Report, Refuse}, "--store s",
		},
		"never began": {Job{Status: retriable, NeverBegan: true}, [4]Action{Refuse, StartNew, Report, StartNew}, "run its command again"},

		"done":            {complete(&pb.Job{State: done}), nothing, "is complete"},
		"unreadable":      {complete(&pb.Job{State: partial, Stats: bad}), nothing, "dead export"},
		"dropped":         {complete(&pb.Job{State: partial, Stats: bad, DeadLettersDropped: true}), nothing, "were dropped"},
		"input left out":  {complete(&pb.Job{State: partial}), nothing, "which input it lacks"},
		"totals":          {complete(&pb.Job{State: partial, Stats: bad, Bookmark: &pb.JobBookmark{KeepsJob: true}}), nothing, "totals"},
		"needs a rebuild": {complete(&pb.Job{State: partial, Notes: []*pb.Note{note.RetryCannotAdd.New()}}), nothing, "can't add"},
		"gone, complete":  {Job{Status: &pb.Job{State: done}, Complete: true, Gone: true}, nothing, "is complete"},

		"gone":        {Job{Status: &pb.Job{}, Gone: true}, [4]Action{Refuse, Refuse, Refuse, StartNew}, "no longer stored"},
		"stale":       {Job{Status: &pb.Job{State: partial}, Committed: true, SupersededBy: "later"}, impossible, "--param"},
		"soon stale":  {Job{Status: retriable, RunningSuccessor: "later"}, impossible, "job later is writing"},
		"obstacle":    {Job{Status: retriable, Obstacle: "of this", Key: "k"}, impossible, "because of this: start a new job with another --key"},
		"stream":      {Job{Status: &pb.Job{State: failed, Follows: true}}, impossible, "repeat its command"},
		"incremental": {Job{Status: &pb.Job{State: failed}, Identity: &workpb.JobIdentity{Incremental: true}}, impossible, "still new"},
		// A new job would write the committed rows again.
		"committed": {
			Job{Status: &pb.Job{State: partial}, Committed: true, Identity: &workpb.JobIdentity{OutputHash: 1}}, impossible, "lacks only the records",
		},
	} {
		for request, want := range c.want {
			got, err := Decide(Request(request), &workpb.JobIdentity{}, c.job)
			if got != want || (err != nil) != (want == Refuse) || err != nil && !strings.Contains(err.Error(), c.says) {
				t.Errorf("%s, request %d: got action %d and %v, want action %d and %q", name, request, got, err, want, c.says)
			}
		}
	}
}
