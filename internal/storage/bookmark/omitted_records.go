package bookmark

import (
	"context"
	"slices"

	bookmarkpb "github.com/millrace/millrace/internal/gen/bookmarkv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
)

// A commit has a KeptJob for each job whose records the output still lacks. There are three kinds:
//
//   - Failed items. The planner enters all of a job's files or values in the bookmark before they run, and the
//     commit names the failed ones by their numbers. The next planner takes their entries back, so they are new
//     again. The numbers refer to the latest list of files or values. So a commit that writes a new list removes
//     them, and at most one KeptJob has failed items.
//   - Rows of totals. The next commit with totals has computed them again.
//   - Waiting records, which no later run reads again. Every run reports them, until a retry of their job adds them,
//     their file is replaced, or the user drops them.

// FailedItemRanges returns the start and the end of each range of items that have failed in the last job.
func (d *Draft) FailedItemRanges() []int64 {
	jobs := d.BaseCommit.GetKeptJobs()
	if i := slices.IndexFunc(jobs, hasFailedItems); i >= 0 {
		return jobs[i].GetFailedItems()
	}
	return nil
}

func hasFailedItems(job *bookmarkpb.KeptJob) bool { return len(job.GetFailedItems()) > 0 }

// JobsWithOmittedRecords returns the earlier jobs whose records the output will still lack after the draft's commit, oldest first.
// Failed items count only for a retry, because any other job takes them if they are still in the input.
func (d *Draft) JobsWithOmittedRecords() []*bookmarkpb.KeptJob {
	return slices.DeleteFunc(slices.Clone(d.BaseCommit.GetKeptJobs()), func(job *bookmarkpb.KeptJob) bool {
		hasOnlyItems := hasFailedItems(job) && !job.GetUnretriable()
		return hasOnlyItems && !d.GetRetry() || supersedesJob(d.BookmarkDraft, job)
	})
}

// removeSupersededJobs removes the records that a draft's commit takes over from the commit's list of jobs.
func removeSupersededJobs(c *bookmarkpb.Commit, d *workpb.BookmarkDraft) {
	c.KeptJobs = slices.DeleteFunc(c.KeptJobs, func(job *bookmarkpb.KeptJob) bool { return supersedesJob(d, job) })
	for _, job := range c.KeptJobs {
		if d.GetTakesFailed() {
			job.FailedItems = nil
		}
	}
}

// canRetryJob reports whether a retry of a job can add records.
func canRetryJob(job *bookmarkpb.KeptJob) bool { return hasFailedItems(job) || !job.GetUnretriable() }

// supersedesJob reports whether a draft's commit takes over all records that an earlier commit has left out.
func supersedesJob(d *workpb.BookmarkDraft, job *bookmarkpb.KeptJob) bool {
	switch {
	case job.GetJobId() == d.GetJobId(), slices.Contains(CommitTagsOfRuns(d.GetReplacedRuns()), job.GetTag()):
		return true
	case hasFailedItems(job):
		return d.GetTakesFailed() && !job.GetUnretriable()
	}
	return job.GetOnlyTotals() && d.GetReplacesResult()
}

// ForgetOmittedRecords makes a bookmark stop waiting for the records of a job, because the user has dropped them. Failed items
// stay new. Release does nothing if the bookmark doesn't exist.
func ForgetOmittedRecords(ctx context.Context, s store.Store, id, jobID string) error {
	if !IsValidID(id) {
		return nil
	}
	isDropped := func(job *bookmarkpb.KeptJob) bool { return job.GetJobId() == jobID && !hasFailedItems(job) }
	_, err := updateState(ctx, s, id, func(v stateVersion) error {
		for _, c := range []*bookmarkpb.Commit{v.GetDone(), v.GetPending()} {
			if c == nil {
				continue
			}
			c.KeptJobs = slices.DeleteFunc(c.KeptJobs, isDropped)
			for _, job := range c.KeptJobs {
				job.Unretriable = job.GetUnretriable() && job.GetJobId() != jobID
			}
		}
		return nil
	})
	return err
}
