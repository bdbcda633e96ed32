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

// This file deletes journals, in stages as they age:
//
//  1. When a job can't be retried any more, or after batchRetention, it loses its retry data: the finished batches,
//     the environment variables and the uncommitted output (discardRetryData).
//  2. When the journal expires or the user removes it, it is deleted. If the job has a key, a minimal header remains,
//     so that the same command doesn't run the job again (removeLocked).
//  3. After keyRetention, that header and the key are deleted too (RemoveAndFreeKey).
//
// There is no background process: runs occasionally prune the store when they end. A run may be killed at any point, so
// the header is updated before the data that it describes is deleted.

const (
	day = 24 * time.Hour
	// DefaultRetention is how long a journal stays after its last run.
	DefaultRetention = 30 * day
	// batchRetention is how long an incomplete job keeps its finished batches. keyRetention is how long a key outlives
	// its journal.
	batchRetention, keyRetention = retries.RetentionPeriod, 30 * day

	// A run prunes the store if the last pruning was more than pruneInterval ago. In addition, the store is pruned
	// about once for every pruneIntervalBytes that runs add to it.
	pruneInterval, pruneIntervalBytes = day, 256 << 20
	// maxPrunedPerRun limits the journals that one run prunes. The next run does the rest.
	maxPrunedPerRun = 2_000
	// diskBlockBytes is the disk space of a small file or folder.
	diskBlockBytes = 4 << 10
	// discardOutputTimeout is how long a database or a bucket may take to delete a job's uncommitted output.
	discardOutputTimeout = 30 * time.Second
)

// diskBudget has two size limits in bytes: one for journals with finished batches, and one for all other journals.
type diskBudget struct{ bytesWithBatches, bytesWithoutBatches int64 }

// stateFolderBudget limits the size of the state folder. Journals are counted from newest to oldest. The journal that
// crosses a limit is kept, and all older journals of its kind are pruned.
var stateFolderBudget = diskBudget{bytesWithBatches: 4 << 30, bytesWithoutBatches: 1 << 30}

func (j *Journal) expiresAt() time.Time {
	return j.Updated.AsTime().Add(cmp.Or(j.Keep.AsDuration(), DefaultRetention))
}

// keepsResult reports whether the job's result is kept for a later run with the same key.
func (j *Journal) keepsResult() bool { return j.Complete && j.Key != "" && !j.TemporaryKey }

// IsRemovedOrExpired reports whether the journal was removed, or has expired.
func (j *Journal) IsRemovedOrExpired() bool {
	mayExpire := !j.isRunning() && j.AwaitedBy == ""
	return j.Removed || mayExpire && time.Now().After(j.expiresAt())
}

// Remove deletes the journal, and the job's uncommitted output. The job's key stays taken.
func (j *Journal) Remove(ctx context.Context) error {
	return j.whileLocked(ctx, func() error { return errors.Join(j.releaseFromBookmark(ctx), j.removeLocked(ctx)) })
}

func (j *Journal) removeLocked(ctx context.Context) error {
	if j.Key == "" || j.TemporaryKey {
		return j.RemoveAndFreeKey(ctx)
	}

	if err := j.deleteContents(ctx); err != nil {
		return err
	}
	j.Header = &journalpb.Header{
		Job: &pb.Job{Id: j.jobID(), State: j.Job.GetState()}, Removed: true,
		Key: j.Key, Identity: j.Identity, Complete: j.Complete, SupersededBy: j.SupersededBy,
	}
	return j.Save(ctx)
}

// deleteContents deletes everything in the journal except its header and its key.
func (j *Journal) deleteContents(ctx context.Context) error {
	if j.HasBatches || j.wasKilled {
		stored, _ := j.ReadStoredJob(ctx) // ignore the error, so that a damaged journal can be removed too
		// Ignore the error, so that the journal can be removed even if its output is unreachable.
		_ = j.discardUncommittedOutput(ctx, stored)
		// Mark the journal as removed first, so that a half-deleted log isn't trusted after a kill.
		j.Removed = true
		if err := j.writeHeader(ctx); err != nil {
			_ = store.DeleteAll(ctx, j.CoordinatorStore(), "jobs/") // the disk may be full, so free some space and try again
			if err = j.writeHeader(ctx); err != nil {
				return err
			}
		}
	}
	return errors.Join(store.DeleteAll(ctx, j.CoordinatorStore(), ""), j.store.objects.Delete(ctx, j.outputIndexName()))
}

