package agent

import (
	"context"
	"time"

	"github.com/millrace/millrace/internal/cluster/shuffle"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/worker/session"
)

// migrateBefore is how long before Config.Until the worker starts moving its held outputs to the store. The drain
// just before Config.Until would be too short for that.
const migrateBefore = time.Minute

func (a *Agent) newShuffleServer() *shuffle.Server {
	return shuffle.New(shuffle.Config{
		Network: a.config.Exchange, Worker: a.config.Name, Incarnation: a.config.Incarnation, Store: a.store, Logger: a.log,
		Folder: a.temp.Path(), MaxBytes: a.config.TempBytes, Free: a.temp.Free,
		Wanted: func() bool { return a.access != nil && a.access.indirect.Load() },
		CheckReader: func(ctx context.Context, r *workpb.CheckReaderRequest) error {
			// a.access is not nil here. Without it, the worker opens no port for readers.
			return a.access.remote.CheckReader(ctx, r)
		},
		Changed: func() { a.post(func() { a.step(session.Holding{Outputs: a.shuffleServer.Holds()}) }) },
	})
}

// refusesCopies reports whether the worker should not be named as a partner. While the worker is still looking for
// the store, it accepts copies, so that the first batches on a new cluster find partners.
func (a *Agent) refusesCopies() bool {
	return a.access == nil || a.access.direct.Load() != nil || a.shuffleServer.IsPaused()
}

// migrateAtDrain waits until the worker is about to leave, and moves its outputs to the store.
func (a *Agent) migrateAtDrain() {
	var ending <-chan time.Time
	if until := a.config.Until; !until.IsZero() {
		ending = time.After(time.Until(until) - migrateBefore)
	}
	select {
	case <-a.draining.Done():
	case <-ending:
	case <-a.ctx.Done():
		return
	}
	a.shuffleServer.Leave(a.ctx)
}

// receiveHolding carries out the coordinator's orders about held outputs. It works in the background, because a
// slow disk must not block the session.
func (a *Agent) receiveHolding(r *workpb.SessionResponse) {
	for _, job := range r.GetPartnerJobs() {
		a.trackJob(job)
		a.shuffleServer.AcceptCopies(job)
	}
	a.dropHeld(r.GetDropHeld())
	if objects := r.GetRepair(); len(objects) > 0 {
		a.workers.Go(func() { a.shuffleServer.Repair(a.ctx, objects) })
	}
	for _, job := range r.GetMigrate() {
		a.workers.Go(func() {
			a.shuffleServer.Migrate(a.ctx, job)
			a.post(func() {
				// Answer in the current session, because on a bad link a migration may outlast every session that orders it.
				if a.machine.Attached() {
					a.link.queue(func(request *workpb.SessionRequest) { request.Migrated = append(request.Migrated, job) })
				}
			})
		})
	}
}

func (a *Agent) dropHeld(objects []string) {
	if len(objects) > 0 {
		a.workers.Go(func() { a.shuffleServer.Drop(objects...) })
	}
}
