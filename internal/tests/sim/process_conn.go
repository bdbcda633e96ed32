package sim

import (
	"time"

	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/worker/session"
)

// sessionConn is a session's connection, on which messages arrive in order. When the connection breaks, messages in
// transit are lost. Each end notices the break after its own delay, or never.
type sessionConn struct {
	w                                        *world
	worker                                   *worker
	workerGeneration                         int // the incarnation of the worker's process
	leader                                   *leader
	leaderGeneration                         int // the incarnation of the leader's process
	session                                  session.Number
	isBroken                                 bool
	lastArrivalAtLeader, lastArrivalAtWorker simTime // when the last message in each direction arrives
	lastHeartbeatAt                          simTime // when the leader got the last heartbeat
}

// dial opens a connection to a coordinator, which accepts it if it is the leader, and otherwise redirects the worker.
func (k *worker) dial(c *coordinator, n session.Number) {
	conn := &sessionConn{w: k.w, worker: k, workerGeneration: k.generation, leaderGeneration: c.generation, session: n}
	k.conn = conn
	k.w.scheduleAfter(conn.reserveDeliveryDelay(&conn.lastArrivalAtLeader), func() {
		if !c.isAlive || c.isIsolated != k.isIsolated {
			conn.deliverToWorker(session.ConnectionBroken{Session: n})
			return
		}
		c.runInGeneration(conn.leaderGeneration, func() {
			if c.leader == nil {
				if c.latestKnownTerm > 0 {
					c.leaderFailureDetector.RecordWorkerAttachAttempt(c.w.now-c.termLearnedAt, k.name)
				}
				conn.deliverToWorker(session.ConnectionBroken{Session: n, Reason: session.BreakRedirected})
				return
			}
			conn.leader = c.leader
			conn.deliverToWorker(session.ConnectionOpened{Session: n})
		})
	})
}

// reserveDeliveryDelay draws the delay of a message, and advances last, the latest arrival time in its direction. A
// message never arrives before an earlier one, as on a TCP connection.
func (conn *sessionConn) reserveDeliveryDelay(last *simTime) time.Duration {
	*last = max(*last, conn.w.now+conn.w.randDuration(0, conn.w.params.maxNetworkLatency))
	if conn.w.faultOccurs(conn.w.params.networkLagChance) {
		*last += conn.w.randDuration(0, time.Second)
	}
	return *last - conn.w.now
}

// deliverToWorker sends an event to the worker.
func (conn *sessionConn) deliverToWorker(e session.Event) {
	conn.runAtWorker(func() { conn.worker.stepSession(e) })
}

// runAtWorker runs a function in the worker after a delay.
func (conn *sessionConn) runAtWorker(do func()) {
	conn.w.scheduleAfter(conn.reserveDeliveryDelay(&conn.lastArrivalAtWorker), func() {
		if !conn.isBroken {
			conn.worker.runInGeneration(conn.workerGeneration, do)
		}
	})
}

// runAtLeader runs a function in the leader after a delay, unless the leader's term has ended.
func (conn *sessionConn) runAtLeader(do func()) {
	conn.w.scheduleAfter(conn.reserveDeliveryDelay(&conn.lastArrivalAtLeader), func() {
		if !conn.isBroken {
			conn.leader.runInGeneration(conn.leaderGeneration, func() {
				if conn.leader.coordinator.leader == conn.leader {
					do()
				}
			})
		}
	})
}

// sendToWorker sends a response to a worker, if session n is still that worker's current session.
func (l *leader) sendToWorker(id model.WorkerID, n model.SessionID, r session.CoordinatorResponse) {
	if to := l.connsByWorker[id]; to != nil && to.session == session.Number(n) {
		to.deliverToWorker(session.ResponseReceived{Session: to.session, Response: r})
	}
}

// refuseSession ends the connection of a refused session.
func (conn *sessionConn) refuseSession() {
	conn.deliverToWorker(session.ConnectionBroken{Session: conn.session, Reason: session.BreakRefusedTemporarily})
}

// disconnect breaks the connection, and notifies each end after its own delay.
func (conn *sessionConn) disconnect() {
	if conn.isBroken {
		return
	}
	conn.isBroken = true
	k := conn.worker
	c := conn.leader
	conn.w.scheduleAfter(conn.drawBreakDetectionDelay(), func() {
		k.runInGeneration(conn.workerGeneration, func() { k.stepSession(session.ConnectionBroken{Session: conn.session}) })
	})
	if c == nil {
		return
	}

	conn.w.scheduleAfter(conn.drawBreakDetectionDelay(), func() {
		c.runInGeneration(conn.leaderGeneration, func() {
			if c.coordinator.leader == c && c.connsByWorker[k.id] == conn {
				delete(c.connsByWorker, k.id)
				c.stepIfLeader(ledger.SessionLost{Worker: k.id, Session: model.SessionID(conn.session)})
				c.scheduleWorkerPortCheck(conn)
			}
		})
	})
}

// drawBreakDetectionDelay returns a random delay after which one end notices a broken connection. The delay is usually
// milliseconds, but sometimes longer than a lease.
func (conn *sessionConn) drawBreakDetectionDelay() time.Duration {
	if !conn.w.params.hasOnlyDataFaults && conn.w.faultOccurs(0.3) {
		return conn.w.randDuration(0, 2*conn.w.params.ledger.Fleet.LeaseDuration)
	}
	return conn.w.randDuration(0, 10*time.Millisecond)
}

// scheduleWorkerPortCheck simulates the leader's test of a worker's port. If the worker is dead, it notifies the ledger
// that the port is closed. The port stays open while the worker's supervisor runs.
func (l *leader) scheduleWorkerPortCheck(to *sessionConn) {
	l.scheduleInProcess(l.w.randDuration(0, time.Second), func() {
		if k := to.worker; !k.isAlive && k.supervisorID == 0 {
			l.stepIfLeader(ledger.WorkerPortClosed{Worker: k.id, Session: model.SessionID(to.session)})
		}
	})
}
