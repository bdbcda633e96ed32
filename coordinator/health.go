package coordinator

import (
	"context"
	"slices"
	"sync/atomic"
	"time"

	healthpb "google.golang.org/grpc/health/grpc_health_v1"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/rpc"
)

// A leader's health expires unless the owner goroutine renews it. The leader then behaves as if its store had
// failed: a standby takes over, and calls end with UNAVAILABLE. If the owner resumes later, it serves again only
// after the log has confirmed that it still leads.

const (
	// pulseEvery is how often the owner is asked to renew the health.
	pulseEvery = time.Second
	// maxMissedPulses is how many pulses in a row the owner may miss. The watchdog counts pulses instead of time
	// so that a suspended or starved process doesn't look hung: its pulses are delayed too.
	maxMissedPulses = 10
)

// leadership is the service name for health checks that only the leader reports as serving.
var leadership = pb.JobService_ServiceDesc.ServiceName

// errHung is the error for calls while the owner makes no progress.
var errHung = rpc.Errorf(api.Unavailable, "the coordinator has made no progress for %v; try again later, and restart it if this lasts", maxMissedPulses*pulseEvery)

// watchdog is the state that the owner shares with watchOwner.
type watchdog struct {
	pulse   chan struct{} // holds a token that wakes an idle owner
	renewed atomic.Bool   // the owner has made progress since the last pulse
	expired atomic.Bool   // the health has expired, and the owner has not noticed that yet
}

// setHealth reports a service's state to health checks. The empty name stands for the process.
func (c *Coordinator) setHealth(service string, serves bool) {
	status := healthpb.HealthCheckResponse_NOT_SERVING
	if serves {
		status = healthpb.HealthCheckResponse_SERVING
	}
	c.health.SetServingStatus(service, status)
}

// watchOwner expires the health of a leader whose owner hangs. A standby is exempt, because
// restoring a large state may take any time. It returns when the context ends.
func (c *Coordinator) watchOwner(ctx context.Context) {
	pulses := time.NewTicker(pulseEvery)
	defer pulses.Stop()
	for missed := 0; ; token(c.watchdog.pulse) {
		select {
		case <-pulses.C:
		case <-ctx.Done():
			return
		}
		l := c.routing.Load().leader
		if missed++; c.watchdog.renewed.Swap(false) || l == nil {
			missed = 0
		}
		if missed >= maxMissedPulses {
			c.expireHealth(l)
		}
		if missed == maxMissedPulses { // log in a goroutine: a blocked logger may be the cause of the hang
			c.work.run(func() { l.logger.Error("the leader makes no progress: calls are refused, and a standby may take over") })
		}
	}
}

// expireHealth ends a hung leader's calls, and redirects them to its successor once gossip knows one. It sets the
// expired flag last, so that an owner that resumes in the meantime still undoes all of these changes.
func (c *Coordinator) expireHealth(l *leader) {
	c.setHealth(leadership, false)
	c.setHealth("", false)
	redirect := *errHung
	redirect.Leader = successor(slices.Values(c.config.Members()), l.logName, uint64(l.fence.Term))
	l.resetHealthyPeriod(&redirect)
	c.watchdog.expired.Store(true)
}

// renewHealth proves that the owner makes progress. After a hang, the leader holds its grants and
// refuses calls until it has written a log entry, because it may be deposed.
func (o *owner) renewHealth() {
	o.c.watchdog.renewed.Store(true)
	if !o.c.watchdog.expired.Swap(false) {
		return
	}
	o.c.setHealth("", true)
	if l := o.leader; l != nil {
		l.stall(errHung)
		l.dispatcher.Promise(func() {
			o.logger.Info("the leader makes progress again")
			o.stall(o.stalled)
		})
	}
}
