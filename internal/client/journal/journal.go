package journal

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/rpc"
	journalpb "github.com/millrace/millrace/internal/gen/journalv1"
	"github.com/millrace/millrace/internal/storage/store"
)

// Journal holds the stored state of one run. Its header is in one of these states:
//
//   - Running: the job has not ended, and some process holds the journal's lock.
//   - Killed: the stored header says that the job is running, but nobody holds the lock. reloadHeader presents
//     the job as cancelled, and sets wasKilled.
//   - Ended: SaveOutcome has written the final status.
//   - Removed: at most the job's key and identity remain; see retention.go.
//
// A job that was submitted to a cluster has only a header, in which Server is set. It never counts as running.
type Journal struct {
	*journalpb.Header
	store      *Store
	headerSlot int    // the N in the header's name, ID.N
	wasKilled  bool   // its process died, so only the log knows how far the job got
	unlock     func() // nil unless this process has the lock
}

// NewRunID returns an ID for a run. It is longer than the IDs of a cluster, so the two never collide.
func NewRunID() string { return strings.ToLower(rand.Text()[:8]) + "-1" }

func (j *Journal) jobID() string            { return j.Job.GetId() }
func (j *Journal) objectPrefix() string     { return store.RunsPrefix + j.jobID() }
func (j *Journal) detailObjectName() string { return j.objectPrefix() + "/detail" }
func (j *Journal) lockNamePrefix() string   { return lockPrefix + j.jobID() + "." }
func (j *Journal) outputIndexName() string  { return outputIndexPrefix(j.Header) + j.jobID() }
func (j *Journal) submittedAt() time.Time   { return j.Job.GetSubmitted().AsTime() }
func (j *Journal) isRunning() bool          { return j.Server == "" && !api.Ended(j.Job.GetState()) }

// CoordinatorStore returns the store of the job's coordinator. The caller must not close it.
func (j *Journal) CoordinatorStore() store.Store {
	return store.WithPrefix(j.store.objects, j.objectPrefix())
}

// Store returns the store that holds the journal.
func (j *Journal) Store() *Store { return j.store }

// WasStartedIn reports whether the job was started in the given folder, even if under a different path.
func (j *Journal) WasStartedIn(folder string) bool {
	own, _ := os.Stat(j.WorkDir) // ignore errors, because SameFile is false for a missing folder
	other, _ := os.Stat(folder)
	return os.SameFile(own, other)
}

// ReadStoredJob reads the job's log. It returns nil if there is none.
func (j *Journal) ReadStoredJob(ctx context.Context) (*coordinator.StoredJob, error) {
	stored, err := coordinator.ReadStoredJob(ctx, j.CoordinatorStore())
	if errors.Is(err, store.ErrDamaged) {
		return nil, fmt.Errorf("the journal of job %s can't be used: %w; start a new job", j.jobID(), err)
	}
	return stored, err
}

// Create adds the journal of a job that is about to start, and locks the journal. It fails with ErrLocked if another
// run has just taken the same key.
func (s *Store) Create(ctx context.Context, h *journalpb.Header) (j *Journal, err error) {
	j = &Journal{Header: h, store: s}
	j.unlock, err = AcquireLock(ctx, s.objects, s.pathOrURL, j.lockNamePrefix())
	if err != nil {
		return nil, err
	}

	if err := j.saveAndIndex(ctx); err != nil {
		defer j.Unlock()
		if errors.Is(err, store.ErrExists) {
			err = fmt.Errorf("the key %q is locked, because %w: let it finish", h.Key, ErrLocked)
		}
		return nil, errors.Join(err, j.RemoveAndFreeKey(ctx))
	}
	return j, nil
}

// saveAndIndex writes a new journal's header, and then the index entries for its output and its key. In this order, an
// entry never refers to a missing header.
func (j *Journal) saveAndIndex(ctx context.Context) error {
	if err := j.Save(ctx); err != nil {
		return err
	}
	if outputIndexHash(j.Header) != 0 {
		if err := j.store.createObject(ctx, j.outputIndexName(), []byte(j.jobID())); err != nil {
			return err
		}
	}
	if j.Key == "" {
		return nil
	}
	return j.store.createObject(ctx, keyIndexName(j.Key), []byte(j.jobID()))
}

// Lock reserves the journal for this process, and reads its header again. The methods that write need the lock.
func (j *Journal) Lock(ctx context.Context) error {
	unlock, err := AcquireLock(ctx, j.store.objects, j.store.pathOrURL, j.lockNamePrefix())
	if errors.Is(err, ErrLocked) {
		return rpc.Errorf(api.Conflict, "job %s is locked, because %v", j.jobID(), err)
	} else if err != nil {
		return err
	}

	if err := j.reloadHeader(ctx); err != nil {
		unlock()
		return err
	}
	j.unlock = unlock
	return nil
}

// Unlock releases the lock that Lock or Create has taken.
func (j *Journal) Unlock() {
	if j.unlock != nil {
		j.unlock()
		j.unlock = nil
	}
}

// whileLocked calls a function between Lock and Unlock.
func (j *Journal) whileLocked(ctx context.Context, change func() error) error {
	if err := j.Lock(ctx); err != nil {
		return err
	}
	defer j.Unlock()
	return change()
}

