package coordinator

import (
	"fmt"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/coordinator/internal/calls"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/contract/rpc"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file contains the event loop's side of a session's beginning and end. attachSession submits a new session to
// the ledger, which responds within the same step with one of two orders: AcceptSession (see handleAttached) or
// RefuseSession (see refuseSession). Both handlers find the new session in l.attachingSession. When the stream ends,
// detachSession reports the loss to the ledger.

// attachSession asks the ledger to accept a new session.
func (l *leader) attachSession(s *session, e ledger.WorkerAttached) {
	if view, known := l.ledger.WorkerView(s.worker, l.now); known && view.IsReplacedAfterCrashBy(e.Hello) {
		l.workerCrashCount += int64(e.LastCrash.Count - view.LastCrash.Count)
		l.logger.Warn("worker crashed, and was restarted", "worker", string(s.worker), "reason", e.LastCrash.Reason, "crashes", e.LastCrash.Count)
	}

	e.RemoteAddress = s.attachInfo.remoteAddress
	l.attachingSession = s
	l.applyEvent(e)
	l.attachingSession = nil

	if l.sessions[s.worker] == s { // the ledger has accepted the session
		l.logger.Info("worker attached", "worker", string(s.worker), "session", uint64(s.id),
			"slots", e.Slots, "leases", len(e.Leases), "version", s.attachInfo.workerVersion, "peer", s.attachInfo.remoteAddress)
		l.recordHostName(s)
		l.attachToCallRouter(s, e.Labels)
	}
}

// handleAttached makes the arriving session the worker's current session, and ends the worker's previous session.
func (l *leader) handleAttached(e ledger.AcceptSession) {
	s := l.attachingSession
	if previous := l.sessions[e.Worker]; previous != nil {
		l.machinesByHostName.removeSession(previous)
		previous.endWithError(rpc.Errorf(api.Stale, "worker %s has begun a newer session, %d", e.Worker, e.Session))
	}
	l.sessions[e.Worker] = s
	info := l.workerInfos.getOrCreate(e.Worker)
	info.stopPortProbe()
	info.attachInfo = s.attachInfo

	s.sentStoreProbeObject = l.c.currentStoreProbeObject()
	response := &workpb.Attached{
		Version:           l.c.config.Version,
		ProtocolVersion:   protocol.Version,
		LogName:           l.logName[:],
		Term:              uint64(e.Term),
		LeaseDuration:     durationpb.New(e.LeaseDuration),
		HeartbeatInterval: durationpb.New(e.HeartbeatInterval),
		StoreAddress:      l.c.config.StoreURL,
		StoreProbe:        s.sentStoreProbeObject,
		IsStorePrivate:    l.c.config.ProxyWorkerStoreAccess,
	}
	for _, f := range e.LeasesToKeep {
		response.LeasesToKeep = append(response.LeasesToKeep, f.Proto())
	}
	for _, f := range e.LeasesToDrop {
		response.LeasesToDrop = append(response.LeasesToDrop, f.Proto())
	}

	out := l.getOrCreatePendingMessage(e.Worker, e.Session)
	out.Attached = response
	out.Bans = l.buildBansMessage()
}

// refuseSession ends a session that the ledger has refused.
func (l *leader) refuseSession(e ledger.RefuseSession) {
	s := l.attachingSession
	if _, ok := l.sessionRefusalLogLimit.Allow(fmt.Sprint(e.Worker, " ", e.Kind), l.clockAdvancedAt); ok {
		l.logger.Warn("session refused", "worker", string(e.Worker), "session", uint64(e.Session), "reason", e.Reason, "peer", s.attachInfo.remoteAddress)
	}

	switch e.Kind {
	case workers.RefusedNameInUse:
		s.endWithError(rpc.Errorf(api.Conflict, "the name %s is taken by a worker at %s, and this one is at %s; give one of them another name, or stop one",
			e.Worker, l.workerInfos.getOrCreate(e.Worker).attachInfo.remoteAddress, s.attachInfo.remoteAddress))
	case workers.RefusedWrongCertificate:
		s.endWithError(rpc.Errorf(api.Conflict, "the name %s is taken: %s; choose another --name, or stop that worker", e.Worker, e.Reason))
	case workers.RefusedFleetFull:
		s.endWithError(rpc.Errorf(api.Full, "worker %s: %s (the coordinator's --max-workers); try again later", e.Worker, e.Reason))
	default:
		s.endWithError(rpc.Errorf(api.Stale, "session %d of worker %s is refused: %s", e.Session, e.Worker, e.Reason))
	}
}

// reconcileWorkerJobs tells a reconnected worker which of its jobs ended while it was disconnected. Unknown jobs count
// as ended.
func (l *leader) reconcileWorkerJobs(s *session, jobs []uint64) {
	if l.sessions[s.worker] != s {
		return // the ledger has refused the session
	}

	for _, number := range jobs {
		id := model.JobID(number)
		job := l.ledger.State().Job(id)
		if job == nil || job.Phase.HasEnded() && !keepsUncommittedFilesForRetry(job) {
			// notifySessionOfJobEnd ignores jobs that the session doesn't list, so add an entry for it to remove.
			s.sentJobData[id] = &sentJobData{}
		} else {
			l.trackJobInSession(s, id)
		}
		if job == nil || job.Phase.HasEnded() {
			l.notifySessionOfJobEnd(s, id)
		}
	}
}

// detachSession ends a session. If the worker was draining and has no leases, it has left permanently. Otherwise the
// leader probes the worker's address to learn whether its process is still alive.
func (l *leader) detachSession(s *session) {
	if l.sessions[s.worker] != s {
		return // the session was refused, or a newer session has replaced it
	}
	delete(l.sessions, s.worker)
	l.machinesByHostName.removeSession(s)
	l.callRouter.step(func(router *calls.Router, now model.Time) { router.DetachWorker(now, string(s.worker)) })

	view, _ := l.ledger.WorkerView(s.worker, l.now)
	hasLeft := s.isDraining && view.RunningLeases+view.QueuedLeases == 0
	l.logger.Info("worker detached", "worker", string(s.worker), "session", uint64(s.id), "left", hasLeft)
	l.applyEvent(ledger.SessionLost{Worker: s.worker, Session: s.id})

	// If the worker has left permanently, report its port as closed without probing it.
	if hasLeft {
		l.applyEvent(ledger.WorkerPortClosed{Worker: s.worker, Session: s.id})
	} else {
		l.startPortProbe(s)
	}
}
