package agent

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/cluster/shuffle"
	"github.com/millrace/millrace/internal/cluster/supervisor"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/access/netpolicy"
	"github.com/millrace/millrace/internal/engine/planner/sqlsplit"
	"github.com/millrace/millrace/internal/engine/processors/command"
	"github.com/millrace/millrace/internal/engine/processors/command/sandbox"
	"github.com/millrace/millrace/internal/engine/processors/function"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/remote"
	"github.com/millrace/millrace/worker/session"
)

// DefaultTempBytes is the default of Config.TempBytes.
const DefaultTempBytes = 64 << 30

// Conn is a connection to a coordinator.
type Conn = remote.Conn

// Config configures a worker.
type Config struct {
	// Name is the worker's name, unique in the cluster.
	Name string
	// Slots is how many batches run at once, 1 to session.MaxSlots.
	Slots int
	// GPUs names the GPUs for programs, as CUDA_VISIBLE_DEVICES does.
	GPUs []string
	// Cores is the number of threads. The memory is divided into one share per core. Default: Slots.
	Cores int
	// MemoryBytes limits the memory of all running batches together.
	MemoryBytes int64
	// TempDir is the parent of the worker's temporary folder.
	TempDir string
	// TempBytes limits the size of queries' temporary files, and of local copies of input files. Default:
	// DefaultTempBytes.
	TempBytes int64

	// Labels are matched against the labels that jobs require.
	Labels map[string]string
	// Host is the name of the worker's machine.
	Host string
	// Zone is the worker's location, for display.
	Zone string
	// Version is the version of the binary.
	Version string
	// Incarnation identifies the worker's process. It must be higher at every start. Default: the time at which
	// New is called.
	Incarnation uint64

	// Supervisor restarts the worker's process after a crash; nil if there is none.
	Supervisor *supervisor.Child
	// Console is the standard input and output for streams; may be nil.
	Console *Console
	// OnProgramOutput receives the standard error of programs as they write it; may be nil.
	OnProgramOutput func(*pb.LogEntry)
	// OnUncleanExit receives a warning if an idle process had to be killed, or exited with an error. If it is nil, the
	// warning is logged.
	OnUncleanExit func(error)
	// Interrupted is closed to end the wait for the exit handlers of idle processes. By default, the wait ends with
	// the context of Run.
	Interrupted <-chan struct{}
	// AfterAttempt is called before an attempt's outcome is reported; may be nil.
	AfterAttempt func(*workpb.Outcome)

	// DataRoots are the folders that jobs may use. Nil allows all paths, for the user's own jobs.
	DataRoots *dataroots.Roots
	// NetworkRules holds the addresses that jobs may connect to; nil allows all.
	NetworkRules *netpolicy.Rules
	// AllowCommands are the programs that jobs may run.
	AllowCommands command.Allowlist
	// Owner is a user whose jobs may run any program; empty for none.
	Owner string
	// OnlyForUsers lists the users whose jobs the worker runs; empty for all.
	OnlyForUsers []string
	// Sandbox configures the sandbox for the jobs' programs. If it is nil, the programs run with all rights of
	// the worker's user.
	Sandbox *sandbox.Config
	// Environment selects the default variables of programs and Python functions.
	Environment EnvironmentMode
	// PythonEnvs maps the name of each Python environment that jobs may use to its folder or its interpreter.
	PythonEnvs map[string]string

	// DrainGracePeriod is the default grace period of a drain; 0 means session.DefaultDrainGracePeriod.
	DrainGracePeriod time.Duration
	// IdleTimeout is how long the worker may be without a batch or a call before it exits; 0 means forever.
	IdleTimeout time.Duration
	// ExitDeadline is the time by which the worker must exit; the zero time means never.
	ExitDeadline time.Time

	// Functions are the Go functions in the binary; may be nil.
	Functions *function.Registry
	// PythonFunctions maps the name of each Python function that the worker owns to MODULE:NAME?OPTIONS.
	PythonFunctions map[string]string
	// NoSQL means that the worker never opens DuckDB, and offers no SQL, like a build without cgo.
	NoSQL bool
	// PrewarmSQL starts the SQL engine at once, because a query is expected.
	PrewarmSQL bool
	// PlannerOverrides overrides how the planner divides queries into stages. It is nil except in tests.
	PlannerOverrides *sqlsplit.StrategyEnumerator

	// IsResumable means that finished batches must survive a failure of this process. See planner.Deps.
	IsResumable bool
	// OwnStoreFolders hold this process's store. An incremental job leaves them out of its input.
	OwnStoreFolders []string
	// IsSingleUser means that the worker serves one `millrace run`, either inside that process or on one of its
	// hosts. Such a worker trusts all plans. Its jobs end when it exits, unless KeepsUncommittedFiles returns true.
	IsSingleUser bool
	// SSHHostCount is the number of hosts of `run --ssh`. The hosts run the batches of the jobs that this worker plans.
	SSHHostCount int
	// KeepsUncommittedFiles reports whether a single-user worker should keep its uncommitted output files at exit, for
	// a later process to use. If KeepsUncommittedFiles is nil, the worker removes the files.
	KeepsUncommittedFiles func() bool
	// AcceptsEditedFiles accepts input files that have changed since the job was planned, where possible.
	AcceptsEditedFiles bool

	// Dial connects to the coordinator at an address, or to the last known leader if the address is empty. It
	// doesn't wait for an answer.
	Dial func(address string) (Conn, error)
	// DialLeader makes the data connection. Unlike Dial, it must not fall back to other coordinators. Default: Dial.
	DialLeader func(address string) (Conn, error)
	// Store is the store of a coordinator in this process. If it is nil, the worker looks for the store each time
	// that it attaches to a coordinator.
	Store store.Store
	// OpenStore opens a store by its address. If it is nil, store access goes through the coordinator.
	OpenStore func(ctx context.Context, address string) (store.Store, error)
	// AttachPolicy keeps the worker from attaching to another cluster. If it is nil, any coordinator is accepted.
	AttachPolicy AttachPolicy
	// ShuffleNetwork says how the worker exchanges outputs with other workers.
	ShuffleNetwork shuffle.NetworkConfig
	// Logger gets a line for each state change. Default: slog.Default.
	Logger *slog.Logger
}

