package ledger

import (
	"maps"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file handles a reader that finds no copy of an output on the shuffle servers. The comment of package exchange
// explains the whole protocol; the ledger's part is as follows.
//
//  1. handleUnreachableShuffle ends the reader's lease, and creates a migration for each server that it couldn't reach.
//  2. requestOutputMigrations asks those servers to move the job's outputs to the store, while the job waits.
//  3. A migration ends when its server confirms it or is given up on, and the batch then runs again.
//  4. If a lease that was granted after the migrations still can't fetch the output, it is lost and the job restarts.

// outputMigration is a request for a shuffle server to move a job's outputs to the store.
type outputMigration struct {
	worker                model.WorkerID
	reportedUnreachableBy model.WorkerID  // the worker that could not fetch an output
	sentInSession         model.SessionID // the session to which the order was sent; 0 for none
	hasEnded              bool            // the shuffle server has answered, or is gone
	lastLeaseNumberAtEnd  uint64          // the latest lease number at the time when the request ended

	// A request that ended without an answer is repeated if its worker returns, but only once, so that a worker that
	// keeps disappearing can't stall the job.
	isConfirmedByWorker, wasResent bool
}

// migrationForWorker returns the job's migration request to the given worker, or nil.
func (j *job) migrationForWorker(worker model.WorkerID) *outputMigration {
	return j.findMigration(func(m *outputMigration) bool { return m.worker == worker })
}

// pendingMigration returns one of the job's unanswered migration requests, or nil if there is none.
func (j *job) pendingMigration() *outputMigration {
	return j.findMigration(func(m *outputMigration) bool { return !m.hasEnded })
}

func (j *job) findMigration(match func(*outputMigration) bool) *outputMigration {
	if i := slices.IndexFunc(j.outputMigrations, match); i >= 0 {
		return j.outputMigrations[i]
	}
	return nil
}

// handleUnreachableShuffle handles an attempt that could not fetch an output. No worker is blamed, and no retry is
// spent.
func (l *Ledger) handleUnreachableShuffle(lease *lease, outcome *workpb.Outcome) {
	job := lease.batch.stage.job
	missed := model.WorkerID(outcome.UnreachableShuffleServers[0])
	shuffleServers := job.ShuffleServers()
	// If the job was already waiting for a shuffle server, a timer is already set.
	wasWaiting := job.pendingMigration() != nil

	for _, m := range job.outputMigrations {
		mayRepeat := m.hasEnded && !m.isConfirmedByWorker && !m.wasResent
		if mayRepeat && l.mayConfirmMigration(l.fleet.Get(m.worker)) {
			*m = outputMigration{worker: m.worker, reportedUnreachableBy: m.reportedUnreachableBy, wasResent: true}
		}
	}

	// The output is lost if none of its servers can move it to the store any more.
	mayStillMigrate := func(name string) bool {
		m := job.migrationForWorker(model.WorkerID(name))
		return shuffleServers[model.WorkerID(name)] && (m == nil || !l.wasGrantedAfterMigration(lease, m))
	}
	if shuffleServers[missed] && !slices.ContainsFunc(outcome.UnreachableShuffleServers, mayStillMigrate) {
		l.endLeaseAndRestartJob(lease, outcome, &facts.JobRestarted{LostShuffleServer: string(missed)})
		return
	}

	for _, name := range outcome.UnreachableShuffleServers {
		if worker := model.WorkerID(name); shuffleServers[worker] && job.migrationForWorker(worker) == nil {
			job.outputMigrations = append(job.outputMigrations, &outputMigration{worker: worker, reportedUnreachableBy: lease.worker.ID})
		}
	}

	l.endLease(lease, endStopped, "")
	if !wasWaiting {
		l.requestOutputMigrations(job)
	}
}

// wasGrantedAfterMigration reports whether a lease was granted after the end of a migration.
func (l *Ledger) wasGrantedAfterMigration(lease *lease, m *outputMigration) bool {
	return m.hasEnded && lease.fence.Term == l.leaderTerm && lease.fence.LeaseNumber > m.lastLeaseNumberAtEnd
}

// requestOutputMigrations sends a job's unanswered migration requests. It gives up on shuffle servers that are dead, or
// have been silent for one lease duration. It reschedules itself until the wait is over, because an order is lost when
// its session breaks.
func (l *Ledger) requestOutputMigrations(job *job) {
	for _, m := range job.outputMigrations {
		switch worker := l.fleet.Get(m.worker); {
		case m.hasEnded:
		case !l.mayConfirmMigration(worker):
			l.endOutputMigration(job, m)
		case worker.IsAttached && worker.Session != m.sentInSession:
			m.sentInSession = worker.Session
			l.emit(MigrateOutputs{Worker: worker.ID, Session: worker.Session, Job: job.ID, ReportedBy: m.reportedUnreachableBy})
		}
	}
	if job.pendingMigration() != nil {
		l.setJobTimer(job, l.now.Add(l.cfg.Fleet.HeartbeatInterval), l.requestOutputMigrations)
	}
}

// mayConfirmMigration reports whether a worker, which may be nil, is worth waiting for.
func (l *Ledger) mayConfirmMigration(worker *workers.Worker) bool {
	if worker == nil || worker.IsDead(l.now) {
		return false
	}
	return l.unpausedTimeSince(lastReachableAt(worker)) < l.cfg.Fleet.LeaseDuration
}

// lastReachableAt returns when a shuffle server last had a session that could deliver an answer.
func lastReachableAt(worker *workers.Worker) model.Time {
	if worker.IsFlapping() {
		return worker.LeasesRenewedAt
	}
	return max(worker.LastMessageAt, worker.DisconnectedAt)
}

// handleOutputsMigrated ends a migration that its shuffle server has confirmed.
func (l *Ledger) handleOutputsMigrated(e OutputsMigrated) {
	job := l.liveJobs[e.Job]
	if job == nil {
		return
	}
	if m := job.migrationForWorker(e.Worker); m != nil && !m.hasEnded && m.sentInSession == e.Session {
		m.isConfirmedByWorker = true
		l.endOutputMigration(job, m)
	}
}

func (l *Ledger) endOutputMigration(job *job, m *outputMigration) {
	m.hasEnded = true
	m.lastLeaseNumberAtEnd = l.lastLeaseNumber
	l.requeueJob(job)
	l.notifyJobChanged(job.ID)
}

// dropLocalOutputs tells workers to delete the outputs that they hold between two positions. The orders are sent once
// this step's facts are durable.
func (l *Ledger) dropLocalOutputs(list []state.OutputSpan, from, to model.Position) {
	objectsByWorker := map[string][]string{}
	for i := 0; i < len(list) && list[i].To <= to; i++ {
		if list[i].From < from {
			continue
		}
		for _, server := range state.OutputShuffleServers(list[i].Value) {
			objectsByWorker[server.Worker] = append(objectsByWorker[server.Worker], list[i].Value.Object)
		}
	}

	for _, worker := range slices.Sorted(maps.Keys(objectsByWorker)) {
		l.emitWhenDurable(DropLocalOutputs{Worker: model.WorkerID(worker), Objects: objectsByWorker[worker]})
	}
}
