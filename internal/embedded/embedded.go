// Package embedded runs a coordinator and a worker in this process, joined by an
// in-memory connection: the same services and the same session as in a cluster.
// How the two are wired, where their files lie and how much memory they get is
// decided here; what they do is not.
package embedded

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"path/filepath"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/test/bufconn"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/coordinator"
	"github.com/millrace/millrace/internal/engine/planner/derive"
	"github.com/millrace/millrace/internal/engine/processors/command"
	"github.com/millrace/millrace/internal/engine/processors/function"
	"github.com/millrace/millrace/internal/gossip"
	"github.com/millrace/millrace/internal/store"
	"github.com/millrace/millrace/worker/agent"
)

// The in-memory connection: what lies in it at once, in bytes, for each
// direction, and what a stream may send before the other side has read it.
const (
	pipeBytes   = 256 << 10
	windowBytes = 4 << 20
)

// Outputs stay in memory up to an eighth of the worker's memory and maxStoreMemory; the rest goes
// to a folder. The limit is low because the heap grows to three times its live data.
const (
	storeShare     = 8
	maxStoreMemory = 16 << 20
)

// Config says what the worker may use.
type Config struct {
	// Slots is how many batches run at once.
	Slots int
	// MemoryBytes is what all of them together may use.
	MemoryBytes int64
	// Folder holds temporary files, and outputs that don't fit in memory. It must
	// exist, and is the caller's.
	Folder string
	// Store keeps the job, so that another process can go on with it: it holds nothing
	// else. When nil, jobs end with this one.
	Store store.Store
	// Resumable has queries split into batches even where one batch is faster, so that a store keeps progress.
	Resumable bool
	// Labels are the worker's: it stands for a whole fleet.
	Labels map[string]string
	// Console is where jobs that never end read and write; nil for none.
	Console *agent.Console
	// Functions are the binary's own.
	Functions *function.Registry
	// WarmSQL says that a query is expected.
	WarmSQL bool
	// Force chooses how queries are divided. It is nil except in tests.
	Force *derive.Force
	// Version is the program's.
	Version string
	// Logger takes what coordinator and worker have to say.
	Logger *slog.Logger
}

// Cluster is a running coordinator with its one worker.
type Cluster struct {
	// Client leads to the coordinator.
	Client *api.Client

	listener *bufconn.Listener
	server   *grpc.Server
	alive    context.Context
	end      context.CancelCauseFunc
	leads    chan struct{} // closed once the coordinator leads
	ended    chan error    // one for each of parts
	parts    int
}

// errClosed ends what Close stops.
var errClosed = errors.New("the embedded cluster is closed")

// Alive ends when Close is called, or when a part has ended by itself, which is
// the cause then: nothing goes on without it.
func (c *Cluster) Alive() context.Context { return c.alive }

