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
	"github.com/millrace/millrace/internal/contract/protocol"
)

const (
	// round is the time between two reports to the coordinator.
	round = 500 * time.Millisecond
	// startsPerRound limits the workers that are started in one round, to bound the load on a cluster manager.
	startsPerRound = 10
	// The timeouts for one call to the coordinator, and for one call to the launcher.
	clusterTimeout, launcherTimeout = 10 * time.Second, time.Minute
	// A token is valid long enough to survive several failed renewals.
	tokenValid, renewEvery = time.Hour, 10 * time.Minute
	// retryAfter is the pause after a failure to list the allocations or to renew the token.
	retryAfter = 10 * time.Second
	// The defaults of Config.IdleExit. idleExitForMin applies to the workers that satisfy Config.Min. The pool
	// replaces those workers when they exit, so their timeout serves only to stop them if the pool is killed.
	defaultIdleExit, idleExitForMin = 15 * time.Second, 10 * time.Minute
	// endGrace is the extra time that End waits for workers after the drain time has passed.
	endGrace = 10 * time.Second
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
	// Launcher is the launcher's name, for display.
	Launcher string
	// Kind describes the workers.
	Kind *pb.WorkerKind
	// Min and Max bound the number of workers, until an operator scales the pool.
	Min, Max int
	// Capacity is the highest maximum to which an operator may scale the pool.
	Capacity int
	// MemoryCapacity is how many local workers fit in this machine's memory, or nil if that is unknown.
	MemoryCapacity *uint32
	// Hosts lists machines that take one worker each, and fail independently. The pool chooses among them, and
	// pauses each host separately. It is empty if a cluster manager chooses the machines.
	Hosts []string
	// IsLocal means that the workers are processes on this machine. Listing them is free, so the pool does that in
	// every round. The pool reports no usable hosts, so a failed batch doesn't wait for another host.
	IsLocal bool
	// IdleExit is the workers' --idle-exit; 0 for the defaults.
	IdleExit time.Duration
	// Args are the workers' arguments, without --name, --idle-exit and --token.
	Args []string
	// Say is called with a line of text whenever the pool's state changes.
	Say func(line string)
}

func (c Config) idleExit(forMin bool) time.Duration {
	if forMin {
		return cmp.Or(c.IdleExit, idleExitForMin)
	}
	return cmp.Or(c.IdleExit, defaultIdleExit)
}

// Pool is the loop that carries out a pool's decisions. Call Run, and then End or Leave.
type Pool struct {
	config   Config
	cluster  Cluster
	launcher Launcher
	tokens   TokenPlace
	state    *state

	renewedAt time.Time
	trouble   string // why the pool can't act until retryAt
	retryAt   time.Time
	said      string
}

// New makes a pool.
func New(config Config, cluster Cluster, launcher Launcher, tokens TokenPlace) *Pool {
	return &Pool{config: config, cluster: cluster, launcher: launcher, tokens: tokens, state: newState(config)}
}

// Run starts and cancels workers until ctx ends. It keeps running after any error.
func (p *Pool) Run(ctx context.Context) {
	for ctx.Err() == nil {
		if line := p.step(ctx); line != p.said && ctx.Err() == nil {
			p.said = line
			p.config.Say(line)
		}
		select {
		case <-ctx.Done():
		case <-time.After(round):
		}
	}
}

// step runs one iteration of the pool's loop, and returns a line that describes the pool's state.
func (p *Pool) step(ctx context.Context) string {
	s := p.state
	answer, err := p.report(ctx, false)
	if err != nil {
		s.unanswered(time.Now())
		return "the pool waits for the coordinator: " + publishable(err.Error())
	}
	s.answered(time.Now(), int(answer.GetWanted()), answer.GetWorkers())
	s.avoid(answer.GetBadHosts())
	if name := answer.GetWorkerToReplace(); name != "" {
		p.retire(ctx, name)
	}
	p.retire(ctx, answer.GetExcessWorkers()...)
	if r := answer.GetRequested(); r != nil {
		s.scaled(time.Now(), int(r.GetMin()), int(r.GetMax()))
	}
	if !time.Now().Before(p.retryAt) {
		p.trouble = ""
		if err := p.act(ctx); err != nil {
			p.trouble = err.Error()
			p.retryAt = time.Now().Add(retryAfter)
		}
	}
	return strings.TrimSuffix(fmt.Sprintf("workers: %d wanted, %d attached, %d pending: %s", s.wanted, len(s.attached), s.pending(), p.reason()), ": ")
}