const maxNameBytes = 63

// Validate returns all errors in the worker's name and limits.
func (c Config) Validate() error {
	var errs []error
	if c.Name == "" || len(c.Name) > maxNameBytes {
		errs = append(errs, fmt.Errorf("a worker's name has 1 to %d bytes, not %d", maxNameBytes, len(c.Name)))
	}
	if c.MemoryBytes <= 0 {
		errs = append(errs, fmt.Errorf("a worker's memory limit is %d bytes; it must be more than 0", c.MemoryBytes))
	}
	if c.TempBytes < 0 {
		errs = append(errs, fmt.Errorf("the limit on a worker's temporary files is %d bytes; it must be more than 0", c.TempBytes))
	}
	errs = append(errs, session.Config{Slots: c.Slots, DrainGracePeriod: c.DrainGracePeriod}.Validate())
	return errors.Join(errs...)
}

// sessionConfig returns the configuration for the session machine. The parameter start is the machine's time 0.
func (c Config) sessionConfig(start time.Time) session.Config {
	s := session.Config{
		Slots: c.Slots, SessionNumberBase: session.Number(c.Incarnation),
		DrainGracePeriod: c.DrainGracePeriod, IdleTimeout: c.IdleTimeout,
	}
	if !c.ExitDeadline.IsZero() {
		s.ExitDeadline = session.Time(max(c.ExitDeadline.Sub(start), 1)) // 0 would mean no deadline
	}
	return s
}

func (c Config) withDefaults() Config {
	if c.Cores == 0 {
		c.Cores = c.Slots
	}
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
