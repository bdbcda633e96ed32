package journal

import (
	"cmp"
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator"
	"github.com/millrace/millrace/internal/contract/retries"
	"github.com/millrace/millrace/internal/engine/connector"
	journalpb "github.com/millrace/millrace/internal/gen/journalv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
)

const (
	day = 24 * time.Hour
	// DefaultKeep is how long a journal stays after its last run.
	DefaultKeep = 30 * day
	// keepBatches is how long an incomplete job keeps its finished batches. keepKey is how long a key outlives its
	// journal.
	keepBatches, keepKey = retries.Keep, 30 * day

	// A run prunes the store if the last pruning was more than pruneEvery ago. In addition, the store is pruned
	// about once for every pruneEveryBytes that runs add to it.
	pruneEvery, pruneEveryBytes = day, 256 << 20
	// maxPruned limits the journals that one run prunes. The next run does the rest.
	maxPruned = 2_000
	// blockBytes is the disk space of a small file or folder.
	blockBytes = 4 << 10
	// discardWithin is how long a database or a bucket may take to delete a job's uncommitted output.
	discardWithin = 30 * time.Second
)

// budget has two size limits in bytes: one for journals with finished batches, and one for all other journals.
type budget struct{ batches, others int64 }

// homeBudget limits the size of the state folder. Journals are counted from newest to oldest. The journal that
// crosses a limit is kept, and all older journals of its kind are pruned.
var homeBudget = budget{batches: 4 << 30, others: 1 << 30}

func (r *Journal) expires() time.Time {
	return r.Updated.AsTime().Add(cmp.Or(r.Keep.AsDuration(), DefaultKeep))
}

// keepsResult reports whether the job's result is kept for a later run with the same key.
func (r *Journal) keepsResult() bool { return r.Complete && r.Key != "" && !r.TemporaryKey }

// IsGone reports whether the journal was removed, or has expired.
func (r *Journal) IsGone() bool {
	mayExpire := !r.runs() && r.AwaitedBy == ""
	return r.Removed || mayExpire && time.Now().After(r.expires())
}

// Remove deletes the journal, and the job's uncommitted output. The job's key stays taken.
func (r *Journal) Remove(ctx context.Context) error {
	return r.whileLocked(ctx, func() error { return errors.Join(r.stopAwaiting(ctx), r.remove(ctx)) })
}

func (r *Journal) remove(ctx context.Context) error {
	if r.Key == "" || r.TemporaryKey {
		return r.Erase(ctx)
	}
	if err := r.empty(ctx); err != nil {
		return err
	}
	r.Header = &journalpb.Header{
		Job: &pb.Job{Id: r.id(), State: r.Job.GetState()}, Removed: true,
		Key: r.Key, Identity: r.Identity, Complete: r.Complete, SupersededBy: r.SupersededBy,
	}
	return r.Save(ctx)
}

// empty deletes everything in the journal except its header and its key.
func (r *Journal) empty(ctx context.Context) error {
	if r.HasBatches || r.killed {
		stored, _ := r.Stored(ctx) // ignore the error, so that a damaged journal can be removed too
		// Ignore the error, so that the journal can be removed even if its output is unreachable.
		_ = r.discardOutput(ctx, stored)
		// Mark the journal as removed first, so that a half-deleted log isn't trusted after a kill.
		r.Removed = true
		if err := r.write(ctx); err != nil {
			_ = store.DeleteAll(ctx, r.Objects(), "jobs/") // the disk may be full, so free some space and try again
			if err = r.write(ctx); err != nil {
				return err
			}
		}
	}
	return errors.Join(store.DeleteAll(ctx, r.Objects(), ""), r.store.objects.Delete(ctx, r.outputEntry()))
}

