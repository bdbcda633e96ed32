package ssh

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"slices"
	"sync"
	"time"

	"github.com/millrace/millrace/internal/base/doubling"
	"github.com/millrace/millrace/internal/base/sleep"
)

// Config describes the hosts, and the workers to run on them.
type Config struct {
	Hosts []Host
	// WorkerArgs are the arguments after `millrace worker` on each host. Other users of the host can see them. The
	// worker is named after its host, and Host.Slots overrides --slots.
	WorkerArgs []string
	// DataRoots are the workers' data roots. Each must be the same folder on all hosts.
	DataRoots []string
	// OnStatusChange is called when a host's state or error changes, one call at a time. It may be nil.
	OnStatusChange func(HostStatus)
	// Logger gets the workers' logs.
	Logger *slog.Logger
}

// HostState is what a host is doing.
type HostState int

// The states of a host. A host that is Failed or Lost is tried again after a backoff.
const (
	CopyingBinary HostState = iota + 1 // it receives the binary
	Ready                              // its worker has made a connection
	Failed                             // its worker did not start
	Lost                               // its worker was ready, and is gone
)

// HostStatus is a host's new state.
type HostStatus struct {
	Host  Host
	State HostState
	// Err says why the host is Failed or Lost, in one line.
	Err error
}

// String returns a line for the user.
func (s HostStatus) String() string {
	switch s.State {
	case CopyingBinary:
		return s.Host.Name + ": copying Millrace, once for this version"
	case Ready:
		return s.Host.Name + ": ready"
	case Lost:
		return fmt.Sprintf("%s is lost, and will be tried again: %v", s.Host.Name, s.Err)
	}
	return fmt.Sprintf("%s can't be used: %v", s.Host.Name, s.Err)
}

// The backoff before a host's next attempt doubles with each failure, from initialRetryBackoff to maxRetryBackoff. It
// is reset when a worker has run for backoffResetUptime.
const initialRetryBackoff, maxRetryBackoff, backoffResetUptime = time.Second, 10 * time.Minute, time.Minute

// failureCount counts a host's consecutive failed attempts.
type failureCount int

// recordFailure counts a failed attempt, whose worker was ready for uptime, and returns the backoff before the next.
func (f *failureCount) recordFailure(uptime time.Duration) time.Duration {
	if uptime >= backoffResetUptime {
		*f = 0
	}
	*f++
	return doubling.Delay(initialRetryBackoff, maxRetryBackoff, int(*f)-1)
}

// maxHostFailures is how often a previously working host may fail before a job stops waiting for it. The backoffs
// between these attempts add up to half a minute.
const maxHostFailures = 6

// Workers keeps one worker running on each host. It is a net.Listener for the workers' connections. These
// connections don't use TLS, because ssh has authenticated both ends.
type Workers struct {
	hosts            []Host
	acceptedConns    chan net.Conn
	firstWorkerReady chan struct{} // closed when the first worker is ready
	readyOnce        sync.Once
	ctx              context.Context
	cancel           context.CancelCauseFunc
	supervisorWG     sync.WaitGroup

	mu         sync.Mutex
	hostErrors []error // each host's error; nil while the host works, or may work soon
}

// Start starts the workers in the background. The caller must call Close.
func Start(config Config) (*Workers, error) {
	c, err := newClient(config)
	if err != nil {
		return nil, err
	}
	return superviseHosts(config.Hosts, c.runWorker), nil
}

// runWorkerFunc is the type of client.runWorker.
type runWorkerFunc func(context.Context, Host, workerSpec) (uptime time.Duration, err error)

func superviseHosts(hosts []Host, run runWorkerFunc) *Workers {
	w := &Workers{
		hosts:            hosts,
		acceptedConns:    make(chan net.Conn),
		firstWorkerReady: make(chan struct{}),
		hostErrors:       make([]error, len(hosts)),
	}
	w.ctx, w.cancel = context.WithCancelCause(context.Background())
	for i, host := range hosts {
		w.supervisorWG.Go(func() { w.superviseHost(i, host, run) })
	}
	return w
}

// superviseHost keeps a worker running on a host. Whenever the worker ends, it starts a new one after a backoff.
func (w *Workers) superviseHost(index int, host Host, run runWorkerFunc) {
	var failed failureCount
	hasWorked := false
	spec := workerSpec{extraArgs: []string{"--name=" + host.WorkerName(index)}, serveConn: w.enqueueConn, onReady: func() {
		hasWorked = true
		w.setHostError(index, nil)
		w.readyOnce.Do(func() { close(w.firstWorkerReady) })
	}}

	for w.ctx.Err() == nil {
		uptime, err := run(w.ctx, host, spec)
		if err == nil {
			err = errors.New("its worker was stopped")
		}

		backoff := failed.recordFailure(uptime)
		if !hasWorked || failed >= maxHostFailures {
			w.setHostError(index, err)
		}
		_ = sleep.For(w.ctx, backoff)
	}
}

// setHostError records a host's error, and gives up when all hosts have failed.
func (w *Workers) setHostError(index int, err error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.hostErrors[index] = err
	if !slices.Contains(w.hostErrors, nil) {
		w.cancel(noUsableHostError(w.hosts, w.hostErrors))
	}
}

// noUsableHostError names each host with its error.
func noUsableHostError(hosts []Host, errs []error) error {
	var lines []error
	for i, host := range hosts {
		lines = append(lines, fmt.Errorf("  %s: %w", host.Name, errs[i]))
	}
	return fmt.Errorf("no host can be used:\n%w", errors.Join(lines...))
}

// enqueueConn passes a connection to Accept.
func (w *Workers) enqueueConn(ctx context.Context, conn net.Conn) {
	select {
	case w.acceptedConns <- conn:
	case <-ctx.Done():
		conn.Close()
	}
}

// WaitReady waits until the first worker is ready. Like Accept, it fails if no host can be used, or after Close.
func (w *Workers) WaitReady(ctx context.Context) error {
	select {
	case <-w.firstWorkerReady:
		return nil
	case <-w.ctx.Done():
		return context.Cause(w.ctx)
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// Accept returns a worker's next connection, whose RemoteAddr is the host's name. If no host can be used, at the
// start or later, Accept returns an error that lists each host with its reason. After Close, it returns
// net.ErrClosed.
func (w *Workers) Accept() (net.Conn, error) {
	select {
	case conn := <-w.acceptedConns:
		return conn, nil
	case <-w.ctx.Done():
		return nil, context.Cause(w.ctx)
	}
}

// Addr returns a placeholder, because no port is open.
func (w *Workers) Addr() net.Addr { return tunnelAddr("ssh") }

// Close stops the workers, and waits until they have ended, for a few seconds at most. It may be called again.
func (w *Workers) Close() error {
	w.cancel(net.ErrClosed)
	w.supervisorWG.Wait()
	return nil
}
