package coordinator

import (
	"context"
	"slices"
	"sync/atomic"
	"time"

	healthpb "google.golang.org/grpc/health/grpc_health_v1"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/rpc"
)

// The owner goroutine must keep renewing the leader's health. If the health expires, the leader behaves as if its
// store had failed: a standby takes over, and calls end with UNAVAILABLE. If the owner goroutine resumes later, it
// serves calls again only after the log has confirmed that this coordinator still leads.

const (
	// pulseEvery is the interval between pulses. A pulse asks the owner goroutine to prove that it is not hung.
	pulseEvery = time.Second
	// maxMissedPulses is how many pulses in a row the owner goroutine may miss before it counts as hung. The
	// watchdog counts pulses instead of measuring time, so that a suspended or starved process doesn't look hung:
	// in such a process, the pulses are delayed too.
	maxMissedPulses = 10
)

// leadership is the service name to use in a health check that asks whether a coordinator leads. Only the leader
// reports this service as serving.
var leadership = pb.JobService_ServiceDesc.ServiceName

// errHung is the error for calls while the owner makes no progress.
var errHung = rpc.Errorf(api.Unavailable, "the coordinator has made no progress for %v; try again later, and restart it if this lasts", maxMissedPulses*pulseEvery)

// watchdog is the state that the owner shares with watchOwner.
type watchdog struct {
	pulse   chan struct{} // holds a token that wakes an idle owner
	renewed atomic.Bool   // the owner has made progress since the last pulse
	expired atomic.Bool   // the watchdog has declared a hang, and the owner has not noticed yet
}

// setHealth reports a service's state to health checks. The empty name stands for the process.
func (c *Coordinator) setHealth(service string, serves bool) {
	status := healthpb.HealthCheckResponse_NOT_SERVING
	if serves {
		status = healthpb.HealthCheckResponse_SERVING
	}
	c.health.SetServingStatus(service, status)
}

// watchOwner marks the leader as unhealthy if the owner goroutine hangs. It ignores hangs on a standby, because
// restoring a large state may take arbitrarily long. It returns when the context ends.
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
		missed++
		if c.watchdog.renewed.Swap(false) || l == nil {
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

// expireHealth ends the calls of a hung leader. Once gossip knows a new leader, it redirects the calls there. It
// sets the expired flag last, so that renewHealth undoes all of these changes even if the owner goroutine resumes
// while expireHealth runs.
func (c *Coordinator) expireHealth(l *leader) {
	c.setHealth(leadership, false)
	c.setHealth("", false)
	redirect := *errHung
	redirect.Leader = newerLeader(slices.Values(c.config.Members()), l.logName, uint64(l.fence.Term))
	l.resetHealthyPeriod(&redirect)
	c.watchdog.expired.Store(true)
}

// renewHealth tells the watchdog that the owner goroutine is making progress. During a hang, another coordinator
// may have taken over. So after a hang, the leader delays its grants and refuses calls until it has written a log
// entry.
func (o *owner) renewHealth() {
	o.c.watchdog.renewed.Store(true)
	if !o.c.watchdog.expired.Swap(false) {
		return
	}
	o.c.setHealth("", true)
	if l := o.leader; l != nil {
		l.stall(errHung)
		l.dispatcher.WhenDurable(func() {
			o.logger.Info("the leader makes progress again")
			o.stall(o.stalled)
		})
	}
}