// Erase deletes the journal and frees its key, as if its job had never run.
func (r *Journal) Erase(ctx context.Context) error {
	objects := r.store.objects
	if holder, err := r.store.OfKey(ctx, r.Key); err == nil && holder.id() == r.id() {
		if err := objects.Delete(ctx, keyName(r.Key)); err != nil {
			return err
		}
	}
	if err := r.empty(ctx); err != nil {
		return err
	}
	return errors.Join(objects.Delete(ctx, headerName(r.id(), 0)), objects.Delete(ctx, headerName(r.id(), 1)))
}

// giveUp marks the job as not retriable, and deletes the data that only a retry needs.
func (r *Journal) giveUp(ctx context.Context, obstacle string) error {
	stored, err := r.Stored(ctx)
	if errors.Is(err, store.ErrDamaged) {
		return r.remove(ctx)
	} else if err != nil {
		return err
	}
	r.Job.Retriable = false
	r.Obstacle = obstacle
	r.AwaitedBy = ""
	if err := r.write(ctx); err != nil {
		return err
	}
	err = r.release(ctx, stored, false)
	r.measure(ctx)
	return cmp.Or(err, r.write(ctx))
}

// FinishCleanup deletes a complete job's batches and environment variables if a kill has interrupted End.
// The caller must not hold the journal's lock.
func (r *Journal) FinishCleanup(ctx context.Context) error {
	wasInterrupted := func() bool { return r.Complete && !r.Removed && r.HasBatches && r.SizeBytes == 0 }
	if !wasInterrupted() {
		return nil
	}
	return r.whileLocked(ctx, func() error {
		if !wasInterrupted() {
			return nil
		}
		return r.finishRelease(ctx)
	})
}

// finishRelease repeats the release of a complete job if a kill has interrupted End.
func (r *Journal) finishRelease(ctx context.Context) error {
	if r.Job.GetRetriable() {
		return nil
	}
	stored, err := r.Stored(ctx)
	if err != nil {
		return err
	}
	mayBePrinted := stored != nil && r.Identity.GetOutputHash() == 0
	if err := r.release(ctx, stored, mayBePrinted && r.keepsResult() && !stored.IsResultConsumed()); err != nil {
		return err
	}
	r.measure(ctx)
	return r.write(ctx)
}

// release rewrites the stored job without its batches and environment variables, and deletes the job's uncommitted
// output. The parameter stored may be nil.
func (r *Journal) release(ctx context.Context, stored *coordinator.StoredJob, keepsResult bool) error {
	left := r.discardOutput(ctx, stored)
	if stored != nil {
		if err := stored.DiscardRetryData(ctx, keepsResult); err != nil {
			return err
		}
		if err := stored.Save(ctx, r.Objects()); err != nil {
			return err
		}
	}
	r.HasBatches = keepsResult
	if outputOf(r.Header) == 0 {
		return left
	}
	return cmp.Or(left, r.store.objects.Delete(ctx, r.outputEntry()))
}

// discardOutput deletes the job's uncommitted output, unless its worker has done that.
func (r *Journal) discardOutput(ctx context.Context, stored *coordinator.StoredJob) error {
	job := &workpb.JobContext{JobId: r.id(), Spec: &pb.JobSpec{}}
	if stored != nil {
		if !stored.KeepsUncommittedFiles() && !r.killed {
			return nil
		}
		job.Spec.Sink, job.RetryNumber = stored.SinkAndRetryNumber()
	}
	if r.Folder != "" {
		job.Spec.Sink = &pb.Sink{Files: &pb.FileSink{Folder: r.Folder}, Format: job.Spec.Sink.GetFormat()}
	}
	if (connector.Env{}).Staging(job) == nil || r.Job.GetFollows() || r.leftPendingCommit(ctx) {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, discardWithin)
	defer cancel()
	return connector.Env{}.Discard(ctx, job)
}

// measure computes the disk space that the journal takes, and stores it in r.SizeBytes.
func (r *Journal) measure(ctx context.Context) {
	r.SizeBytes = 3 * blockBytes // the header and the folders
	for o := range r.Objects().List(ctx, "", "") {
		r.SizeBytes += max(o.Size, blockBytes)
	}
}

