package coordinator

import (
	"cmp"
	"context"
	"fmt"

	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/output"
)

// The life of an object in the store. Objects are created once and never changed.
//
//	object                        created by              deleted
//	jobs/N/stage-S/… output       a worker, or spill      when its last reader is done, or the job ends
//	  of the last stage           a worker, or spill      when the job is forgotten; with --keep 0, once read
//	  that a worker holds         that worker, if asked   with its stage's other outputs
//	  of a stream                 a worker, or spill      when the next checkpoint is durable
//	jobs/N/stage-1000/… letters   a worker, or spill      when they are dropped, or the job is forgotten
//	jobs/N/upload/…               UploadFile              when the job ends and keeps nothing, or is forgotten
//	jobs/N/overflow-…             writeOverflow           when the job is forgotten
//	jobs/N/stage-S/overflow-…     writeOverflow           with the stage's folder, or when the job is forgotten
//	jobs/N/files/…                a planning worker       when the job is forgotten
//	jobs/N/log/…                  a worker                when the job is forgotten
//	bookmarks/ID/…                a worker, ConfirmResult by a later commit, or RemoveBookmark
//	log/…                         the leader's log        by log's sweep, two snapshots later
//	probe/…                       createProbe             by createProbe, at the next start
//
// A job that can be retried keeps its outputs until it is forgotten (state.Job.Keeps).
//
// The function remove below is the one place that deletes an object that the ledger knows, and
// so every result. The ledger issues the deletion as a deferred order, so the fact behind it is durable.
// A new leader repeats the deletions of ended jobs that its predecessor may have missed (sweep).
//
// A creator may delete an object that the ledger never accepted: a worker deletes a rejected
// output, and UploadFile replaces an upload with the wrong content.

// maxDeletions limits the queue of deletions. Deletions that don't fit, or that keep failing, are left to the next
// leader's sweep.
const maxDeletions = 100_000

// deletion names objects to delete.
type deletion struct {
	// job is the job that owns the objects, or 0. A retry of that job must wait for the deletion.
	job     model.JobID
	prefix  string // if not empty, all objects with this prefix are deleted
	objects []string
}

// jobCleanup counts the unfinished deletions of a job.
type jobCleanup struct {
	left int
	done chan struct{} // closed when the job's last deletion has finished
}

// cleanUp carries out an order to delete.
func (c *housekeeping) cleanUp(order ledger.Order) {
	switch e := order.(type) {
	case ledger.DropObjects:
		c.remove(deletion{objects: e.Objects})
	case ledger.DropStageOutputs:
		c.remove(deletion{job: e.Job, prefix: output.StagePrefix(uint64(e.Job), e.Stage)})
	case ledger.AnnounceJobEnded:
		// Delete the job's outputs and uploads, but keep the logs of its programs.
		if e.DropOutputs {
			c.remove(deletion{job: e.Job, prefix: output.BatchPrefix(uint64(e.Job))})
			c.remove(deletion{job: e.Job, prefix: output.UploadPrefix(uint64(e.Job))})
		}
	case ledger.AnnounceJobForgotten:
		c.remove(deletion{job: e.Job, prefix: output.JobPrefix(uint64(e.Job))})
	default:
		panic(fmt.Sprintf("coordinator: unknown order %T", order))
	}
}

// remove deletes objects in the background. It is called by the owner.
func (c *housekeeping) remove(d deletion) {
	c.mu.Lock()
	full := len(c.deletions.waiting)+c.deletions.pausing >= maxDeletions
	c.mu.Unlock()
	if full {
		return
	}
	c.countDeletions(d.job, 1)
	c.add(&c.deletions, storeOp{
		do: func(ctx context.Context) error {
			err := d.carryOut(ctx, c.store)
			if err == nil {
				c.countDeletions(d.job, -1)
			}
			return err
		},
		abandon: func(err error) {
			c.l.logger.Error("objects can't be deleted, and stay in the store until the next leader tries again; check the store's permissions", "error", err)
			c.countDeletions(d.job, -1)
		},
	})
}

// carryOut deletes as many of the objects as it can, and returns the first error.
func (d deletion) carryOut(ctx context.Context, s store.Store) (err error) {
	for _, object := range d.objects {
		err = cmp.Or(err, s.Delete(ctx, object))
	}
	if d.prefix != "" {
		err = cmp.Or(err, store.DeleteAll(ctx, s, d.prefix))
	}
	return err
}

func (c *housekeeping) countDeletions(id model.JobID, n int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	j := c.cleanups[id]
	if j == nil {
		j = &jobCleanup{done: make(chan struct{})}
		c.cleanups[id] = j
	}
	j.left += n
	if j.left == 0 {
		close(j.done)
		delete(c.cleanups, id)
	}
}

// deleting returns a channel that closes when a job's deletions are done, or nil if it has none.
func (c *housekeeping) deleting(id model.JobID) <-chan struct{} {
	c.mu.Lock()
	defer c.mu.Unlock()
	if j := c.cleanups[id]; j != nil {
		return j.done
	}
	return nil
}

// sweep repeats the deletions that an earlier leader may have missed. It calls review for every job that has
// objects in the store.
func (c *housekeeping) sweep() {
	c.add(&c.deletions, storeOp{do: func(ctx context.Context) error {
		for after := output.Root; ; {
			id, err := c.jobAfter(ctx, after)
			if err != nil || id == 0 {
				return err
			}
			after = output.JobPrefix(id) + "~" // sorts after all of this job's objects
			if err := c.l.post(ctx, func() { c.review(model.JobID(id)) }); err != nil {
				return err
			}
		}
	}})
}

// jobAfter finds the first object that sorts after the given name, and returns the number of the job that owns it.
// It returns 0 if there is no such object.
func (c *housekeeping) jobAfter(ctx context.Context, name string) (uint64, error) {
	for object, err := range c.store.List(ctx, output.Root, name) {
		if err != nil {
			return 0, err
		}
		if id := output.JobOf(object.Name); id > 0 {
			return id, nil
		}
	}
	return 0, nil
}

// review repeats the deletions for a job that has ended or is forgotten. It is called by the owner.
func (c *housekeeping) review(id model.JobID) {
	s := c.l.ledger.State()
	j := s.Job(id)
	if j == nil && id <= s.LastJobID {
		c.cleanUp(ledger.AnnounceJobForgotten{Job: id})
	}
	if j == nil || !j.Phase.HasEnded() {
		return
	}
	result, letters := j.NeedsResultOrDeadLetters()
	if letters && !result {
		for i := range j.Stages {
			c.cleanUp(ledger.DropStageOutputs{Job: id, Stage: i})
		}
	}
	c.cleanUp(ledger.AnnounceJobEnded{Job: id, DropOutputs: !result && !letters})
}
