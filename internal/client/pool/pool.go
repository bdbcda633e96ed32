package pool

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sleep"
	"github.com/millrace/millrace/internal/contract/protocol"
)

// A pool runs in rounds, one per reportInterval. In each round, it:
//
//  1. reports its state to the coordinator, whose response says how many workers are wanted and which are attached;
//  2. drains the workers that the coordinator wants replaced or removed;
//  3. renews the workers' token and lists the launcher's allocations, if either is due;
//  4. cancels surplus pending allocations, and starts the missing workers;
//  5. drains the next outdated worker, if the rolling update may proceed.
//
// This file performs the I/O, while scalingState (scaling.go and rolling_update.go) makes the decisions.

const (
	// reportInterval is the time between two reports to the coordinator.
	reportInterval = 500 * time.Millisecond
	// maxStartsPerRound limits the workers that are started in one round, to bound the load on a cluster manager.
	maxStartsPerRound = 10
	// The timeouts for one call to the coordinator, and for one call to the launcher.
	coordinatorTimeout, launcherTimeout = 10 * time.Second, time.Minute
	// A token is valid long enough to survive several failed renewals.
	tokenLifetime, tokenRenewInterval = time.Hour, 10 * time.Minute
	// errorRetryDelay is the pause after a failure to list the allocations or to renew the token.
	errorRetryDelay = 10 * time.Second
	// The defaults of Config.IdleExit. minWorkerIdleExit applies to the workers that satisfy Config.MinWorkers. The
	// pool replaces those workers when they exit, so their timeout serves only to stop them if the pool is killed.
	defaultIdleExit, minWorkerIdleExit = 15 * time.Second, 10 * time.Minute
	// shutdownGracePeriod is the extra time that Shutdown waits for workers after the drain time has passed.
	shutdownGracePeriod = 10 * time.Second
	// maxReasonBytes is the limit of pb.Pool.Reason.
	maxReasonBytes = 1000
)

// Config describes a pool.
type Config struct {
	// Name is the pool's name in its cluster.
	Name string
	// ID is the pool's name at the cluster manager. It tells the pool apart from the user's pools for other
	// clusters.
	ID string
	// LauncherName is the launcher's name, for display.
	LauncherName string
	// WorkerKind describes the workers.
	WorkerKind *pb.WorkerKind
	// MinWorkers and MaxWorkers bound the number of workers, until an operator scales the pool.
	MinWorkers, MaxWorkers int
	// MaxScalableWorkers is the highest maximum to which an operator may scale the pool.
	MaxScalableWorkers int
	// WorkersFittingInMemory is how many local workers fit in this machine's memory, or nil if that is unknown.
	WorkersFittingInMemory *uint32
	// Hosts lists machines that take one worker each, and fail independently. The pool chooses among them, and
	// backs off from each host separately. It is empty if a cluster manager chooses the machines.
	Hosts []string
	// IsLocal means that the workers are processes on this machine. Listing them is free, so the pool does that in
	// every round. The pool reports no usable hosts, so a failed batch doesn't wait for another host.
	IsLocal bool
	// IdleExit is the workers' --idle-exit; 0 for the defaults.
	IdleExit time.Duration
	// WorkerArgs are the workers' arguments, without --name, --idle-exit and --token.
	WorkerArgs []string
	// PrintStatus is called with a line of text whenever the pool's state changes.
	PrintStatus func(line string)
}

func (c Config) idleExitTimeout(forMin bool) time.Duration {
	if forMin {
		return cmp.Or(c.IdleExit, minWorkerIdleExit)
	}
	return cmp.Or(c.IdleExit, defaultIdleExit)
}

// Pool is the loop that carries out a pool's decisions. Call Run, and then Shutdown or Deregister.
type Pool struct {
	config     Config
	cluster    Cluster
	launcher   Launcher
	tokenStore TokenStore
	state      *scalingState

	tokenRenewedAt time.Time
	blockedReason  string // why the pool can't act until retryAt
	retryAt        time.Time
	lastStatusLine string
}

// New makes a pool.
func New(config Config, cluster Cluster, launcher Launcher, tokens TokenStore) *Pool {
	return &Pool{config: config, cluster: cluster, launcher: launcher, tokenStore: tokens, state: newScalingState(config)}
}

// Run starts and cancels workers until ctx ends. It keeps running after any error.
func (p *Pool) Run(ctx context.Context) {
	for ctx.Err() == nil {
		if line := p.runRound(ctx); line != p.lastStatusLine && ctx.Err() == nil {
			p.lastStatusLine = line
			p.config.PrintStatus(line)
		}
		_ = sleep.For(ctx, reportInterval)
	}
}