// RemoveAndFreeKey deletes the journal and frees its key, as if its job had never run.
func (j *Journal) RemoveAndFreeKey(ctx context.Context) error {
	objects := j.store.objects
	if holder, err := j.store.FindByKey(ctx, j.Key); err == nil && holder.jobID() == j.jobID() {
		if err := objects.Delete(ctx, keyIndexName(j.Key)); err != nil {
			return err
		}
	}

	if err := j.deleteContents(ctx); err != nil {
		return err
	}
	return errors.Join(objects.Delete(ctx, headerObjectName(j.jobID(), 0)), objects.Delete(ctx, headerObjectName(j.jobID(), 1)))
}

// markNotRetriable marks the job as not retriable, and deletes the data that only a retry needs. The obstacle is the
// reason to show if the user attempts a retry, and may be empty.
func (j *Journal) markNotRetriable(ctx context.Context, obstacle string) error {
	stored, err := j.ReadStoredJob(ctx)
	if errors.Is(err, store.ErrDamaged) {
		return j.removeLocked(ctx)
	} else if err != nil {
		return err
	}

	j.Job.Retriable = false
	j.Obstacle = obstacle
	j.AwaitedBy = ""
	if err := j.writeHeader(ctx); err != nil {
		return err
	}

	err = j.discardRetryData(ctx, stored, false)
	j.updateSizeBytes(ctx)
	return cmp.Or(err, j.writeHeader(ctx))
}

// FinishCleanup deletes a complete job's batches and environment variables if a kill has interrupted SaveOutcome.
// The caller must not hold the journal's lock.
func (j *Journal) FinishCleanup(ctx context.Context) error {
	// SaveOutcome sets SizeBytes to 0 until it has deleted the data. Check again after locking, which reloads the
	// header.
	wasInterrupted := func() bool { return j.Complete && !j.Removed && j.HasBatches && j.SizeBytes == 0 }
	if !wasInterrupted() {
		return nil
	}

	return j.whileLocked(ctx, func() error {
		if !wasInterrupted() {
			return nil
		}
		return j.resumeRetryDataDiscard(ctx)
	})
}

// resumeRetryDataDiscard discards a complete job's retry data, if a kill has interrupted SaveOutcome.
func (j *Journal) resumeRetryDataDiscard(ctx context.Context) error {
	if j.Job.GetRetriable() {
		return nil
	}

	stored, err := j.ReadStoredJob(ctx)
	if err != nil {
		return err
	}

	mayHaveUsedStdout := stored != nil && j.Identity.GetOutputHash() == 0
	keepsResult := mayHaveUsedStdout && j.keepsResult() && !stored.IsResultConsumed()
	if err := j.discardRetryData(ctx, stored, keepsResult); err != nil {
		return err
	}

	j.updateSizeBytes(ctx)
	return j.writeHeader(ctx)
}

// discardRetryData rewrites the stored job without its batches and environment variables, and deletes the job's
// uncommitted output. The parameter stored may be nil.
func (j *Journal) discardRetryData(ctx context.Context, stored *coordinator.StoredJob, keepsResult bool) error {
	discardErr := j.discardUncommittedOutput(ctx, stored)
	if stored != nil {
		if err := stored.DiscardRetryData(ctx, keepsResult); err != nil {
			return err
		}
		if err := stored.Save(ctx, j.CoordinatorStore()); err != nil {
			return err
		}
	}

	j.HasBatches = keepsResult
	if outputIndexHash(j.Header) == 0 {
		return discardErr
	}
	return cmp.Or(discardErr, j.store.objects.Delete(ctx, j.outputIndexName()))
}

// discardUncommittedOutput deletes the job's uncommitted output, unless its worker has done that.
func (j *Journal) discardUncommittedOutput(ctx context.Context, stored *coordinator.StoredJob) error {
	job := &workpb.JobContext{JobId: j.jobID(), Spec: &pb.JobSpec{}}
	if stored != nil {
		if !stored.KeepsUncommittedFiles() && !j.wasKilled {
			return nil
		}
		job.Spec.Sink, job.RetryNumber = stored.SinkAndRetryNumber()
	}

	if j.Folder != "" {
		job.Spec.Sink = &pb.Sink{Files: &pb.FileSink{Folder: j.Folder}, Format: job.Spec.Sink.GetFormat()}
	}

	// Leave the output of a stream or of a half-finished bookmark commit, because a later run continues with it.
	if (connector.Env{}).NewStagedSink(job) == nil || j.Job.GetFollows() || j.hasPendingBookmarkCommit(ctx) {
		return nil
	}

	ctx, cancel := context.WithTimeout(ctx, discardOutputTimeout)
	defer cancel()
	return connector.Env{}.DiscardStagedOutput(ctx, job)
}

