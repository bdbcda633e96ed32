package agent

import (
	"context"
	"time"

	"github.com/millrace/millrace/internal/cluster/shuffle"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/worker/session"
)

// A worker without direct access to the store can keep shuffle outputs on its own disk, and serve them to other
// workers. A second worker, its partner, keeps a copy of each. Package shuffle implements this; this file connects it
// to the session, and migrates the local outputs to the store before the worker exits.

// migrationLeadTime is how long before Config.ExitDeadline the worker starts moving its local outputs to the store. The
// drain just before Config.ExitDeadline would be too short for that.
const migrationLeadTime = time.Minute

func (a *Agent) newShuffleServer() *shuffle.Server {
	return shuffle.New(shuffle.Config{
		NetworkConfig: a.config.ShuffleNetwork, WorkerName: a.config.Name, Incarnation: a.config.Incarnation,
		Store: a.store, Logger: a.logger,
		OutputDir: a.tempFolder.Path(), MaxDiskBytes: a.config.TempBytes, FreeDiskBytes: a.tempFolder.FreeBytes,

		PrefersLocalOutputs: func() bool { return a.storeRouter != nil && a.storeRouter.isDirectAccessUnavailable.Load() },
		AuthorizeReader: func(ctx context.Context, r *workpb.CheckReaderRequest) error {
			// a.storeRouter is not nil here. Without it, the worker opens no port for readers.
			return a.storeRouter.coordinatorStore.AuthorizePeerRead(ctx, r)
		},
		OnLocalOutputsChanged: func() {
			a.runLocked(func() {
				a.stepSession(session.LocalOutputsChanged{HasLocalOutputs: a.shuffleServer.HasLocalOutputs()})
			})
		},
	})
}

// refusesPartnerCopies reports whether the worker should not be named as a partner. While the worker is still looking
// for the store, it accepts copies, so that the first batches on a new cluster find partners.
func (a *Agent) refusesPartnerCopies() bool {
	return a.storeRouter == nil || a.storeRouter.directStore.Load() != nil || a.shuffleServer.RefusesNewOutputs()
}

// migrateOutputsBeforeExit waits until the worker is about to leave, and moves its outputs to the store.
func (a *Agent) migrateOutputsBeforeExit() {
	var exitIsNear <-chan time.Time
	if deadline := a.config.ExitDeadline; !deadline.IsZero() {
		exitIsNear = time.After(time.Until(deadline) - migrationLeadTime)
	}
	select {
	case <-a.drainCtx.Done():
	case <-exitIsNear:
	case <-a.ctx.Done():
		return
	}
	a.shuffleServer.Drain(a.ctx)
}

// handleLocalOutputOrders carries out the coordinator's orders about local outputs. It works in the background, because
// a slow disk must not block the session.
func (a *Agent) handleLocalOutputOrders(response *workpb.SessionResponse) {
	for _, job := range response.GetPartnerJobs() {
		a.getOrCreateJob(job) // so that the coordinator announces the job's end
		a.shuffleServer.AcceptPartnerCopies(job)
	}
	a.dropLocalOutputs(response.GetLocalOutputsToDrop())
	if objects := response.GetObjectsToRepair(); len(objects) > 0 {
		a.goroutines.Go(func() { a.shuffleServer.UploadSurvivingCopies(a.ctx, objects) })
	}
	for _, job := range response.GetJobsToMigrate() {
		a.goroutines.Go(func() { a.migrateJobOutputs(job) })
	}
}

// migrateJobOutputs moves a job's local outputs to the store, and then notifies the coordinator.
func (a *Agent) migrateJobOutputs(job uint64) {
	a.shuffleServer.MigrateJobOutputsToStore(a.ctx, job)
	a.runLocked(func() {
		// Respond in the current session, because on an unreliable network a migration may outlast every session that
		// orders it.
		if a.sessionMachine.IsAttached() {
			a.sessionConn.addToUnsentRequest(func(request *workpb.SessionRequest) {
				request.MigratedJobs = append(request.MigratedJobs, job)
			})
		}
	})
}

func (a *Agent) dropLocalOutputs(objects []string) {
	if len(objects) > 0 {
		a.goroutines.Go(func() { a.shuffleServer.DropOutputs(objects...) })
	}
}
