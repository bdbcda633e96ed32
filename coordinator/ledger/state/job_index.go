package state

import (
	"cmp"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/model"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// jobsByHash lists the jobs that have each hash of an output or a bookmark, sorted by ID. It has no entry for the hash 0,
// which means that a job has no output or no bookmark.
type jobsByHash map[uint64][]*Job

func compareJobWithID(job *Job, id model.JobID) int { return cmp.Compare(job.ID, id) }

func (m jobsByHash) add(hash uint64, job *Job) {
	if hash != 0 {
		i, _ := slices.BinarySearchFunc(m[hash], job.ID, compareJobWithID)
		m[hash] = slices.Insert(m[hash], i, job)
	}
}

func (m jobsByHash) remove(hash uint64, job *Job) {
	i, found := slices.BinarySearchFunc(m[hash], job.ID, compareJobWithID)
	if !found {
		return
	}
	m[hash] = DeleteJobAt(m[hash], i)
	if len(m[hash]) == 0 {
		delete(m, hash)
	}
}

// indexJob lets the state find a job by its ID, its output and its bookmark, without visiting unrelated jobs.
func (s *State) indexJob(job *Job) {
	s.jobsByID[job.ID] = job
	s.jobsByOutput.add(job.Settings.GetIdentity().GetOutputHash(), job)
	s.jobsByBookmark.add(job.Settings.GetIdentity().GetBookmarkHash(), job)
}

// unindexJob reverses indexJob, for the identity that the job had then.
func (s *State) unindexJob(job *Job, identity *workpb.JobIdentity) {
	delete(s.jobsByID, job.ID)
	s.jobsByOutput.remove(identity.GetOutputHash(), job)
	s.jobsByBookmark.remove(identity.GetBookmarkHash(), job)
}

// jobsThatCommitMaySupersede returns at least the jobs that a job's commit supersedes. It may list a job twice.
func (s *State) jobsThatCommitMaySupersede(committed *Job) []*Job {
	// A run that redoes earlier work finds that work through the contents of the bookmark, which the index doesn't cover.
	if bookmark := committed.Plan.GetBookmark(); bookmark.GetTakesFailed() || len(bookmark.GetReplacedRuns()) > 0 {
		return s.Jobs
	}
	identity := committed.Settings.Identity
	return slices.Concat(s.jobsByOutput[identity.GetOutputHash()], s.jobsByBookmark[identity.GetBookmarkHash()])
}
