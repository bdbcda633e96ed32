package coordinator

import (
	"cmp"
	"context"
	"fmt"

	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
)

// The life of an object in the store. Objects are created once and never changed.
//
//	object                        created by              deleted
//	jobs/N/stage-S/… output       a worker, or spill      when its last reader is done, or the job ends
//	  of the last stage           a worker, or spill      when the job is forgotten; with --keep 0, once read
//	  that a worker holds         that worker, if asked   with its stage's other outputs
//	  of a stream                 a worker, or spill      when the next checkpoint is durable
//	jobs/N/stage-1000/…           a worker, or spill      when they are dropped, or the job is forgotten
//	jobs/N/stage-1001/…           Append, or spill        when a checkpoint covers them, or the job is forgotten
//	jobs/N/stage-1002/…           CommitResults, or spill when they are confirmed, or the job is forgotten
//	jobs/N/upload/…               UploadFile              when the job ends and keeps nothing, or is forgotten
//	jobs/N/overflow-…             storeOversizedMessage   when the job is forgotten
//	jobs/N/stage-S/overflow-…     storeOversizedMessage   with the stage's folder, or when the job is forgotten
//	jobs/N/files/…                a planning worker       when the job is forgotten
//	jobs/N/state/…                a stream's driver       by the driver, behind checkpoints, or when the job is forgotten
//	jobs/N/log/…                  a worker                when the job is forgotten
//	bookmarks/ID/…                a worker, ConfirmResult by a later commit, or RemoveBookmark
//	log/…                         the leader's log        by log's sweep, two snapshots later
//	probe/…                       createStoreProbeObject  by createStoreProbeObject, at the next start
//
// Stage 1000 holds a job's dead letters, stage 1001 a stream's appended input, and stage 1002 its results. A spill moves
// small outputs from the ledger to the store. A job that can be retried keeps its outputs until it is forgotten, which
// means removed from the ledger.
//
// Every object that the ledger knows, including every result, is deleted through enqueueDeletion. The ledger issues
// the deletion as a deferred order, so the fact behind it is durable. A new leader repeats the deletions of ended jobs
// that its predecessor may have missed (sweepMissedDeletions), and those in the queues of streams (sweepStreamQueues).
//
// A creator may delete an object that the ledger never accepted: a worker deletes a rejected
// output, and UploadFile replaces an upload with the wrong content.
//
// A deletion doesn't wait for writes that are under way. If a worker's upload to replace a lost copy (RepairOutput)
// arrives after the stage's outputs were deleted, the object stays until the job is forgotten.

// maxQueuedDeletions limits the queue of deletions. Deletions that don't fit, or that keep failing, are left to the
// next leader's sweep.
const maxQueuedDeletions = 100_000

// objectDeletion names objects to delete.
type objectDeletion struct {
	// job is the job that owns the objects, or 0. A retry of that job must wait for the deletion.
	job     model.JobID
	prefix  string // if not empty, all objects with this prefix are deleted
	objects []string
}

// jobCleanup counts the unfinished deletions of a job.
type jobCleanup struct {
	pendingDeletions int
	done             chan struct{} // closed when the job's last deletion has finished
}

// handleCleanupOrder carries out an order to delete.
func (h *storeHousekeeper) handleCleanupOrder(order ledger.Order) {
	switch e := order.(type) {
	case ledger.DropObjects:
		h.enqueueDeletion(objectDeletion{objects: e.Objects})
	case ledger.DropStageOutputs:
		h.enqueueDeletion(objectDeletion{job: e.Job, prefix: jobdata.StagePrefix(uint64(e.Job), e.Stage)})
	case ledger.AnnounceJobEnded:
		// Delete the job's outputs and uploads, but keep the logs of its programs.
		if e.DropOutputs {
			h.enqueueDeletion(objectDeletion{job: e.Job, prefix: jobdata.BatchOutputPrefix(uint64(e.Job))})
			h.enqueueDeletion(objectDeletion{job: e.Job, prefix: jobdata.UploadPrefix(uint64(e.Job))})
		}
	case ledger.AnnounceJobForgotten:
		h.enqueueDeletion(objectDeletion{job: e.Job, prefix: jobdata.JobPrefix(uint64(e.Job))})
	default:
		panic(fmt.Sprintf("coordinator: unknown order %T", order))
	}
}

// enqueueDeletion deletes objects in the background. It runs in the event loop.
func (h *storeHousekeeper) enqueueDeletion(d objectDeletion) {
	h.mu.Lock()
	full := len(h.deletionQueue.pendingOps)+h.deletionQueue.opsInBackoff >= maxQueuedDeletions
	h.mu.Unlock()
	if full {
		return
	}

	h.addPendingDeletions(d.job, 1)
	h.enqueueOp(&h.deletionQueue, storeOp{
		run: func(ctx context.Context) error {
			if err := d.deleteObjects(ctx, h.store); err != nil {
				return err
			}
			h.addPendingDeletions(d.job, -1)
			return nil
		},
		onAbandon: func(err error) {
			h.l.logger.Error("objects can't be deleted, and stay in the store until the next leader tries again; check the store's permissions", "error", err)
			h.addPendingDeletions(d.job, -1)
		},
	})
}

// deleteObjects deletes as many of the objects as it can, and returns the first error.
func (d objectDeletion) deleteObjects(ctx context.Context, s store.Store) (firstErr error) {
	for _, object := range d.objects {
		err := s.Delete(ctx, object)
		firstErr = cmp.Or(firstErr, err)
	}
	if d.prefix != "" {
		err := store.DeleteAll(ctx, s, d.prefix)
		firstErr = cmp.Or(firstErr, err)
	}
	return firstErr
}

