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
)

// Config describes the hosts, and the workers to run on them.
type Config struct {
	Hosts []Host
	// Args are the arguments after `millrace worker` on each host. Other users of the host can see them. The
	// worker is named after its host, and Host.Slots overrides --slots.
	Args []string
	// DataRoots are the workers' data roots. Each must be the same folder on all hosts.
	DataRoots []string
	// Report is called when a host's state or error changes, one call at a time. It may be nil.
	Report func(Status)
	// Logger gets the workers' logs.
	Logger *slog.Logger
}

// State is what a host is doing.
type State int

// The states of a host. A host that is Failed or Lost is tried again after a pause.
const (
	Copying State = iota + 1 // it receives the binary
	Ready                    // its worker has made a connection
	Failed                   // its worker did not start
	Lost                     // its worker was ready, and is gone
)

// Status is a host's new state.
type Status struct {
	Host  Host
	State State
	// Err says why the host is Failed or Lost, in one line.
	Err error
}

// String returns a line for the user.
func (s Status) String() string {
	switch s.State {
	case Copying:
		return s.Host.Name + ": copying Millrace, once for this version"
	case Ready:
		return s.Host.Name + ": ready"
	case Lost:
		return fmt.Sprintf("%s is lost, and will be tried again: %v", s.Host.Name, s.Err)
	}
	return fmt.Sprintf("%s can't be used: %v", s.Host.Name, s.Err)
}

// The pause before a host's next try doubles with each failure, from firstPause to longestPause. The pause is
// reset when a worker has run for stableAfter.
const firstPause, longestPause, stableAfter = time.Second, 10 * time.Minute, time.Minute

// failures counts a host's failed tries in a row.
type failures int

// add counts a failed try, and returns the pause before the next try. The parameter lived is how long the try's
// worker was ready.
func (f *failures) add(lived time.Duration) time.Duration {
	if lived >= stableAfter {
		*f = 0
	}
	*f++
	return min(firstPause<<min(*f-1, 16), longestPause)
}

// maxFailures is how often a previously working host may fail before a job stops waiting for it. The pauses
// between these tries add up to half a minute.
const maxFailures = 6

// Workers keeps one worker running on each host. It is a net.Listener for the workers' connections. These
// connections don't use TLS, because ssh has authenticated both ends.
type Workers struct {
	hosts   []Host
	conns   chan net.Conn
	ready   chan struct{} // closed when the first worker is ready
	isReady sync.Once
	alive   context.Context
	cancel  context.CancelCauseFunc
	keepers sync.WaitGroup

	mu       sync.Mutex
	unusable []error // each host's error; nil while the host works, or may work soon
}

// Start starts the workers in the background. The caller must call Close.
func Start(config Config) (*Workers, error) {
	c, err := newClient(config)
	if err != nil {
		return nil, err
	}
	return keep(config.Hosts, c.run), nil
}

// runFunc is the type of client.run.
type runFunc func(context.Context, Host, worker) (lived time.Duration, err error)

func keep(hosts []Host, run runFunc) *Workers {
	w := &Workers{hosts: hosts, conns: make(chan net.Conn), ready: make(chan struct{}), unusable: make([]error, len(hosts))}
	w.alive, w.cancel = context.WithCancelCause(context.Background())
	for i, host := range hosts {
		w.keepers.Go(func() { w.keepHost(i, host, run) })
	}
	return w
}

// keepHost keeps a worker running on a host. Whenever the worker ends, it starts a new one after a pause.
func (w *Workers) keepHost(index int, host Host, run runFunc) {
	var failed failures
	hasWorked := false
	spec := worker{args: []string{"--name=" + host.ShortName(index)}, serve: w.offer, ready: func() {
		hasWorked = true
		w.setUnusable(index, nil)
		w.isReady.Do(func() { close(w.ready) })
	}}
	for w.alive.Err() == nil {
		lived, err := run(w.alive, host, spec)
		if err == nil {
			err = errors.New("its worker was stopped")
		}
		pause := failed.add(lived)
		if !hasWorked || failed >= maxFailures {
			w.setUnusable(index, err)
		}
		select {
		case <-time.After(pause):
		case <-w.alive.Done():
		}
	}
}

// setUnusable records a host's error, and gives up when all hosts have failed.
func (w *Workers) setUnusable(index int, err error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.unusable[index] = err
	if !slices.Contains(w.unusable, nil) {
		w.cancel(noHostError(w.hosts, w.unusable))
	}
}

// noHostError names each host with its error.
func noHostError(hosts []Host, errs []error) error {
	var lines []error
	for i, host := range hosts {
		lines = append(lines, fmt.Errorf("  %s: %w", host.Name, errs[i]))
	}
	return fmt.Errorf("no host can be used:\n%w", errors.Join(lines...))
}

// offer passes a connection to Accept.
func (w *Workers) offer(ctx context.Context, conn net.Conn) {
	select {
	case w.conns <- conn:
	case <-ctx.Done():
		conn.Close()
	}
}

// Wait waits until the first worker is ready. Like Accept, it fails if no host can be used, or after Close.
func (w *Workers) Wait(ctx context.Context) error {
	select {
	case <-w.ready:
		return nil
	case <-w.alive.Done():
		return context.Cause(w.alive)
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// Accept returns a worker's next connection, whose RemoteAddr is the host's name. If no host can be used, at the
// start or later, Accept returns an error that lists each host with its reason. After Close, it returns
// net.ErrClosed.
func (w *Workers) Accept() (net.Conn, error) {
	select {
	case conn := <-w.conns:
		return conn, nil
	case <-w.alive.Done():
		return nil, context.Cause(w.alive)
	}
}

// Addr returns a placeholder, because no port is open.
func (w *Workers) Addr() net.Addr { return address("ssh") }

// Close stops the workers, and waits until they have ended, for a few seconds at most. It may be called again.
func (w *Workers) Close() error {
	w.cancel(net.ErrClosed)
	w.keepers.Wait()
	return nil
}
