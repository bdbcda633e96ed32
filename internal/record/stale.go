package record

import (
	"cmp"
	"context"

	"github.com/millrace/millrace/internal/jobspec"
	recordpb "github.com/millrace/millrace/internal/recordv1"
)

// isSupersededBy reports whether the other job's commit makes a retry of this job stale.
func (r *Record) isSupersededBy(ctx context.Context, other *recordpb.Header) bool {
	later := other.Job.GetSubmitted().AsTime().After(r.submitted())
	return other.Job.GetId() != r.id() && jobspec.Supersedes(other.Identity, r.Identity, later, r.HasCommitted(ctx))
}

// HasCommitted reports whether the job may have committed a result to its output.
func (r *Record) HasCommitted(ctx context.Context) bool {
	return r.Committed != nil || r.diedInCommit(ctx)
}

// diedInCommit reports whether the job's log may have a commit that its header lacks.
func (r *Record) diedInCommit(ctx context.Context) bool {
	if !r.killed {
		return false
	}
	stored, _ := r.Stored(ctx) // a job with a damaged log is never retried
	return stored != nil && stored.MayHaveCommitted()
}

// Supersede gives up the incomplete jobs whose retries are stale after the given job's commit, both in this store
// and in the state folder. It skips running jobs and ignores errors. In those cases Successor detects the commit
// later.
func (s *Store) Supersede(ctx context.Context, by *recordpb.Header) {
	if !s.isHome && by.Identity.GetOutput() != 0 {
		if home, err := Existing(ctx, ""); err == nil {
			defer home.Close()
			home.Supersede(ctx, by)
		}
	}
	s.eachIncomplete(ctx, by, func(r *Record) {
		if r.isSupersededBy(ctx, by) {
			r.SupersededBy = by.Job.GetId()
			_ = r.giveUp(ctx, "")
		}
	})
}

// ClearOutput gives up the jobs whose uncommitted files would block a new job's output folder, and returns their
// IDs. It spares jobs that have committed. If the new job fails anyway, it also spares jobs with finished batches.
func (s *Store) ClearOutput(ctx context.Context, of *recordpb.Header, failsAnyway bool) (ids []string) {
	s.eachIncomplete(ctx, of, func(r *Record) {
		stays := failsAnyway && r.HasBatches || r.HasCommitted(ctx)
		if !stays && r.giveUp(ctx, "job "+of.Job.GetId()+" has taken over its output folder") == nil {
			ids = append(ids, r.id())
		}
	})
	return ids
}

// eachIncomplete locks and visits the other incomplete jobs that have the same output as h. It skips running jobs.
func (s *Store) eachIncomplete(ctx context.Context, h *recordpb.Header, visit func(*Record)) {
	if outputOf(h) == 0 {
		return
	}
	entries, _ := s.entries(ctx, outputPrefix(h))
	for _, entry := range entries {
		r, err := s.read(ctx, entry.Name)
		if err == nil && !isLocked(ctx, s.objects, s.at, r.lockName()) && r.Lock(ctx) == nil {
			if !r.Complete && !r.Removed {
				visit(r)
			}
			r.Unlock()
		}
	}
}

// RunningSuccessor returns the ID of a running job whose commit will make a retry stale, or "".
func (r *Record) RunningSuccessor(ctx context.Context) string {
	entries, _ := r.store.entries(ctx, outputPrefix(r.Header)) // Successor reports any store error
	for _, entry := range entries {
		if other, err := r.store.Find(ctx, entry.Name); err == nil && other.runs() && r.isSupersededBy(ctx, other.Header) {
			return other.id()
		}
	}
	return ""
}

// Successor returns the ID of a job that makes a retry stale, or "". It looks in the state folder too.
func (r *Record) Successor(ctx context.Context) (string, error) {
	if r.SupersededBy != "" || outputOf(r.Header) == 0 || r.Removed {
		return r.SupersededBy, nil
	}
	id, err := r.successorIn(ctx, r.store)
	if id != "" || err != nil || r.store.isHome {
		return id, err
	}
	home, err := Existing(ctx, "")
	if err != nil { // --store must work without a home folder
		return "", nil
	}
	defer home.Close()
	return r.successorIn(ctx, home)
}

func (r *Record) successorIn(ctx context.Context, s *Store) (string, error) {
	since := cmp.Or(r.Committed, r.Job.GetSubmitted()).AsTime()
	for other, err := range s.since(ctx, headerPrefix, since) {
		if err != nil {
			return "", err
		}
		isRival := other.Identity.GetOutput() == r.Identity.GetOutput() || outputOf(other.Header) == outputOf(r.Header)
		if !isRival || other.Updated.AsTime().Before(since) {
			continue
		}
		if (other.Committed.AsTime().After(since) || other.diedInCommit(ctx)) && r.isSupersededBy(ctx, other.Header) {
			return other.id(), nil
		}
	}
	return "", nil
}
