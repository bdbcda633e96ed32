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

// A watchdog detects a leader whose event loop has hung. It sends the loop a pulse every second, and the loop calls
// resetWatchdog whenever it makes progress. After too many missed pulses, the leader behaves as if its store had
// failed: a standby takes over, and calls end with UNAVAILABLE. If the event loop resumes later, it serves calls again
// only after the log has confirmed that this coordinator still leads.

const (
	// watchdogPulseInterval is the interval between pulses. A pulse asks the event loop to prove that it is not hung.
	watchdogPulseInterval = time.Second
	// maxMissedPulses is how many pulses in a row the event loop may miss before it counts as hung. The
	// watchdog counts pulses instead of measuring time, so that a suspended or starved process doesn't look hung:
	// in such a process, the pulses are delayed too.
	maxMissedPulses = 10
)

// leaderHealthService is the service name to use in a health check that asks whether a coordinator leads. Only the
// leader reports this service as serving.
var leaderHealthService = pb.JobService_ServiceDesc.ServiceName

// processHealthService is the service name that stands for the whole process in a health check.
const processHealthService = ""

// errEventLoopHung is the error for calls while the event loop makes no progress.
var errEventLoopHung = rpc.Errorf(api.Unavailable, "the coordinator has made no progress for %v; try again later, and restart it if this lasts", maxMissedPulses*watchdogPulseInterval)

// watchdog is the state that the event loop shares with runWatchdog.
type watchdog struct {
	wakeEventLoop     chan struct{} // holds a token that wakes an idle event loop
	hasLoopProgressed atomic.Bool   // the event loop has made progress since the last pulse
	hangDetected      atomic.Bool   // the watchdog has declared a hang, and the event loop has not noticed yet
}

// setHealth reports a service's state to health checks.
func (c *Coordinator) setHealth(service string, isServing bool) {
	status := healthpb.HealthCheckResponse_NOT_SERVING
	if isServing {
		status = healthpb.HealthCheckResponse_SERVING
	}
	c.healthServer.SetServingStatus(service, status)
}

// IsServingAsLeader reports whether this coordinator leads and can serve calls, as the gRPC health check does.
func (c *Coordinator) IsServingAsLeader() bool {
	response, err := c.healthServer.Check(context.Background(), &healthpb.HealthCheckRequest{Service: leaderHealthService})
	return err == nil && response.GetStatus() == healthpb.HealthCheckResponse_SERVING
}

// IsHung reports whether the watchdog has found the event loop hung. A failing store or a long replay of the log
// doesn't count as a hang.
func (c *Coordinator) IsHung() bool { return c.watchdog.hangDetected.Load() }

// runWatchdog marks the leader as unhealthy if the event loop hangs. It ignores hangs on a standby, because
// restoring a large state may take arbitrarily long. It returns when the context ends.
func (c *Coordinator) runWatchdog(ctx context.Context) {
	pulses := time.NewTicker(watchdogPulseInterval)
	defer pulses.Stop()

	missed := 0
	for {
		select {
		case <-pulses.C:
		case <-ctx.Done():
			return
		}

		l := c.callRouting.Load().leader
		missed++
		madeProgress := c.watchdog.hasLoopProgressed.Swap(false)
		if madeProgress || l == nil {
			missed = 0
		}

		if missed >= maxMissedPulses {
			c.markLeaderHung(l)
		}
		if missed == maxMissedPulses { // log in a goroutine: a blocked logger may be the cause of the hang
			c.goroutines.tryGo(func() { l.logger.Error("the leader makes no progress: calls are refused, and a standby may take over") })
		}
		trySignal(c.watchdog.wakeEventLoop)
	}
}

// markLeaderHung ends the calls of a hung leader. Once gossip knows a new leader, it redirects the calls there. It
// sets hangDetected last, so that resetWatchdog undoes all of these changes even if the event loop resumes
// while markLeaderHung runs.
func (c *Coordinator) markLeaderHung(l *leader) {
	c.setHealth(leaderHealthService, false)
	c.setHealth(processHealthService, false)
	redirect := *errEventLoopHung
	redirect.Leader = findNewerLeader(slices.Values(c.config.GossipMembers()), l.logName, uint64(l.leaderTermFence.Term))
	l.resetHealthyPeriod(&redirect)
	c.watchdog.hangDetected.Store(true)
}

// resetWatchdog tells the watchdog that the event loop is making progress. During a hang, another coordinator
// may have taken over. So after a hang, the leader delays its grants and refuses calls until it has written a log
// entry.
func (loop *eventLoop) resetWatchdog() {
	loop.c.watchdog.hasLoopProgressed.Store(true)
	if wasHung := loop.c.watchdog.hangDetected.Swap(false); !wasHung {
		return
	}

	loop.c.setHealth(processHealthService, true)
	if l := loop.leader; l != nil {
		l.setStoreOutageError(errEventLoopHung)
		l.dispatcher.WhenDurable(func() {
			loop.logger.Info("the leader makes progress again")
			loop.setStoreOutageError(loop.storeOutageErr)
		})
	}
}
