package journal

import (
	"cmp"
	"context"
	"slices"

	"github.com/millrace/millrace/internal/contract/jobspec"
	journalpb "github.com/millrace/millrace/internal/gen/journalv1"
)

// isSupersededBy reports whether the other job's commit makes a retry of this job stale.
func (r *Journal) isSupersededBy(ctx context.Context, other *journalpb.Header) bool {
	if slices.Contains(other.Job.GetBookmark().GetReplacedCommits(), r.Job.GetBookmark().GetCommit()) {
		return true
	}
	later := other.Job.GetSubmitted().AsTime().After(r.submitted())
	return other.Job.GetId() != r.id() && jobspec.Supersedes(other.Identity, r.Identity, later, r.HasCommitted(ctx))
}

// HasCommitted reports whether the job may have committed a result to its output.
func (r *Journal) HasCommitted(ctx context.Context) bool {
	return r.Committed != nil || r.diedInCommit(ctx)
}

// diedInCommit reports whether the run may have been killed while committing its output. The job's log then shows
// a commit that the header doesn't.
func (r *Journal) diedInCommit(ctx context.Context) bool {
	if !r.killed {
		return false
	}
	stored, _ := r.Stored(ctx) // ignore the error, because a job with a damaged log is never retried
	return stored != nil && stored.MayHaveCommittedOutput()
}

// Supersede is called after a job has committed its output. It marks as not retriable the incomplete jobs whose
// retry would now be stale, both in this store and in the state folder. It skips running jobs and ignores errors,
// because Successor detects such cases when a retry starts.
func (s *Store) Supersede(ctx context.Context, by *journalpb.Header) {
	if !s.isHome && by.Identity.GetOutputHash() != 0 {
		if home, err := Existing(ctx, ""); err == nil {
			defer home.Close()
			home.Supersede(ctx, by)
		}
	}
	s.eachIncomplete(ctx, by, func(r *Journal) {
		if r.isSupersededBy(ctx, by) {
			r.SupersededBy = by.Job.GetId()
			_ = r.giveUp(ctx, "")
		}
	})
}

// ClearOutput frees the output folder for a new job. It abandons the incomplete jobs that have uncommitted files
// there, and returns their IDs. It spares jobs that have committed. If failsAnyway says that the new job is
// certain to fail, it also spares jobs with finished batches.
func (s *Store) ClearOutput(ctx context.Context, of *journalpb.Header, failsAnyway bool) (ids []string) {
	s.eachIncomplete(ctx, of, func(r *Journal) {
		stays := failsAnyway && r.HasBatches || r.HasCommitted(ctx)
		if !stays && r.giveUp(ctx, "job "+of.Job.GetId()+" has taken over its output folder") == nil {
			ids = append(ids, r.id())
		}
	})
	return ids
}

// eachIncomplete locks and visits the other incomplete jobs that have the same output as h. It skips running jobs.
// A complete job is still indexed only if its cleanup was interrupted, so eachIncomplete finishes that cleanup.
func (s *Store) eachIncomplete(ctx context.Context, h *journalpb.Header, visit func(*Journal)) {
	if outputOf(h) == 0 {
		return
	}
	entries, _ := s.entries(ctx, outputPrefix(h))
	for _, entry := range entries {
		r, err := s.read(ctx, entry.Name)
		if err == nil && !isLocked(ctx, s.objects, s.at, r.lockName()) && r.Lock(ctx) == nil {
			switch {
			case r.Removed:
			case r.Complete:
				_ = r.finishRelease(ctx) // ignore the error, because the next run tries again
			default:
				visit(r)
			}
			r.Unlock()
		}
	}
}

// RunningSuccessor returns the ID of a running job whose commit will make a retry of r stale, or "" if there is
// none.
func (r *Journal) RunningSuccessor(ctx context.Context) string {
	// Ignore the error, because the caller also calls Successor, which reports it.
	entries, _ := r.store.entries(ctx, outputPrefix(r.Header))
	for _, entry := range entries {
		if other, err := r.store.Find(ctx, entry.Name); err == nil && other.runs() && r.isSupersededBy(ctx, other.Header) {
			return other.id()
		}
	}
	return ""
}

// Successor returns the ID of a job whose commit has made a retry of r stale, or "" if there is none. It searches
// both r's store and the state folder.
func (r *Journal) Successor(ctx context.Context) (string, error) {
	if r.SupersededBy != "" || outputOf(r.Header) == 0 || r.Removed {
		return r.SupersededBy, nil
	}
	id, err := r.successorIn(ctx, r.store)
	if id != "" || err != nil || r.store.isHome {
		return id, err
	}
	home, err := Existing(ctx, "")
	if err != nil { // ignore the error, because --store must work without a home folder
		return "", nil
	}
	defer home.Close()
	return r.successorIn(ctx, home)
}

func (r *Journal) successorIn(ctx context.Context, s *Store) (string, error) {
	since := cmp.Or(r.Committed, r.Job.GetSubmitted()).AsTime()
	for other, err := range s.since(ctx, headerPrefix, since) {
		if err != nil {
			return "", err
		}
		isConflicting := other.Identity.GetOutputHash() == r.Identity.GetOutputHash() || outputOf(other.Header) == outputOf(r.Header)
		if !isConflicting || other.Updated.AsTime().Before(since) {
			continue
		}
		if (other.Committed.AsTime().After(since) || other.diedInCommit(ctx)) && r.isSupersededBy(ctx, other.Header) {
			return other.id(), nil
		}
	}
	return "", nil
}