// retire drains workers, however long their batches take, and doesn't count their exits as failed starts.
func (p *Pool) retire(ctx context.Context, workers ...string) {
	ctx, cancel := context.WithTimeout(ctx, clusterTimeout)
	defer cancel()
	for _, worker := range workers {
		p.state.excuse(worker)
		_ = p.cluster.Drain(ctx, worker, noDeadline) // if this fails, the next answer names the worker again
	}
}

// act cancels and starts workers. It starts no worker unless it has a valid token and a recent list of
// allocations.
func (p *Pool) act(ctx context.Context) error {
	if err := cmp.Or(p.renewToken(ctx), p.reconcile(ctx)); err != nil {
		return err
	}
	began := time.Now()
	for range startsPerRound {
		order, ok := p.state.nextStart(time.Now())
		// Stop after one round's time, so that a slow launcher doesn't delay the next report.
		if !ok || ctx.Err() != nil || time.Since(began) > round {
			break
		}
		p.start(ctx, order)
	}
	return nil
}

// reconcile lists the allocations if that is due, and cancels the surplus.
func (p *Pool) reconcile(ctx context.Context) error {
	if !p.config.IsLocal && !p.state.listIsDue(time.Now()) {
		return nil
	}
	list, err := p.list(ctx)
	if err != nil {
		return err
	}
	p.state.listed(time.Now(), list)
	for _, a := range p.state.surplus(time.Now()) {
		err = cmp.Or(err, p.cancel(ctx, a))
	}
	return err
}

func (p *Pool) start(ctx context.Context, order start) {
	// Don't let ctx interrupt the call, which could leave an allocation that End doesn't see.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), launcherTimeout)
	defer cancel()
	name := p.config.ID + "-" + strings.ToLower(rand.Text()[:6])
	args := append([]string{"--name=" + namePattern(name), "--idle-exit=" + p.config.idleExit(order.forMin).String()}, p.config.Args...)
	err := p.launcher.Start(ctx, Worker{Name: name, Args: args, Host: order.site.host, Avoid: order.avoid})
	if now := time.Now(); err != nil {
		order.site.failed(now, now, err.Error())
	} else {
		p.state.started(now, order, name)
	}
}

func (p *Pool) list(ctx context.Context) ([]Allocation, error) {
	ctx, cancel := context.WithTimeout(ctx, launcherTimeout)
	defer cancel()
	list, err := p.launcher.List(ctx)
	if err != nil {
		return nil, fmt.Errorf("list the workers: %w", err)
	}
	return list, nil
}

func (p *Pool) cancel(ctx context.Context, a Allocation) error {
	ctx, cancel := context.WithTimeout(ctx, launcherTimeout)
	defer cancel()
	if err := p.launcher.Cancel(ctx, a); err != nil {
		return fmt.Errorf("cancel the pending worker %s: %w", a.ID, err)
	}
	p.state.cancelled(a)
	return nil
}

// renewToken replaces the workers' token if that is due.
func (p *Pool) renewToken(ctx context.Context) error {
	// Round(0) selects the wall clock. The monotonic clock stops while a laptop sleeps, but the token keeps aging.
	now := time.Now().Round(0)
	if now.Sub(p.renewedAt) < renewEvery {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, launcherTimeout)
	defer cancel()
	token, err := p.cluster.Token(ctx, p.config.ID, tokenValid)
	if err == nil {
		err = p.tokens.PutToken(ctx, token)
	}
	if err != nil {
		return fmt.Errorf("renew the workers' token: %w", err)
	}
	p.renewedAt = now
	return nil
}