// pruneIfDue prunes the store occasionally. The parameter addedBytes is how much the run has added: the more it
// is, the likelier a pruning. A random draw decides, because a shared counter would make runs wait for each other.
// Errors are ignored, because a later run prunes again.
func (s *Store) pruneIfDue(ctx context.Context, addedBytes int64) {
	hasPruned := false
	for o := range s.objects.List(ctx, prunedName, "") {
		hasPruned = true
		if time.Since(o.Changed).Abs() < pruneEvery && rand.Int64N(pruneEveryBytes) >= addedBytes {
			return
		}
	}
	if hasPruned && s.isHome {
		// Open the folder only for the side effect: this removes the half-written objects of killed runs.
		if swept, err := store.OpenFolder(s.at); err == nil {
			swept.Close()
		}
	}
	if s.replace(ctx, prunedName, timestamppb.Now()) == nil && !s.prune(ctx, time.Now(), homeBudget) {
		_ = s.objects.Delete(ctx, prunedName)
	}
}

// prune deletes the data that has expired by now. In the state folder, it also deletes the oldest data that
// exceeds the budget. It reports whether it has finished.
func (s *Store) prune(ctx context.Context, now time.Time, left budget) bool {
	changed := 0
	for _, r := range s.idle(ctx, now) {
		var change func(context.Context) error
		switch age := now.Sub(r.Updated.AsTime()); {
		case r.isAwaited(ctx):
		case r.Removed && age > keepKey:
			change = r.Erase
		case r.Removed && r.WorkDir == "": // nothing to prune: the journal is already reduced to its key
		case r.Removed, now.After(r.expires()), !r.HasBatches && left.others <= 0:
			change = r.remove
		case r.HasBatches && !r.keepsResult() && !r.Job.GetFollows() && age > keepBatches:
			change = func(ctx context.Context) error {
				return r.giveUp(ctx, "its finished batches were kept for only 7 days")
			}
		case r.HasBatches && left.batches <= 0:
			change = func(ctx context.Context) error {
				return r.giveUp(ctx, "its finished batches have made room for later runs")
			}
		case s.isHome && r.HasBatches:
			left.batches -= r.SizeBytes
		case s.isHome:
			left.others -= r.SizeBytes
		}
		if seen := r.Updated.AsTime(); change != nil && r.Lock(ctx) == nil {
			if r.Updated.AsTime().Equal(seen) && change(ctx) == nil {
				changed++
			}
			r.Unlock()
		}
		if changed == maxPruned {
			return false
		}
	}
	return true
}

// idle returns the journals whose jobs aren't running, most recent first. It erases old journals with a damaged
// header.
func (s *Store) idle(ctx context.Context, now time.Time) (journals []*Journal) {
	entries, _ := s.entries(ctx, headerPrefix)
	for _, entry := range entries {
		r, err := s.read(ctx, entry.Name)
		if errors.Is(err, store.ErrDamaged) && now.Sub(entry.Changed) > keepBatches {
			_ = (&Journal{Header: &journalpb.Header{Job: &pb.Job{Id: entry.Name}}, store: s}).Erase(ctx)
		}
		if err != nil || r.refresh(ctx) != nil || r.runs() {
			continue
		}
		if r.SizeBytes == 0 && s.isHome {
			r.measure(ctx)
		}
		// Keep only the essential fields of the status, because the full statuses of all jobs may not fit in
		// memory. Journal.Lock reloads the full header before any change.
		r.Job = &pb.Job{Id: r.id(), Follows: r.Job.GetFollows()}
		journals = append(journals, r)
	}
	slices.SortFunc(journals, func(a, b *Journal) int { return b.Updated.AsTime().Compare(a.Updated.AsTime()) })
	return journals
}
