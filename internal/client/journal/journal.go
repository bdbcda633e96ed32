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

// Journal holds the stored state of one run. A local run's job is treated as ended unless a process is running it
// now.
type Journal struct {
	*journalpb.Header
	store  *Store
	slot   int    // the N in the header's name, ID.N
	killed bool   // its process died, so only the log knows how far the job got
	unlock func() // nil unless this process has the lock
}

// NewID returns an ID for a run. It is longer than the IDs of a cluster, so the two never collide.
func NewID() string { return strings.ToLower(rand.Text()[:8]) + "-1" }

func (r *Journal) id() string           { return r.Job.GetId() }
func (r *Journal) folder() string       { return store.RunsPrefix + r.id() }
func (r *Journal) detailName() string   { return r.folder() + "/detail" }
func (r *Journal) lockName() string     { return lockPrefix + r.id() + "." }
func (r *Journal) outputEntry() string  { return outputPrefix(r.Header) + r.id() }
func (r *Journal) submitted() time.Time { return r.Job.GetSubmitted().AsTime() }
func (r *Journal) runs() bool           { return r.Server == "" && !api.Ended(r.Job.GetState()) }

// Objects returns the store of the job's coordinator. The caller must not close it.
func (r *Journal) Objects() store.Store { return store.Under(r.store.objects, r.folder()) }

// Store returns the store that holds the journal.
func (r *Journal) Store() *Store { return r.store }

// RanIn reports whether the job was started in the given folder, even if under a different path.
func (r *Journal) RanIn(folder string) bool {
	own, _ := os.Stat(r.WorkDir) // ignore errors, because SameFile is false for a missing folder
	other, _ := os.Stat(folder)
	return os.SameFile(own, other)
}

// Stored reads the job's log. It returns nil if there is none.
func (r *Journal) Stored(ctx context.Context) (*coordinator.StoredJob, error) {
	stored, err := coordinator.ReadStoredJob(ctx, r.Objects())
	if errors.Is(err, store.ErrDamaged) {
		return nil, fmt.Errorf("the journal of job %s can't be used: %w; start a new job", r.id(), err)
	}
	return stored, err
}

// Create adds the journal of a job that is about to start, and locks the journal. It fails with ErrLocked if another
// run has just taken the same key.
func (s *Store) Create(ctx context.Context, h *journalpb.Header) (r *Journal, err error) {
	r = &Journal{Header: h, store: s}
	r.unlock, err = Lock(ctx, s.objects, s.at, r.lockName())
	if err != nil {
		return nil, err
	}
	err = r.Save(ctx)
	if err == nil && outputOf(h) != 0 {
		err = s.create(ctx, r.outputEntry(), []byte(r.id()))
	}
	if err == nil && h.Key != "" {
		err = s.create(ctx, keyName(h.Key), []byte(r.id()))
	}
	if errors.Is(err, store.ErrExists) {
		err = fmt.Errorf("the key %q is locked, because %w: let it finish", h.Key, ErrLocked)
	}
	if err != nil {
		defer r.Unlock()
		return nil, errors.Join(err, r.Erase(ctx))
	}
	return r, nil
}

// Lock reserves the journal for this process, and reads its header again. The methods that write need the lock.
func (r *Journal) Lock(ctx context.Context) error {
	unlock, err := Lock(ctx, r.store.objects, r.store.at, r.lockName())
	if errors.Is(err, ErrLocked) {
		return rpc.Errorf(api.Conflict, "job %s is locked, because %v", r.id(), err)
	} else if err != nil {
		return err
	}
	if err := r.reread(ctx); err != nil {
		unlock()
		return err
	}
	r.unlock = unlock
	return nil
}

// Unlock releases the lock that Lock or Create has taken.
func (r *Journal) Unlock() {
	if r.unlock != nil {
		r.unlock()
		r.unlock = nil
	}
}

// whileLocked calls a function between Lock and Unlock.
func (r *Journal) whileLocked(ctx context.Context, change func() error) error {
	if err := r.Lock(ctx); err != nil {
		return err
	}
	defer r.Unlock()
	return change()
}

// refresh checks whether an unfinished job is still running, and updates its progress.
func (r *Journal) refresh(ctx context.Context) error {
	if !r.runs() {
		return nil
	}
	if !isLocked(ctx, r.store.objects, r.store.at, r.lockName()) {
		return r.reread(ctx) // reread the header, because the job may have ended normally just now
	}
	if conn, job := r.dial(ctx); conn != nil {
		conn.Close()
		// Don't adopt an ended status yet, because the run may still be writing the job's result.
		r.Job.Stats = job.GetStats()
		if !api.Ended(job.GetState()) {
			r.Job = job
		}
	}
	return nil
}

