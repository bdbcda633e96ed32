package agent

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"google.golang.org/grpc"

	"github.com/millrace/millrace/store"
	"github.com/millrace/millrace/worker/processor/command"
	"github.com/millrace/millrace/worker/processor/command/box"
	"github.com/millrace/millrace/worker/processor/function"
	"github.com/millrace/millrace/worker/roots"
	"github.com/millrace/millrace/worker/session"
	"github.com/millrace/millrace/worker/stream/network"
)

// DefaultTempBytes bounds temporary files when Config says nothing.
const DefaultTempBytes = 64 << 30

// Conn is a connection to a coordinator.
type Conn interface {
	grpc.ClientConnInterface
	Close() error
}

// Config is what a worker is made with.
type Config struct {
	// Name is the worker's name, unique in the fleet.
	Name string
	// Slots is how many batches run at once, 1 to session.MaxSlots.
	Slots int
	// MemoryBytes is what all slots together may use for batches.
	MemoryBytes int64
	// TempDir is where the worker makes its folder for temporary files.
	TempDir string
	// TempBytes is how much queries may write there that don't fit in memory;
	// DefaultTempBytes when 0.
	TempBytes int64
	// Labels say which jobs it may run.
	Labels map[string]string
	// Zone says where it is, for people.
	Zone string
	// Version is its program's.
	Version string
	// Incarnation is the number of its process, which is higher at every start; the
	// time of New when 0.
	Incarnation uint64
	// Console is where jobs that never end read their standard input and write results
	// that have no other place; nil where there is none.
	Console *Console
	// Roots are the folders whose files it serves. When nil it works for its own user,
	// who may read everything, by relative paths too.
	Roots *roots.Roots
	// Network holds the addresses that streams may connect to; nil allows all.
	Network *network.Rules
	// AllowCommands are the programs that jobs may run.
	AllowCommands command.Allowed
	// Programs says what those may see and use, but for data roots and temporary files;
	// as much as the worker's user when nil.
	Programs *box.Config
	// DrainWithin is how long a drain that names no time waits for running batches;
	// session.DefaultDrain when 0.
	DrainWithin time.Duration
	// Functions are the binary's own; none when nil.
	Functions *function.Registry
	// WarmSQL says that a query is expected: its engine starts at once.
	WarmSQL bool
	// Alone says that there is no other worker and that the coordinator ends with this
	// one, so that all jobs do: what they left aside in their sinks is removed at the
	// end.
	Alone bool
	// Dial makes a new connection to the coordinator at an address, or to the one that
	// leads as far as is known where that is empty. It does not wait for an answer.
	Dial func(address string) (Conn, error)
	// Store is the coordinator's store, where the coordinator is in this process.
	// Otherwise it is looked for when one is attached to.
	Store store.Store
	// OpenStore opens a store by the address that the coordinator has for it; the
	// coordinator passes everything on when nil.
	OpenStore func(ctx context.Context, address string) (store.Store, error)
	// Logger takes a line for each transition; slog's default when nil.
	Logger *slog.Logger
}

// Check returns all that is wrong with the worker's name and its limits.
func (c Config) Check() error {
	var faults []error
	if c.Name == "" || len(c.Name) > 63 {
		faults = append(faults, fmt.Errorf("a worker's name has 1 to 63 bytes, not %d", len(c.Name)))
	}
	if c.MemoryBytes <= 0 {
		faults = append(faults, fmt.Errorf("a worker's memory is %d bytes; give more than 0", c.MemoryBytes))
	}
	if c.TempBytes < 0 {
		faults = append(faults, fmt.Errorf("a worker's temporary files may have %d bytes; give more than 0", c.TempBytes))
	}
	faults = append(faults, session.Config{Slots: c.Slots, Drain: c.DrainWithin}.Check())
	return errors.Join(faults...)
}

func (c Config) withDefaults() Config {
	if c.TempBytes == 0 {
		c.TempBytes = DefaultTempBytes
	}
	if c.Logger == nil {
		c.Logger = slog.Default()
	}
	if c.Functions == nil {
		c.Functions, _ = function.NewRegistry()
	}
	if c.Incarnation == 0 {
		c.Incarnation = uint64(time.Now().UnixNano())
	}
	return c
}
