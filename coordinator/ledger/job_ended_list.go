package ledger

import (
	"cmp"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
)

// endedJobList holds the jobs that have ended and are not forgotten yet, sorted by ID. It lets the searches for jobs to
// forget (job_expiry.go) pass over a backlog of live jobs.
type endedJobList []*state.Job

func (list endedJobList) search(id model.JobID) (index int, found bool) {
	return slices.BinarySearchFunc(list, id, func(job *state.Job, id model.JobID) int { return cmp.Compare(job.ID, id) })
}

func (list *endedJobList) add(job *state.Job) {
	if i, found := list.search(job.ID); !found {
		*list = slices.Insert(*list, i, job)
	}
}

func (list *endedJobList) remove(id model.JobID) {
	if i, found := list.search(id); found {
		*list = state.DeleteJobAt(*list, i)
	}
}