// reread reloads the journal's header. The caller must know that no other process is running the job.
func (r *Journal) reread(ctx context.Context) error {
	now, err := r.store.read(ctx, r.id())
	if err != nil {
		return err
	}
	*r = *now
	if r.runs() {
		r.killed = true
		r.Socket = ""
		r.SizeBytes = 0
		for o := range r.Objects().List(ctx, "log/", "") { // the retention period starts at the run's last log write
			if o.Changed.After(r.Updated.AsTime()) {
				r.Updated = timestamppb.New(o.Changed)
			}
		}
		r.Job.State = pb.JobState_JOB_STATE_CANCELLED
		r.Job.Ended = r.Updated
		r.Job.Retriable = r.HasBatches
		r.Job.Notes = append(r.Job.Notes, note.Cancelled.New("reason", "interrupted"))
	}
	return nil
}

// Save writes the header after the job has begun or ended. It restarts the journal's retention period.
func (r *Journal) Save(ctx context.Context) error {
	r.Updated = timestamppb.Now()
	r.killed = false
	if r.Server == "" && !r.runs() && r.AwaitedBy == "" {
		r.Job.Expires = timestamppb.New(r.expires())
	}
	return r.write(ctx)
}

// write replaces the stored header. At every moment, a reader finds either the old header or the new one.
func (r *Journal) write(ctx context.Context) error {
	if err := r.store.replace(ctx, headerName(r.id(), 1-r.slot), r.Header); err != nil {
		return err
	}
	r.slot = 1 - r.slot
	return r.store.objects.Delete(ctx, headerName(r.id(), 1-r.slot))
}

// Ending holds the data that a run saves in its journal, in addition to the header.
type Ending struct {
	// Stored is the job's state, taken from the run's stopped coordinator.
	Stored *coordinator.StoredJob
	// Detail is the job's last JobDetail, or nil.
	Detail *pb.JobDetail
	// Printed means that the result went to standard output.
	Printed bool
}

// End stores the outcome of a run. The job's finished batches and environment variables are kept only if the
// header marks the job as retriable.
func (r *Journal) End(ctx context.Context, e Ending) (err error) {
	hasLog := r.HasBatches
	r.Socket = ""
	switch {
	// Save the header before deleting the batches, so that a kill in between can't leave a header that promises
	// them.
	case !r.Job.Retriable && hasLog:
		r.SizeBytes = 0 // tells FinishCleanup that the release hasn't ended
		if err = r.Save(ctx); err == nil {
			err = r.release(ctx, e.Stored, e.Printed && r.keepsResult() && !e.Stored.IsResultConsumed())
		}
	case !r.Job.Retriable:
		err = r.release(ctx, e.Stored, false)
	case !hasLog:
		if err = e.Stored.Save(ctx, r.Objects()); err != nil {
			r.Job.Retriable = false
			r.Obstacle = "its finished batches could not be saved"
			err = errors.Join(err, r.discardOutput(ctx, e.Stored), store.DeleteAll(ctx, r.Objects(), ""))
		}
		r.HasBatches = err == nil
	}
	// Fall back to the earlier bookmark ID, because a retry that failed before planning reports no bookmark.
	bookmarkID := cmp.Or(r.Job.GetBookmark().GetId(), r.AwaitedBy)
	r.AwaitedBy = ""
	hasLetters := r.Job.GetStats().GetCounters().GetRecordsSkipped() > 0 && !r.Job.GetDeadLettersDropped()
	if (r.Job.Retriable || hasLetters) && r.Committed != nil && r.Identity.GetIncremental() {
		r.AwaitedBy = bookmarkID
		r.Job.Expires = nil
		// Remove the job from the index of incomplete jobs, so that later runs with the same output needn't read
		// its journal.
		err = cmp.Or(err, r.store.objects.Delete(ctx, r.outputEntry()))
	}
	if e.Detail != nil {
		err = cmp.Or(err, r.store.replace(ctx, r.detailName(), e.Detail))
	}
	if err == nil {
		r.measure(ctx)
	}
	defer r.store.pruneIfDue(ctx, r.SizeBytes)
	return cmp.Or(err, r.Save(ctx))
}