// runRound runs one iteration of the pool's loop, and returns a line that describes the pool's state.
func (p *Pool) runRound(ctx context.Context) string {
	s := p.state
	response, err := p.sendReport(ctx, false)
	if err != nil {
		s.recordOutage(time.Now())
		return "the pool waits for the coordinator: " + sanitizeMessage(err.Error())
	}

	s.recordResponse(time.Now(), int(response.GetWanted()), response.GetWorkers())
	s.setBadHosts(response.GetBadHosts())
	if name := response.GetWorkerToReplace(); name != "" {
		p.retireWorkers(ctx, name)
	}
	p.retireWorkers(ctx, response.GetExcessWorkers()...)
	if r := response.GetRequested(); r != nil {
		s.setWorkerRange(time.Now(), int(r.GetMin()), int(r.GetMax()))
	}

	if !time.Now().Before(p.retryAt) {
		p.blockedReason = ""
		if err := p.adjustWorkers(ctx); err != nil {
			p.blockedReason = err.Error()
			p.retryAt = time.Now().Add(errorRetryDelay)
		}
	}

	counts := fmt.Sprintf("workers: %d wanted, %d attached, %d pending", s.wantedWorkers, len(s.attachedBySuffix), s.pendingCount())
	return strings.TrimSuffix(counts+": "+p.waitReason(), ": ")
}

// retireWorkers drains workers, however long their batches take, and doesn't count their exits as failed starts.
func (p *Pool) retireWorkers(ctx context.Context, workers ...string) {
	ctx, cancel := context.WithTimeout(ctx, coordinatorTimeout)
	defer cancel()
	for _, worker := range workers {
		p.state.endProbation(worker)
		_ = p.cluster.Drain(ctx, worker, noDrainDeadline) // if this fails, a later round names the worker again
	}
}

// adjustWorkers cancels, starts and replaces workers. It starts or replaces no worker unless it has a valid token and a
// recent list of allocations.
func (p *Pool) adjustWorkers(ctx context.Context) error {
	// Surplus allocations are cancelled even if the token can't be renewed.
	renewErr := p.renewToken(ctx)
	reconcileErr := p.reconcileAllocations(ctx)
	if err := cmp.Or(renewErr, reconcileErr); err != nil {
		return err
	}

	began := time.Now()
	for range maxStartsPerRound {
		order, ok := p.state.nextStart(time.Now())
		// Stop after one round's time, so that a slow launcher doesn't delay the next report.
		if !ok || ctx.Err() != nil || time.Since(began) > reportInterval {
			break
		}
		p.startWorker(ctx, order)
	}

	if worker := p.state.advanceRollingUpdate(time.Now()); worker != "" {
		p.retireWorkers(ctx, worker)
	}
	return nil
}

// reconcileAllocations lists the allocations if that is due, and cancels the surplus.
func (p *Pool) reconcileAllocations(ctx context.Context) error {
	if !p.config.IsLocal && !p.state.isListingDue(time.Now()) {
		return nil
	}

	list, err := p.listAllocations(ctx)
	if err != nil {
		return err
	}
	p.state.recordAllocations(time.Now(), list)
	for _, a := range p.state.surplusAllocations(time.Now()) {
		err = cmp.Or(err, p.cancelAllocation(ctx, a))
	}
	return err
}

func (p *Pool) startWorker(ctx context.Context, order startOrder) {
	// Don't let ctx interrupt the call, which could leave an allocation that Shutdown doesn't see.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), launcherTimeout)
	defer cancel()

	name := p.config.ID + "-" + strings.ToLower(rand.Text()[:6])
	idleExit := p.config.idleExitTimeout(order.countsTowardMin)
	args := append([]string{"--name=" + workerNamePattern(name), "--idle-exit=" + idleExit.String()}, p.config.WorkerArgs...)

	err := p.launcher.Start(ctx, Worker{Name: name, Args: args, Host: order.site.host, HostsToAvoid: order.hostsToAvoid})
	if now := time.Now(); err != nil {
		order.site.recordFailedStart(now, now, err.Error())
	} else {
		p.state.recordStart(now, order, name)
	}
}

func (p *Pool) listAllocations(ctx context.Context) ([]Allocation, error) {
	ctx, cancel := context.WithTimeout(ctx, launcherTimeout)
	defer cancel()
	list, err := p.launcher.List(ctx)
	if err != nil {
		return nil, fmt.Errorf("list the workers: %w", err)
	}
	return list, nil
}

func (p *Pool) cancelAllocation(ctx context.Context, a Allocation) error {
	ctx, cancel := context.WithTimeout(ctx, launcherTimeout)
	defer cancel()
	if err := p.launcher.Cancel(ctx, a); err != nil {
		return fmt.Errorf("cancel the pending worker %s: %w", a.ID, err)
	}
	p.state.removeAllocation(a)
	return nil
}

// renewToken replaces the workers' token if that is due.
func (p *Pool) renewToken(ctx context.Context) error {
	// Round(0) selects the wall clock. The monotonic clock stops while a laptop sleeps, but the token keeps aging.
	now := time.Now().Round(0)
	if now.Sub(p.tokenRenewedAt) < tokenRenewInterval {
		return nil
	}

	ctx, cancel := context.WithTimeout(ctx, launcherTimeout)
	defer cancel()
	token, err := p.cluster.CreateToken(ctx, p.config.ID, tokenLifetime)
	if err != nil {
		return fmt.Errorf("renew the workers' token: %w", err)
	}
	if err := p.tokenStore.PutToken(ctx, token); err != nil {
		return fmt.Errorf("renew the workers' token: %w", err)
	}
	p.tokenRenewedAt = now
	return nil
}

