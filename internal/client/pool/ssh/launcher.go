package ssh

import (
	"context"
	"fmt"
	"net"
	"slices"
	"sync"

	"github.com/millrace/millrace/internal/client/pool"
)

// Launcher is a pool.Launcher and a pool.TokenStore. Its workers get their token on standard input. This process
// forwards their TLS connections to the coordinator, and the workers end when this process ends.
type Launcher struct {
	client          *client
	dialCoordinator func(context.Context) (net.Conn, error)
	ctx             context.Context
	cancel          context.CancelFunc
	workerWG        sync.WaitGroup
	hostLocks       []sync.Mutex // one per host; makes a worker wait until CheckHosts has copied the binary there

	mu          sync.Mutex
	workerToken string
	allocations []*allocation
}

// allocation is one run of ssh. It is pending until its worker has made a connection.
type allocation struct {
	pool.Allocation
	cancel context.CancelFunc
}

// NewLauncher makes a launcher. The function dial connects to the coordinator. The caller must call Close.
func NewLauncher(config Config, dial func(context.Context) (net.Conn, error)) (*Launcher, error) {
	c, err := newClient(config)
	if err != nil {
		return nil, err
	}
	l := &Launcher{client: c, dialCoordinator: dial, hostLocks: make([]sync.Mutex, len(config.Hosts))}
	l.ctx, l.cancel = context.WithCancel(context.Background())
	return l, nil
}

// CheckHosts starts and stops a worker with these arguments on each host, so that mistakes show before the first job.
// It returns as soon as one host works, and checks the other hosts in the background. It fails if no host works.
func (l *Launcher) CheckHosts(ctx context.Context, args []string) error {
	hosts := l.client.Hosts
	searchCtx, stop := context.WithCancel(ctx) // cancelled as soon as one host works
	defer stop()
	errs := make([]error, len(hosts))
	failed := make(chan struct{}, len(hosts))

	for i := range hosts {
		l.workerWG.Go(func() {
			ctx, cancel := context.WithCancel(l.ctx)
			defer cancel()
			errs[i] = l.runOnHost(ctx, i, workerSpec{
				extraArgs: args,
				onReady:   func() { stop(); cancel() },
				serveConn: func(context.Context, net.Conn) {},
			})
			l.client.rootChecker.recordObservations(hosts[i], nil)
			if ctx.Err() == nil {
				failed <- struct{}{}
			}
		})
	}

	for range hosts {
		select {
		case <-failed:
		case <-searchCtx.Done():
			return ctx.Err()
		}
	}
	return noUsableHostError(hosts, errs)
}

// HostsByPreference returns the hosts' names. A host comes last if CheckHosts has found that it sees different files in
// a data root than the other hosts.
func (l *Launcher) HostsByPreference() []string {
	r := l.client.rootChecker
	r.mu.Lock()
	defer r.mu.Unlock()

	var first, last []string
	for _, host := range l.client.Hosts {
		if r.suspectHosts[host.Name] {
			last = append(last, host.Name)
		} else {
			first = append(first, host.Name)
		}
	}
	return append(first, last...)
}

// runOnHost runs a worker on the host with this index.
func (l *Launcher) runOnHost(ctx context.Context, host int, w workerSpec) error {
	l.hostLocks[host].Lock()
	defer l.hostLocks[host].Unlock()
	_, err := l.client.runWorker(ctx, l.client.Hosts[host], w)
	return err
}

// PutToken keeps the token in memory, for the next workers.
func (l *Launcher) PutToken(_ context.Context, token string) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.workerToken = token
	return nil
}

// Start starts a worker on w.Host, which is a Host.Name.
func (l *Launcher) Start(_ context.Context, w pool.Worker) error {
	host := slices.IndexFunc(l.client.Hosts, func(h Host) bool { return h.Name == w.Host })
	if host < 0 {
		return fmt.Errorf("%q is not a host of this pool", w.Host)
	}

	ctx, cancel := context.WithCancel(l.ctx)
	a := &allocation{pool.Allocation{ID: w.Name, WorkerName: w.Name, Reason: "starting on " + w.Host}, cancel}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.allocations = append(l.allocations, a)

	args := append([]string{"--host=" + w.Host}, w.Args...)
	spec := workerSpec{
		extraArgs: args, token: l.workerToken, serveConn: l.forwardToCoordinator,
		onReady: func() { l.setAllocationState(a, pool.Running, nil) },
	}
	l.workerWG.Go(func() {
		defer cancel()
		l.setAllocationState(a, pool.Ended, l.runOnHost(ctx, host, spec))
	})
	return nil
}

func (l *Launcher) setAllocationState(a *allocation, state pool.AllocationState, reason error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	a.State = state
	a.Reason = ""
	if reason != nil {
		a.Reason = reason.Error()
	}
}

// forwardToCoordinator relays a worker's connection to the coordinator.
func (l *Launcher) forwardToCoordinator(ctx context.Context, from net.Conn) {
	to, err := l.dialCoordinator(ctx)
	// Just close the connection: the worker will try again, and the pool reports the outage.
	if err != nil {
		from.Close()
		return
	}

	defer context.AfterFunc(ctx, func() { to.Close() })()
	if local, ok := to.(*net.TCPConn); ok {
		// Limit the receive buffer, which the system would let grow to megabytes. A slow link would take so long
		// to empty such a buffer that the coordinator would consider the connection dead.
		_ = local.SetReadBuffer(4 * maxWriteBytes)
	}
	splice(from, to)
}

// List returns the allocations. It reports each ended allocation only once.
func (l *Launcher) List(context.Context) (list []pool.Allocation, _ error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, a := range l.allocations {
		list = append(list, a.Allocation)
	}
	l.allocations = slices.DeleteFunc(l.allocations, func(a *allocation) bool { return a.State == pool.Ended })
	return list, nil
}

// Cancel stops a worker that is still pending, by closing its input.
func (l *Launcher) Cancel(_ context.Context, target pool.Allocation) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if i := slices.IndexFunc(l.allocations, func(a *allocation) bool { return a.ID == target.ID && a.State == pool.Pending }); i >= 0 {
		l.allocations[i].cancel()
		l.allocations = slices.Delete(l.allocations, i, i+1)
	}
	return nil
}

// Close stops all workers at once, and waits until they have ended, for a few seconds at most.
func (l *Launcher) Close() error {
	l.cancel()
	l.workerWG.Wait()
	return nil
}