// Wait waits until jobs are taken: until an earlier process that had this store is
// known to be dead.
func (c *Cluster) Wait(ctx context.Context) error {
	select {
	case <-c.leads:
		return nil
	case <-c.alive.Done():
		return context.Cause(c.alive)
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// End ends what Alive is about, for a reason. Close is still to be called.
func (c *Cluster) End(why error) { c.end(why) }

// Start starts both. They run until Close.
func Start(config Config) (*Cluster, error) {
	c := &Cluster{listener: bufconn.Listen(pipeBytes), leads: make(chan struct{}), ended: make(chan error, 3)}
	c.alive, c.end = context.WithCancelCause(context.Background())
	bossConfig := coordinator.Config{Logger: config.Logger, LoneWorker: true}
	if config.Store != nil {
		c.last(&bossConfig)
	} else {
		close(c.leads)
		if err := spill(&config); err != nil {
			return nil, err
		}
	}
	bossConfig.Store = config.Store
	boss, err := coordinator.New(bossConfig)
	if err != nil {
		return nil, err
	}
	c.server = grpc.NewServer(boss.ServerOptions()...)
	boss.Register(c.server)
	c.run("coordinator", func() error { return boss.Run(c.alive) })
	c.run("server", func() error { return c.server.Serve(c.listener) })
	if err := c.join(config, !bossConfig.Lasting); err != nil {
		return nil, errors.Join(err, c.Close())
	}
	return c, nil
}

// spill gives a cluster a store that ends with it.
func spill(config *Config) error {
	folder, err := store.OpenScratch(filepath.Join(config.Folder, "store"))
	if err == nil {
		config.Store = store.NewSpill(min(config.MemoryBytes/storeShare, maxStoreMemory), folder)
	}
	return err
}

// last has the coordinator keep its jobs, for as long as no other process goes on
// with them.
func (c *Cluster) last(boss *coordinator.Config) {
	boss.Lasting, boss.Address = true, "run-"+rand.Text()
	boss.Leads = func(term uint64, _ gossip.LogName) {
		if term == 0 {
			c.end(errTaken)
		} else {
			close(c.leads)
		}
	}
}

// errTaken ends a cluster whose store another process works with.
var errTaken = errors.New("another process started the same job and has taken it over")

// join makes the worker and the client, each with a connection of its own, so
// that a result never stands in a lease's way. The worker is alone if no other
// process can go on with its jobs.
func (c *Cluster) join(config Config, alone bool) error {
	forClient, err := c.dial()
	if err != nil {
		return err
	}
	c.Client = api.NewClient(forClient)
	hand, err := agent.New(agent.Config{
		Alone: alone, Resumable: config.Resumable, AllowCommands: command.Allowed{command.Any},
		Name: "embedded", Slots: config.Slots,
		MemoryBytes: config.MemoryBytes, TempDir: config.Folder, Labels: config.Labels,
		WarmSQL: config.WarmSQL, Version: config.Version, Functions: config.Functions, Store: config.Store,
		Console: config.Console, Force: config.Force,
		Dial: func(string) (agent.Conn, error) { return c.dial() }, Logger: config.Logger,
	})
	if err != nil {
		return err
	}
	c.run("worker", func() error { return hand.Run(c.alive) })
	return nil
}

func (c *Cluster) dial() (*grpc.ClientConn, error) {
	return grpc.NewClient("passthrough:///embedded",
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) {
			return c.listener.DialContext(ctx)
		}),
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithDisableServiceConfig(),
		grpc.WithStaticStreamWindowSize(windowBytes), grpc.WithStaticConnWindowSize(windowBytes),
		grpc.WithDefaultCallOptions(
			grpc.MaxCallRecvMsgSize(api.MaxMessageBytes), grpc.MaxCallSendMsgSize(api.MaxMessageBytes)),
	)
}

// run runs a part. One that ends before Close takes the others with it.
func (c *Cluster) run(name string, part func() error) {
	c.parts++
	go func() {
		err := part()
		c.end(fmt.Errorf("the embedded %s has ended: %w", name, err))
		c.ended <- err
	}()
}

// Close stops everything at once, and returns when all of it has ended. The
// error is why a part had ended before.
func (c *Cluster) Close() error {
	c.end(errClosed)
	if c.Client != nil {
		c.Client.Close() // what it says of streams that end is what was asked for
	}
	c.server.Stop()
	var faults []error
	for range c.parts {
		faults = append(faults, besidesStop(<-c.ended))
	}
	return errors.Join(faults...)
}

// besidesStop is what there is in an error but that Close was called.
func besidesStop(err error) error {
	if joined, ok := err.(interface{ Unwrap() []error }); ok {
		var left []error
		for _, e := range joined.Unwrap() {
			left = append(left, besidesStop(e))
		}
		return errors.Join(left...)
	}
	if stopped(err) {
		return nil
	}
	return err
}

// stopped says whether err is only that Close was called.
func stopped(err error) bool {
	return errors.Is(err, errClosed) || errors.Is(err, context.Canceled) || errors.Is(err, grpc.ErrServerStopped)
}