// sendReport reports the pool's state to the coordinator. If isFinal is true, the coordinator forgets the pool.
func (p *Pool) sendReport(ctx context.Context, isFinal bool) (*pb.ReportPoolResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, coordinatorTimeout)
	defer cancel()
	c := &p.config
	var usableHosts []string
	if !c.IsLocal {
		usableHosts = p.state.usableHosts(time.Now())
	}

	return p.cluster.Report(ctx, &pb.ReportPoolRequest{Ends: isFinal, Pool: &pb.Pool{
		Name: c.Name, Launcher: c.LauncherName, Kind: c.WorkerKind, Min: uint32(p.state.minWorkers), Max: uint32(p.state.maxWorkers),
		Capacity: uint32(c.MaxScalableWorkers), MemoryCapacity: c.WorkersFittingInMemory,
		Pending: uint32(p.state.pendingCount()), Reason: p.waitReason(), UsableHosts: usableHosts,
		Failing: p.blockedReason != "" || len(p.state.startFailureMessages(time.Now())) > 0,
	}})
}

func (p *Pool) waitReason() string {
	return sanitizeMessage(cmp.Or(p.blockedReason, p.state.waitReason(time.Now())))
}

var tokenPattern = regexp.MustCompile(`mr1-[\w-]{40,}`)

// sanitizeMessage turns another program's message into one short line without tokens.
func sanitizeMessage(text string) string {
	return protocol.Truncate(strings.Join(strings.Fields(tokenPattern.ReplaceAllString(text, "mr1-…")), " "), maxReasonBytes)
}

// Deregister frees the pool's name for a successor, and leaves the workers as they are.
func (p *Pool) Deregister(ctx context.Context) {
	// Ignore the error: the coordinator also forgets a pool that stops reporting.
	_, _ = p.sendReport(ctx, true)
}

// Shutdown cancels the pending workers, drains the other workers, and waits until they have left. Running batches may
// take drainTimeout to finish.
func (p *Pool) Shutdown(ctx context.Context, drainTimeout time.Duration) error {
	p.config.PrintStatus(fmt.Sprintf("stopping: running batches get %s to finish", drainTimeout))
	p.blockedReason = "the pool is stopping"
	drained := map[string]bool{}

	for began := time.Now(); ; {
		live, cancelErr := p.cancelPending(ctx)
		attached, err := p.drainAttachedWorkers(ctx, drained, drainTimeout)
		if err != nil {
			return errors.Join(cancelErr, fmt.Errorf("the workers were not drained, and leave when they are idle: %w", err))
		}

		// A worker that is just starting gets a moment to attach, so that it can be drained too.
		waited := time.Since(began)
		grace := shutdownGracePeriod
		if len(drained) > 0 {
			grace = protocol.ProcessShutdownTimeout // a drained worker detaches first, and then waits for exit handlers
		}
		isOver := attached == 0 && (live == 0 || waited >= grace)
		if isOver || waited >= drainTimeout+shutdownGracePeriod {
			if live > 0 && !p.config.IsLocal { // a local launcher kills them when it is closed
				p.config.PrintStatus(fmt.Sprintf("workers: %d not ended yet; they leave when they are idle", live))
			}
			p.Deregister(ctx)
			return cancelErr
		}
		// Poll less often as the wait grows, to limit the load on the cluster manager.
		<-time.After(min(max(waited/4, reportInterval), maxListInterval))
	}
}

// cancelPending cancels all pending allocations. It returns the number of allocations that were live before the
// call.
func (p *Pool) cancelPending(ctx context.Context) (live int, err error) {
	list, err := p.listAllocations(ctx)
	if err != nil {
		return len(p.state.allocations), err
	}
	p.state.recordAllocations(time.Now(), list)
	live = len(p.state.allocations)

	for _, a := range slices.Backward(list) {
		if a.State == Pending {
			err = cmp.Or(err, p.cancelAllocation(ctx, a))
		}
	}
	return live, err
}

// drainAttachedWorkers drains each attached worker that is not yet in the set drained, and adds it to that set. It
// returns the total number of attached workers.
func (p *Pool) drainAttachedWorkers(ctx context.Context, drained map[string]bool, within time.Duration) (int, error) {
	response, err := p.sendReport(ctx, false)
	if err != nil {
		return 0, err
	}

	ctx, cancel := context.WithTimeout(ctx, coordinatorTimeout)
	defer cancel()
	for _, name := range response.GetWorkers() {
		if !drained[name] {
			// Don't report an error here, because Drain also fails if the worker has just left.
			drained[name] = p.cluster.Drain(ctx, name, within) == nil
		}
	}
	return len(response.GetWorkers()), nil
}