func (p *Pool) report(ctx context.Context, ends bool) (*pb.ReportPoolResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, clusterTimeout)
	defer cancel()
	c := &p.config
	var usableHosts []string
	if !c.IsLocal {
		usableHosts = p.state.usableHosts(time.Now())
	}
	return p.cluster.Report(ctx, &pb.ReportPoolRequest{Ends: ends, Pool: &pb.Pool{
		Name: c.Name, Launcher: c.Launcher, Kind: c.Kind, Min: uint32(p.state.min), Max: uint32(p.state.max),
		Capacity: uint32(c.Capacity), MemoryCapacity: c.MemoryCapacity,
		Pending: uint32(p.state.pending()), Reason: p.reason(), UsableHosts: usableHosts,
		Failing: p.trouble != "" || len(p.state.failures(time.Now())) > 0,
	}})
}

func (p *Pool) reason() string { return publishable(cmp.Or(p.trouble, p.state.reason(time.Now()))) }

var tokenPattern = regexp.MustCompile(`mr1-[\w-]{40,}`)

// publishable turns another program's message into one short line without tokens.
func publishable(text string) string {
	return protocol.Clip(strings.Join(strings.Fields(tokenPattern.ReplaceAllString(text, "mr1-…")), " "), maxReasonBytes)
}

// Leave frees the pool's name for a successor, and leaves the workers as they are.
func (p *Pool) Leave(ctx context.Context) {
	// Ignore the error: the coordinator also forgets a pool that stops reporting.
	_, _ = p.report(ctx, true)
}

// End cancels the pending workers, drains the other workers, and waits until they have left. The parameter within
// is how long running batches may take to finish.
func (p *Pool) End(ctx context.Context, within time.Duration) error {
	p.config.Say(fmt.Sprintf("stopping: running batches get %s to finish", within))
	p.trouble = "the pool is stopping"
	drained := map[string]bool{}
	for began := time.Now(); ; {
		live, cancelErr := p.cancelPending(ctx)
		attached, err := p.drain(ctx, drained, within)
		if err != nil {
			return errors.Join(cancelErr, fmt.Errorf("the workers were not drained, and leave when they are idle: %w", err))
		}
		// A worker that is just starting gets a moment to attach, so that it can be drained too.
		waited := time.Since(began)
		grace := endGrace
		if len(drained) > 0 {
			grace = protocol.ExitWithin // a drained worker detaches first, and then waits for exit handlers
		}
		isOver := attached == 0 && (live == 0 || waited >= grace)
		if isOver || waited >= within+endGrace {
			if live > 0 && !p.config.IsLocal { // a local launcher kills them when it is closed
				p.config.Say(fmt.Sprintf("workers: %d not ended yet; they leave when they are idle", live))
			}
			p.Leave(ctx)
			return cancelErr
		}
		<-time.After(min(max(waited/4, round), listSeldom))
	}
}

// cancelPending cancels all pending allocations. It returns the number of allocations that were live before the
// call.
func (p *Pool) cancelPending(ctx context.Context) (live int, err error) {
	list, err := p.list(ctx)
	if err != nil {
		return len(p.state.members), err
	}
	p.state.listed(time.Now(), list)
	live = len(p.state.members)
	for _, a := range slices.Backward(list) {
		if a.State == Pending {
			err = cmp.Or(err, p.cancel(ctx, a))
		}
	}
	return live, err
}

// drain drains each attached worker that is not yet in the set drained, and adds it to that set. It returns the
// total number of attached workers.
func (p *Pool) drain(ctx context.Context, drained map[string]bool, within time.Duration) (int, error) {
	answer, err := p.report(ctx, false)
	if err != nil {
		return 0, err
	}
	ctx, cancel := context.WithTimeout(ctx, clusterTimeout)
	defer cancel()
	for _, name := range answer.GetWorkers() {
		if !drained[name] {
			// Don't report an error here, because Drain also fails if the worker has just left.
			drained[name] = p.cluster.Drain(ctx, name, within) == nil
		}
	}
	return len(answer.GetWorkers()), nil
}
