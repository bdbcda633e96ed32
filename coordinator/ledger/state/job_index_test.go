package state

import (
	"slices"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func TestJobIndex_FindsOnlyRelatedJobs(t *testing.T) {
	s := New()
	apply := func(f Fact) {
		t.Helper()
		if err := s.Apply(f); err != nil {
			t.Fatal(err)
		}
	}
	settings := func(output, bookmark uint64) *facts.JobSettings {
		return &facts.JobSettings{Identity: &workpb.JobIdentity{OutputHash: output, BookmarkHash: bookmark}}
	}
	check := func(got []*Job, want ...model.JobID) {
		t.Helper()
		if ids := mapSlice(got, func(job *Job) model.JobID { return job.ID }); !slices.Equal(ids, want) {
			t.Errorf("found the jobs %v, want %v", ids, want)
		}
	}

	for _, added := range []*facts.JobSettings{settings(1, 0), settings(2, 7), settings(1, 7), settings(0, 0), settings(3, 8)} {
		apply(&facts.JobAdded{Settings: added})
	}
	check(s.jobsThatCommitMaySupersede(s.Job(1)), 1, 3)
	check(slices.Collect(s.JobsUsingBookmark(settings(0, 7))), 3, 2)
	check(slices.Collect(s.JobsUsingBookmark(settings(0, 0))))

	apply(&facts.JobRevised{Job: 2, Revision: &facts.JobRevision{Settings: settings(1, 8)}})
	check(s.jobsThatCommitMaySupersede(s.Job(1)), 1, 2, 3)
	check(slices.Collect(s.JobsUsingBookmark(settings(0, 7))), 3)

	apply(&facts.JobEnded{Job: 3, Phase: pb.JobState_JOB_STATE_CANCELLED, Failure: &facts.JobFailure{}})
	apply(&facts.JobForgotten{Job: 3})
	restored, err := FromSnapshot(s.EncodeSnapshot())
	if err != nil {
		t.Fatal(err)
	}
	for _, s := range []*State{s, restored} {
		check(s.jobsThatCommitMaySupersede(s.Job(1)), 1, 2)
		check(slices.Collect(s.JobsUsingBookmark(settings(0, 7))))
		check(slices.Collect(s.JobsUsingBookmark(settings(0, 8))), 5, 2)
	}
}