// addPendingDeletions adjusts the count of a job's unfinished deletions, and wakes its waiters when none remain.
func (h *storeHousekeeper) addPendingDeletions(id model.JobID, delta int) {
	h.mu.Lock()
	defer h.mu.Unlock()
	cleanup := h.cleanupsByJob[id]
	if cleanup == nil {
		cleanup = &jobCleanup{done: make(chan struct{})}
		h.cleanupsByJob[id] = cleanup
	}

	cleanup.pendingDeletions += delta
	if cleanup.pendingDeletions == 0 {
		close(cleanup.done)
		delete(h.cleanupsByJob, id)
	}
}

// deletionsDone returns a channel that closes when a job's deletions are done, or nil if it has none.
func (h *storeHousekeeper) deletionsDone(id model.JobID) <-chan struct{} {
	h.mu.Lock()
	defer h.mu.Unlock()
	if cleanup := h.cleanupsByJob[id]; cleanup != nil {
		return cleanup.done
	}
	return nil
}

// sweepMissedDeletions repeats the deletions that an earlier leader may have missed. It looks at every job that
// has objects in the store.
func (h *storeHousekeeper) sweepMissedDeletions() {
	h.enqueueOp(&h.deletionQueue, storeOp{run: func(ctx context.Context) error {
		for after := jobdata.RootPrefix; ; {
			id, err := h.nextJobIDWithObjects(ctx, after)
			if err != nil || id == 0 {
				return err
			}
			after = jobdata.JobPrefix(id) + "~" // sorts after all of this job's objects
			if model.JobID(id) > h.l.lastInheritedJob {
				err = h.deleteLostJobsLogs(ctx, model.JobID(id))
			} else {
				err = h.l.enqueue(ctx, func() { h.repeatJobDeletions(model.JobID(id)) })
			}
			if err != nil {
				return err
			}
		}
	}})
}

// deleteLostJobsLogs deletes the program logs of a job that the log has lost, because the next job with that number
// would show them as its own. It lists them before it checks that the number is still free, so it can't delete a new
// job's logs.
func (h *storeHousekeeper) deleteLostJobsLogs(ctx context.Context, id model.JobID) error {
	var logs objectDeletion
	for object, err := range h.store.List(ctx, jobdata.ProgramLogPrefix(uint64(id)), "") {
		if err != nil {
			return err
		}
		logs.objects = append(logs.objects, object.Name)
	}
	return h.l.enqueue(ctx, func() {
		if id > h.l.ledger.State().LastJobID {
			h.enqueueOp(&h.deletionQueue, storeOp{run: func(ctx context.Context) error { return logs.deleteObjects(ctx, h.store) }})
		}
	})
}

// sweepStreamQueues deletes the objects that earlier leaders were creating or deleting in a stream's queues when they
// were replaced. A stream may run for months, so these can't wait until it is forgotten. The job must be from the
// inherited state, which is durable, and to which no object of an earlier term can be added any more.
func (h *storeHousekeeper) sweepStreamQueues(inherited *state.Job) {
	for _, stage := range []int{state.InputQueue, state.ResultsQueue} {
		prefix, isNeeded := jobdata.StagePrefix(uint64(inherited.ID), stage), map[string]bool{}
		for _, entry := range inherited.StreamQueue(stage).Entries.List {
			isNeeded[entry.Value.Object] = true
		}

		h.enqueueOp(&h.deletionQueue, storeOp{run: func(ctx context.Context) error {
			var orphans objectDeletion
			for object, err := range h.store.List(ctx, prefix, "") {
				if err != nil {
					return err
				}
				term, ok := jobdata.OutputTerm(object.Name)
				if ok && model.Term(term) < h.l.leaderTermFence.Term && !isNeeded[object.Name] {
					orphans.objects = append(orphans.objects, object.Name)
				}
			}
			return orphans.deleteObjects(ctx, h.store)
		}})
	}
}

// nextJobIDWithObjects finds the first object that sorts after the given name, and returns the number of the job that
// owns it. It returns 0 if there is no such object.
func (h *storeHousekeeper) nextJobIDWithObjects(ctx context.Context, name string) (uint64, error) {
	for object, err := range h.store.List(ctx, jobdata.RootPrefix, name) {
		if err != nil {
			return 0, err
		}
		if id := jobdata.JobIDFromName(object.Name); id > 0 {
			return id, nil
		}
	}
	return 0, nil
}

// repeatJobDeletions repeats the deletions for a job that has ended or is forgotten. It runs in the event loop.
func (h *storeHousekeeper) repeatJobDeletions(id model.JobID) {
	s := h.l.ledger.State()
	j := s.Job(id)
	if j == nil {
		if id <= s.LastJobID { // the job was forgotten
			h.handleCleanupOrder(ledger.AnnounceJobForgotten{Job: id})
		}
		return
	}
	if !j.Phase.HasEnded() {
		return
	}

	keepsResult, keepsDeadLetters := j.NeedsResultOrDeadLetters()
	if keepsDeadLetters && !keepsResult {
		for i := range j.Stages {
			h.handleCleanupOrder(ledger.DropStageOutputs{Job: id, Stage: i})
		}
	}
	h.handleCleanupOrder(ledger.AnnounceJobEnded{Job: id, DropOutputs: !keepsResult && !keepsDeadLetters})
}