// updateSizeBytes computes the disk space that the journal takes, and stores it in j.SizeBytes.
func (j *Journal) updateSizeBytes(ctx context.Context) {
	j.SizeBytes = 3 * diskBlockBytes // the header and the folders
	for o := range j.CoordinatorStore().List(ctx, "", "") {
		j.SizeBytes += max(o.Size, diskBlockBytes)
	}
}

// pruneIfDue prunes the store occasionally. The parameter addedBytes is how much the run has added: the more it
// is, the likelier a pruning. A random draw decides, because a shared counter would make runs wait for each other.
// Errors are ignored, because a later run prunes again.
func (s *Store) pruneIfDue(ctx context.Context, addedBytes int64) {
	hasPruned := false
	for o := range s.objects.List(ctx, lastPruneObjectName, "") {
		hasPruned = true
		if time.Since(o.ModifiedAt).Abs() < pruneInterval && rand.Int64N(pruneIntervalBytes) >= addedBytes {
			return
		}
	}

	if hasPruned && s.isStateFolder {
		// Open the folder only for the side effect: this removes the half-written objects of killed runs.
		if swept, err := store.OpenFolder(s.pathOrURL); err == nil {
			swept.Close()
		}
	}

	// If the pruning doesn't finish, delete the record of its time, so that the next run continues it.
	if s.replaceMessage(ctx, lastPruneObjectName, timestamppb.Now()) == nil && !s.prune(ctx, time.Now(), stateFolderBudget) {
		_ = s.objects.Delete(ctx, lastPruneObjectName)
	}
}

// prune deletes the data that has expired by now. In the state folder, it also deletes the oldest data that
// exceeds the budget. It reports whether it has finished.
func (s *Store) prune(ctx context.Context, now time.Time, remaining diskBudget) bool {
	changed := 0
	for _, j := range s.loadIdleJournals(ctx, now) {
		// Choose how to shrink the journal. A journal that stays as it is uses up some of the budget.
		var change func(context.Context) error
		switch age := now.Sub(j.Updated.AsTime()); {
		case j.isNeededByBookmark(ctx): // keep it, whatever its age
		case j.Removed && age > keyRetention:
			change = j.RemoveAndFreeKey
		case j.Removed && j.WorkDir == "": // nothing to prune: the journal is already reduced to its key
		case j.Removed, now.After(j.expiresAt()), !j.HasBatches && remaining.bytesWithoutBatches <= 0:
			change = j.removeLocked
		case j.HasBatches && !j.keepsResult() && !j.Job.GetFollows() && age > batchRetention:
			change = func(ctx context.Context) error {
				return j.markNotRetriable(ctx, "its finished batches were kept for only 7 days")
			}
		case j.HasBatches && remaining.bytesWithBatches <= 0:
			change = func(ctx context.Context) error {
				return j.markNotRetriable(ctx, "its finished batches have made room for later runs")
			}
		case s.isStateFolder && j.HasBatches:
			remaining.bytesWithBatches -= j.SizeBytes
		case s.isStateFolder:
			remaining.bytesWithoutBatches -= j.SizeBytes
		}

		// Skip the change if another process has updated the journal since it was loaded.
		if seen := j.Updated.AsTime(); change != nil && j.Lock(ctx) == nil {
			if j.Updated.AsTime().Equal(seen) && change(ctx) == nil {
				changed++
			}
			j.Unlock()
		}
		if changed == maxPrunedPerRun {
			return false
		}
	}
	return true
}

// loadIdleJournals returns the journals whose jobs aren't running, most recent first. It erases old journals with a
// damaged header.
func (s *Store) loadIdleJournals(ctx context.Context, now time.Time) (journals []*Journal) {
	entries, _ := s.listIndex(ctx, headerPrefix)
	for _, entry := range entries {
		j, err := s.readJournal(ctx, entry.Name)
		if errors.Is(err, store.ErrDamaged) && now.Sub(entry.ModifiedAt) > batchRetention {
			_ = (&Journal{Header: &journalpb.Header{Job: &pb.Job{Id: entry.Name}}, store: s}).RemoveAndFreeKey(ctx)
		}
		if err != nil || j.refreshStatus(ctx) != nil || j.isRunning() {
			continue
		}

		if j.SizeBytes == 0 && s.isStateFolder {
			j.updateSizeBytes(ctx)
		}
		// Keep only the essential fields of the status, because the full statuses of all jobs may not fit in
		// memory. Journal.Lock reloads the full header before any change.
		j.Job = &pb.Job{Id: j.jobID(), Follows: j.Job.GetFollows()}
		journals = append(journals, j)
	}
	slices.SortFunc(journals, func(a, b *Journal) int { return b.Updated.AsTime().Compare(a.Updated.AsTime()) })
	return journals
}