// refreshStatus checks whether an unfinished job is still running, and updates its progress.
func (j *Journal) refreshStatus(ctx context.Context) error {
	if !j.isRunning() {
		return nil
	}
	if !isLocked(ctx, j.store.objects, j.store.pathOrURL, j.lockNamePrefix()) {
		return j.reloadHeader(ctx) // reread the header, because the job may have ended normally just now
	}

	if conn, job := j.dialRunningJob(ctx); conn != nil {
		conn.Close()
		// Don't adopt an ended status yet, because the run may still be writing the job's result.
		j.Job.Stats = job.GetStats()
		if !api.Ended(job.GetState()) {
			j.Job = job
		}
	}
	return nil
}

// reloadHeader reloads the journal's header. The caller must know that no other process is running the job.
func (j *Journal) reloadHeader(ctx context.Context) error {
	stored, err := j.store.readJournal(ctx, j.jobID())
	if err != nil {
		return err
	}
	*j = *stored

	// No process is running the job, so a header that claims otherwise was left by a killed run.
	if j.isRunning() {
		j.wasKilled = true
		j.Socket = ""
		j.SizeBytes = 0
		for o := range j.CoordinatorStore().List(ctx, "log/", "") { // the retention period starts at the run's last log write
			if o.ModifiedAt.After(j.Updated.AsTime()) {
				j.Updated = timestamppb.New(o.ModifiedAt)
			}
		}

		j.Job.State = pb.JobState_JOB_STATE_CANCELLED
		j.Job.Ended = j.Updated
		j.Job.Retriable = j.HasBatches && !j.Job.GetFollows() // a stream continues from its bookmark instead
		j.Job.Notes = append(j.Job.Notes, note.Cancelled.New("reason", "interrupted"))
	}
	return nil
}

// Save writes the header after the job has begun or ended. It restarts the journal's retention period.
func (j *Journal) Save(ctx context.Context) error {
	j.Updated = timestamppb.Now()
	j.wasKilled = false
	if j.Server == "" && !j.isRunning() && j.AwaitedBy == "" {
		j.Job.Expires = timestamppb.New(j.expiresAt())
	}
	return j.writeHeader(ctx)
}

// writeHeader replaces the stored header. It writes the unused one of the two slots before it deletes the other, so a
// reader always finds either the old header or the new one.
func (j *Journal) writeHeader(ctx context.Context) error {
	if err := j.store.replaceMessage(ctx, headerObjectName(j.jobID(), 1-j.headerSlot), j.Header); err != nil {
		return err
	}
	j.headerSlot = 1 - j.headerSlot
	return j.store.objects.Delete(ctx, headerObjectName(j.jobID(), 1-j.headerSlot))
}

// RunOutcome holds the data that a run saves in its journal, in addition to the header.
type RunOutcome struct {
	// StoredJob is the job's state, taken from the run's stopped coordinator.
	StoredJob *coordinator.StoredJob
	// Detail is the job's last JobDetail, or nil.
	Detail *pb.JobDetail
	// WroteToStdout means that the result went to standard output.
	WroteToStdout bool
}

// SaveOutcome stores the outcome of a run. The job's finished batches and environment variables are kept only if the
// header marks the job as retriable. Even if a step fails, SaveOutcome goes on to save the header, and then returns the
// first error.
func (j *Journal) SaveOutcome(ctx context.Context, outcome RunOutcome) (err error) {
	hasLog := j.HasBatches
	j.Socket = ""

	switch {
	// Save the header before deleting the batches, so that a kill in between can't leave a header that promises
	// them.
	case !j.Job.Retriable && hasLog:
		j.SizeBytes = 0 // marks the cleanup as unfinished; see FinishCleanup
		if err = j.Save(ctx); err == nil {
			keepsResult := outcome.WroteToStdout && j.keepsResult() && !outcome.StoredJob.IsResultConsumed()
			err = j.discardRetryData(ctx, outcome.StoredJob, keepsResult)
		}
	case !j.Job.Retriable:
		err = j.discardRetryData(ctx, outcome.StoredJob, false)
		// The job can be retried, but its log was kept only in memory so far.
	case !hasLog:
		if err = outcome.StoredJob.Save(ctx, j.CoordinatorStore()); err != nil {
			j.Job.Retriable = false
			j.Obstacle = "its finished batches could not be saved"
			err = errors.Join(err, j.discardUncommittedOutput(ctx, outcome.StoredJob), store.DeleteAll(ctx, j.CoordinatorStore(), ""))
		}
		j.HasBatches = err == nil
	}

	// An incremental job that has committed an incomplete output is kept for as long as its bookmark needs it. Fall
	// back to the earlier bookmark ID, because a retry that failed before planning reports no bookmark.
	bookmarkID := cmp.Or(j.Job.GetBookmark().GetId(), j.AwaitedBy)
	j.AwaitedBy = ""
	hasDeadLetters := j.Job.GetStats().GetCounters().GetRecordsSkipped() > 0 && !j.Job.GetDeadLettersDropped()
	if (j.Job.Retriable || hasDeadLetters) && j.Committed != nil && j.Identity.GetIncremental() {
		j.AwaitedBy = bookmarkID
		j.Job.Expires = nil
		// Remove the job from the index of incomplete jobs, so that later runs with the same output needn't read
		// its journal.
		err = cmp.Or(err, j.store.objects.Delete(ctx, j.outputIndexName()))
	}

	if outcome.Detail != nil {
		err = cmp.Or(err, j.store.replaceMessage(ctx, j.detailObjectName(), outcome.Detail))
	}
	if err == nil {
		j.updateSizeBytes(ctx)
	}
	defer j.store.pruneIfDue(ctx, j.SizeBytes)
	return cmp.Or(err, j.Save(ctx))
}
