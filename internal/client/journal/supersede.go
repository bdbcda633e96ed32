package journal

import (
	"cmp"
	"context"
	"slices"

	"github.com/millrace/millrace/internal/contract/jobspec"
	journalpb "github.com/millrace/millrace/internal/gen/journalv1"
)

// A job is superseded when another job commits to the same output, so that a retry of the first job would overwrite
// newer results with stale ones. This is detected twice. After its commit, a job marks the jobs that it supersedes,
// which frees their disk space (SupersedeStaleJobs). Because that step may be skipped or interrupted, a retry also
// searches for a superseding job before it starts (FindSupersedingJob).

// isSupersededBy reports whether the other job's commit makes a retry of this job stale.
func (j *Journal) isSupersededBy(ctx context.Context, other *journalpb.Header) bool {
	if slices.Contains(other.Job.GetBookmark().GetReplacedCommits(), j.Job.GetBookmark().GetCommit()) {
		return true
	}
	later := other.Job.GetSubmitted().AsTime().After(j.submittedAt())
	return other.Job.GetId() != j.jobID() && jobspec.Supersedes(other.Identity, j.Identity, later, j.HasCommitted(ctx))
}

// HasCommitted reports whether the job may have committed a result to its output.
func (j *Journal) HasCommitted(ctx context.Context) bool {
	return j.Committed != nil || j.diedInCommit(ctx)
}

// diedInCommit reports whether the run may have been killed while committing its output. The job's log then shows
// a commit that the header doesn't.
func (j *Journal) diedInCommit(ctx context.Context) bool {
	if !j.wasKilled {
		return false
	}
	stored, _ := j.ReadStoredJob(ctx) // ignore the error, because a job with a damaged log is never retried
	return stored != nil && stored.MayHaveCommittedOutput()
}

// SupersedeStaleJobs is called after a job has committed its output. It marks as not retriable the incomplete jobs
// whose retry would now be stale, both in this store and in the state folder. It skips running jobs and ignores errors,
// because FindSupersedingJob detects such cases when a retry starts.
func (s *Store) SupersedeStaleJobs(ctx context.Context, by *journalpb.Header) {
	if !s.isStateFolder && by.Identity.GetOutputHash() != 0 {
		if home, err := OpenExisting(ctx, ""); err == nil {
			defer home.Close()
			home.SupersedeStaleJobs(ctx, by)
		}
	}

	s.forEachIncompleteJob(ctx, by, func(j *Journal) {
		if j.isSupersededBy(ctx, by) {
			j.SupersededBy = by.Job.GetId()
			_ = j.markNotRetriable(ctx, "")
		}
	})
}

// FreeOutputFolder frees the output folder for a new job. It abandons the incomplete jobs that have uncommitted files
// there, and returns their IDs. It spares jobs that have committed. If failsAnyway says that the new job is
// certain to fail, it also spares jobs with finished batches.
func (s *Store) FreeOutputFolder(ctx context.Context, newJob *journalpb.Header, failsAnyway bool) (ids []string) {
	s.forEachIncompleteJob(ctx, newJob, func(j *Journal) {
		if isSpared := failsAnyway && j.HasBatches || j.HasCommitted(ctx); isSpared {
			return
		}
		if err := j.markNotRetriable(ctx, "job "+newJob.Job.GetId()+" has taken over its output folder"); err == nil {
			ids = append(ids, j.jobID())
		}
	})
	return ids
}

// forEachIncompleteJob locks and visits the other incomplete jobs that have the same output as h. It skips running
// jobs. A complete job is still indexed only if its cleanup was interrupted, so forEachIncompleteJob finishes that
// cleanup.
func (s *Store) forEachIncompleteJob(ctx context.Context, h *journalpb.Header, visit func(*Journal)) {
	if outputIndexHash(h) == 0 {
		return
	}

	entries, _ := s.listIndex(ctx, outputIndexPrefix(h))
	for _, entry := range entries {
		j, err := s.readJournal(ctx, entry.Name)
		if err != nil || isLocked(ctx, s.objects, s.pathOrURL, j.lockNamePrefix()) {
			continue
		}
		if err := j.Lock(ctx); err != nil {
			continue
		}

		switch {
		case j.Removed:
		case j.Complete:
			_ = j.resumeRetryDataDiscard(ctx) // ignore the error, because the next run tries again
		default:
			visit(j)
		}
		j.Unlock()
	}
}

// RunningSupersedingJob returns the ID of a running job whose commit will make a retry of j stale, or "" if there is
// none.
func (j *Journal) RunningSupersedingJob(ctx context.Context) string {
	// Ignore the error, because the caller also calls FindSupersedingJob, which reports it.
	entries, _ := j.store.listIndex(ctx, outputIndexPrefix(j.Header))
	for _, entry := range entries {
		if other, err := j.store.Find(ctx, entry.Name); err == nil && other.isRunning() && j.isSupersededBy(ctx, other.Header) {
			return other.jobID()
		}
	}
	return ""
}

// FindSupersedingJob returns the ID of a job whose commit has made a retry of j stale, or "" if there is none. It
// searches both j's store and the state folder.
func (j *Journal) FindSupersedingJob(ctx context.Context) (string, error) {
	if j.SupersededBy != "" || outputIndexHash(j.Header) == 0 || j.Removed {
		return j.SupersededBy, nil
	}

	id, err := j.findSupersedingJobIn(ctx, j.store)
	if id != "" || err != nil || j.store.isStateFolder {
		return id, err
	}

	home, err := OpenExisting(ctx, "")
	if err != nil { // ignore the error, because --store must work without a home folder
		return "", nil
	}
	defer home.Close()
	return j.findSupersedingJobIn(ctx, home)
}

// findSupersedingJobIn searches one store for a job that supersedes j, and that has committed since j's own commit or,
// if there is none, since j's submission.
func (j *Journal) findSupersedingJobIn(ctx context.Context, s *Store) (string, error) {
	since := cmp.Or(j.Committed, j.Job.GetSubmitted()).AsTime()
	for other, err := range s.journalsSince(ctx, headerPrefix, since) {
		if err != nil {
			return "", err
		}

		isConflicting := other.Identity.GetOutputHash() == j.Identity.GetOutputHash() ||
			outputIndexHash(other.Header) == outputIndexHash(j.Header)
		if !isConflicting || other.Updated.AsTime().Before(since) {
			continue
		}
		mayHaveCommittedSince := other.Committed.AsTime().After(since) || other.diedInCommit(ctx)
		if mayHaveCommittedSince && j.isSupersededBy(ctx, other.Header) {
			return other.jobID(), nil
		}
	}
	return "", nil
}
