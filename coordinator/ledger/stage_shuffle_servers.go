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

// This file handles a reader that finds no copy of an output. The comment of package exchange explains the protocol.

// migration is a request for a shuffle server to move a job's outputs to the store.
type migration struct {
	worker  model.WorkerID
	reader  model.WorkerID  // the worker that could not fetch an output
	session model.SessionID // the session to which the order was sent; 0 for none
	over    bool            // the shuffle server has answered, or is gone
	lease   uint64          // the latest lease number at the time when the request ended

	// A request that ended without an answer is repeated if its worker returns, but only once, so that a worker that
	// keeps disappearing can't stall the job.
	isAnswered, isRepeated bool
}

// migrationOf returns the job's migration request to the given worker, or nil.
func (j *job) migrationOf(worker model.WorkerID) *migration {
	return j.findMigration(func(m *migration) bool { return m.worker == worker })
}

// awaitedShuffleServer returns one of the job's unanswered migration requests, or nil if there is none.
func (j *job) awaitedShuffleServer() *migration {
	return j.findMigration(func(m *migration) bool { return !m.over })
}

func (j *job) findMigration(match func(*migration) bool) *migration {
	if i := slices.IndexFunc(j.migrations, match); i >= 0 {
		return j.migrations[i]
	}
	return nil
}

// shuffleServersUnreachable handles an attempt that could not fetch an output. No worker is blamed, and no retry is
// spent.
func (l *Ledger) shuffleServersUnreachable(lease *lease, o *workpb.Outcome) {
	job := lease.batch.stage.job
	missed := model.WorkerID(o.UnreachableShuffleServers[0])
	shuffleServers := job.ShuffleServers()
	// If the job was already waiting for a shuffle server, a timer is already set.
	wasWaiting := job.awaitedShuffleServer() != nil
	for _, m := range job.migrations {
		mayRepeat := m.over && !m.isAnswered && !m.isRepeated
		if mayRepeat && l.mayAnswerMigration(l.fleet.Get(m.worker)) {
			*m = migration{worker: m.worker, reader: m.reader, isRepeated: true}
		}
	}

	mayStillMigrate := func(name string) bool {
		m := job.migrationOf(model.WorkerID(name))
		return shuffleServers[model.WorkerID(name)] && (m == nil || !l.cameAfter(lease, m))
	}
	if shuffleServers[missed] && !slices.ContainsFunc(o.UnreachableShuffleServers, mayStillMigrate) {
		l.restartAfter(lease, o, &facts.JobRestarted{LostShuffleServer: string(missed)})
		return
	}

	for _, name := range o.UnreachableShuffleServers {
		if worker := model.WorkerID(name); shuffleServers[worker] && job.migrationOf(worker) == nil {
			job.migrations = append(job.migrations, &migration{worker: worker, reader: lease.worker.ID})
		}
	}
	l.end(lease, stopped, "")
	if !wasWaiting {
		l.askShuffleServers(job)
	}
}

// cameAfter reports whether a lease was granted after the end of a migration.
func (l *Ledger) cameAfter(lease *lease, m *migration) bool {
	return m.over && lease.fence.Term == l.term && lease.fence.LeaseNumber > m.lease
}

// askShuffleServers sends a job's unanswered migration requests. It gives up on shuffle servers that are dead, or have been
// silent for one lease time. It reschedules itself until the wait is over, because an order is lost when its
// session breaks.
func (l *Ledger) askShuffleServers(job *job) {
	for _, m := range job.migrations {
		switch worker := l.fleet.Get(m.worker); {
		case m.over:
		case !l.mayAnswerMigration(worker):
			l.endMigration(job, m)
		case worker.IsAttached && worker.Session != m.session:
			m.session = worker.Session
			l.order(Migrate{worker.ID, worker.Session, job.ID, m.reader})
		}
	}
	if job.awaitedShuffleServer() != nil {
		l.scheduleJob(job, l.now.Add(l.cfg.Fleet.HeartbeatInterval), l.askShuffleServers)
	}
}

// mayAnswerMigration reports whether a worker, which may be nil, is worth waiting for.
func (l *Ledger) mayAnswerMigration(worker *workers.Worker) bool {
	return worker != nil && !worker.IsDead(l.now) && l.now < max(silentSince(worker), l.resumedAt).Add(l.cfg.Fleet.LeaseDuration)
}

// silentSince returns when a shuffle server last had a session that could deliver an answer.
func silentSince(worker *workers.Worker) model.Time {
	if worker.IsFlapping() {
		return worker.LeasesRenewedAt
	}
	return max(worker.LastMessageAt, worker.DisconnectedAt)
}

func (l *Ledger) migrated(e Migrated) {
	if job := l.jobs[e.Job]; job != nil {
		if m := job.migrationOf(e.Worker); m != nil && !m.over && m.session == e.Session {
			m.isAnswered = true
			l.endMigration(job, m)
		}
	}
}

func (l *Ledger) endMigration(job *job, m *migration) {
	m.over = true
	m.lease = l.lastLease
	l.requeue(job)
	l.notifyJob(job.ID)
}

// dropHeld tells workers to delete the outputs that they hold between two positions. The orders are sent once this
// step's facts are durable.
func (l *Ledger) dropHeld(list []state.OutputSpan, from, to model.Position) {
	held := map[string][]string{}
	for i := 0; i < len(list) && list[i].To <= to; i++ {
		if list[i].From < from {
			continue
		}
		for _, server := range state.OutputShuffleServers(list[i].Value) {
			held[server.Worker] = append(held[server.Worker], list[i].Value.Object)
		}
	}
	for _, worker := range slices.Sorted(maps.Keys(held)) {
		l.deferOrder(DropHeld{model.WorkerID(worker), held[worker]})
	}
}
