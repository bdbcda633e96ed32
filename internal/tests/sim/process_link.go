package sim

import (
	"time"

	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/worker/session"
)

// link is a session's connection, on which messages arrive in order. When the link breaks, messages in transit are
// lost. Each end notices the break after its own delay, or never.
type link struct {
	w          *world
	worker     *worker
	life       int // the incarnation of the worker's process
	leader     *leader
	leaderLife int // the incarnation of the leader's process
	session    session.Number
	broken     bool
	up, down   moment // when the last message in each direction arrives
	heard      moment // when the leader got the last heartbeat
}

// dial opens a link to a coordinator, which answers if it leads.
func (k *worker) dial(c *coordinator, n session.Number) {
	l := &link{w: k.w, worker: k, life: k.life, leaderLife: c.life, session: n}
	k.link = l
	k.w.after(l.arrival(&l.up), func() {
		if !c.alive || c.isIsolated {
			l.deliver(session.ConnectionBroken{Session: n})
			return
		}
		c.run(l.leaderLife, func() {
			if c.leader == nil {
				if c.led > 0 {
					c.detector.RecordWorkerAttachAttempt(c.w.now-c.ledSince, c.replica.State.LeaderLiveness)
				}
				l.deliver(session.ConnectionBroken{Session: n, Reason: session.BreakRedirected})
				return
			}
			l.leader = c.leader
			l.deliver(session.ConnectionOpened{Session: n})
		})
	})
}

func (l *link) arrival(last *moment) time.Duration {
	*last = max(*last, l.w.now+l.w.between(0, l.w.params.latency))
	if l.w.fails(l.w.params.lags) {
		*last += l.w.between(0, time.Second)
	}
	return *last - l.w.now
}

// deliver sends an event to the worker.
func (l *link) deliver(e session.Event) { l.reach(func() { l.worker.step(e) }) }

// reach runs a function in the worker after a delay.
func (l *link) reach(do func()) {
	l.w.after(l.arrival(&l.down), func() {
		if !l.broken {
			l.worker.run(l.life, do)
		}
	})
}

// send runs a function in the leader after a delay, unless the leader's term has ended.
func (l *link) send(do func()) {
	l.w.after(l.arrival(&l.up), func() {
		if !l.broken {
			l.leader.run(l.leaderLife, func() {
				if l.leader.coordinator.leader == l.leader {
					do()
				}
			})
		}
	})
}

// send sends a response to a worker, if session n is still that worker's current session.
func (l *leader) send(id model.WorkerID, n model.SessionID, r session.CoordinatorResponse) {
	if to := l.links[id]; to != nil && to.session == session.Number(n) {
		to.deliver(session.ResponseReceived{Session: to.session, Response: r})
	}
}

// refuse ends the link of a refused session.
func (l *link) refuse() {
	l.deliver(session.ConnectionBroken{Session: l.session, Reason: session.BreakRefusedTemporarily})
}

// cut breaks a link.
func (l *link) cut() {
	if l.broken {
		return
	}
	l.broken = true
	k := l.worker
	c := l.leader
	l.w.after(l.notice(), func() { k.run(l.life, func() { k.step(session.ConnectionBroken{Session: l.session}) }) })
	if c == nil {
		return
	}
	l.w.after(l.notice(), func() {
		c.run(l.leaderLife, func() {
			if c.coordinator.leader == c && c.links[k.id] == l {
				delete(c.links, k.id)
				c.step(ledger.SessionLost{Worker: k.id, Session: model.SessionID(l.session)})
				c.probe(l)
			}
		})
	})
}

// notice returns a random delay after which one end notices a broken link. The delay is usually milliseconds, but
// sometimes longer than a lease.
func (l *link) notice() time.Duration {
	if !l.w.params.faultless && l.w.fails(0.3) {
		return l.w.between(0, 2*l.w.params.ledger.Fleet.LeaseDuration)
	}
	return l.w.between(0, 10*time.Millisecond)
}

// probe simulates the leader's test of a worker's port. If the worker is dead, it tells the ledger that the port
// is closed. The port stays open while the worker's supervisor runs.
func (l *leader) probe(to *link) {
	l.later(l.w.between(0, time.Second), func() {
		if k := to.worker; !k.alive && k.supervisor == 0 {
			l.step(ledger.WorkerPortClosed{Worker: k.id, Session: model.SessionID(to.session)})
		}
	})
}
