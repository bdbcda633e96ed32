package bookmark

import (
	"context"
	"slices"

	bookmarkpb "github.com/millrace/millrace/internal/gen/bookmarkv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
)

// A job may commit although it has dead-lettered some records, which are then omitted from the output. Each commit
// lists such jobs as KeptJobs, until their records have been added or dropped. There are three kinds of omitted
// records:
//
//   - Failed items. The planner adds all of a job's files or values to the bookmark before they run, and the commit
//     identifies the failed ones by their indexes. The next planner removes these entries, so the items count as new
//     again. The indexes refer to the latest list of files or values, so a commit that writes a new list clears them,
//     and at most one KeptJob has failed items.
//   - Rows of an aggregate's result (totals). The next commit that replaces the totals computes them again.
//   - All other records, which no later run reads again. Every run reports them, until a retry of their job adds them,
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

// JobsWithOmittedRecords returns the earlier jobs whose records the output will still lack after the draft's commit,
// oldest first. Failed items count only for a retry, because any other job processes them again if they are still in
// the input.
func (d *Draft) JobsWithOmittedRecords() []*bookmarkpb.KeptJob {
	return slices.DeleteFunc(slices.Clone(d.BaseCommit.GetKeptJobs()), func(job *bookmarkpb.KeptJob) bool {
		hasOnlyItems := hasFailedItems(job) && !job.GetUnretriable()
		isProcessedAgain := hasOnlyItems && !d.GetRetry()
		return isProcessedAgain || supersedesJob(d.BookmarkDraft, job)
	})
}

// removeSupersededJobs removes from a new commit the earlier jobs that its draft supersedes. If the draft processes the
// failed items again, the remaining jobs lose theirs too.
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

// supersedesJob reports whether a draft's commit becomes responsible for all records that an earlier job has omitted.
// That is the case if the draft retries that job, replaces its run, processes its failed items or recomputes its
// totals.
func supersedesJob(d *workpb.BookmarkDraft, job *bookmarkpb.KeptJob) bool {
	switch {
	case job.GetJobId() == d.GetJobId(), slices.Contains(CommitTagsOfRuns(d.GetReplacedRuns()), job.GetTag()):
		return true
	case hasFailedItems(job):
		return d.GetTakesFailed() && !job.GetUnretriable()
	}
	return job.GetOnlyTotals() && d.GetReplacesResult()
}

// ForgetOmittedRecords makes a bookmark stop reporting the omitted records of a job, because the user has dropped them.
// Failed items still count as new input. It does nothing if the bookmark doesn't exist.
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
			// If the job is still listed, only its failed items remain, and those can be retried.
			for _, job := range c.KeptJobs {
				job.Unretriable = job.GetUnretriable() && job.GetJobId() != jobID
			}
		}
		return nil
	})
	return err
}
