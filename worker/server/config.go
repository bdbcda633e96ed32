package server

import (
	"cmp"
	"context"
	"crypto/rand"
	"log/slog"
	"net"
	"os"
	"runtime"
	"strings"
	"time"

	"github.com/millrace/millrace/internal/base/buildid"
	"github.com/millrace/millrace/internal/cluster/gossip"
	"github.com/millrace/millrace/internal/cluster/identity"
	"github.com/millrace/millrace/internal/cluster/supervisor"
	"github.com/millrace/millrace/internal/cluster/telemetry"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/processors/command/sandbox"
	"github.com/millrace/millrace/internal/engine/processors/function"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/worker/session"
)

// Config configures a worker process. A supervisor passes it to its child as JSON. ReserveResources fills in the
// defaults and validates the result.
type Config struct {
	// Name is the worker's name: 1 to 63 bytes, unique in the cluster. Default: the host name and a
	// random suffix.
	Name string

	// Join lists gossip addresses of fleet members, as HOST:PORT. Default: the addresses in Token.
	Join []string
	// Gossip is the HOST:PORT to bind for gossip. A coordinator also probes it when the worker's
	// session breaks.
	//
	// The default port is 7403, or else a free port. The default host is the local address that
	// reaches Join. If Advertise is set, the default host is the advertised address, or all interfaces
	// if that address doesn't belong to this machine.
	Gossip string
	// Advertise is the address that other members use, as HOST or HOST:PORT. Default: the local
	// address that reaches Join.
	Advertise string
	// ExchangePort is the port at which other workers fetch outputs, or shuffle.NoPort. Default: any free port. The
	// worker listens on the same IP address as for gossip, or on TunnelHost if it uses a tunnel.
	ExchangePort string
	// GossipKeyFile holds the cluster's gossip keys. Without it, gossip is unencrypted.
	GossipKeyFile string
	// GossipProfile is lan, wan or local. If it is empty, the profile depends on the gossip address, and a worker
	// that is not on loopback probes as slowly as with wan.
	GossipProfile string

	// TLS names the certificate files. Without them, connections are unencrypted.
	TLS identity.Files
	// Token is an alternative to the field TLS. The worker exchanges the token for a certificate, and renews the
	// certificate automatically. After the exchange, it no longer matters if the token expires. The certificate
	// and the gossip keys are stored in the user's state folder. A pool's worker keeps them only in memory.
	Token string
	// CertFolder holds the certificate that the worker gets for a token. ReserveResources sets it.
	CertFolder string
	// Keys holds the certificate and keys in memory. A pool's worker uses it instead of CertFolder. ReserveResources
	// sets it.
	Keys identity.CredentialFiles
	// OnKeysRenewed is called with the new Keys after a renewal, so that the worker's next process can use them. It
	// may be nil.
	OnKeysRenewed func(identity.CredentialFiles) `json:"-"`
	// TokenAddresses are the coordinators' addresses that Token contains. The worker dials them even without
	// gossip. ReserveResources sets them.
	TokenAddresses identity.CoordinatorAddresses

	// Home is the cluster of the worker's previous process, if a supervisor has restarted the worker.
	Home HomeCluster
	// OnHomeChanged is called with the Home for the worker's next process. It must not block, and may be nil.
	OnHomeChanged func(HomeCluster) `json:"-"`

	// Insecure allows access from other users and machines without TLS or a gossip key.
	Insecure bool
	// Watch has the telemetry addresses. ReserveResources checks them, and the caller serves them.
	Watch telemetry.ListenAddresses

	// Slots is how many batches run at once. Default: the number of cores.
	Slots int
	// GPUDevices lists the GPUs for programs; see gpu.ResolveDevices.
	GPUDevices string
	// MemoryBytes limits the memory of all running batches together.
	MemoryBytes int64
	// TempDir is the parent of the worker's temporary folder. The folders of dead workers in it are
	// removed.
	TempDir string
	// TempBytes limits the size of queries' temporary files, and of local copies of input files. Default:
	// agent.DefaultTempBytes.
	TempBytes int64

	// DataRoots are the folders that jobs may read and write. A folder followed by ":ro" is
	// read-only.
	DataRoots []string
	// AllowConnect lists the addresses that streams may connect to; see netpolicy.ParseRules.
	AllowConnect []string
	// AllowCommands lists the programs that jobs may run, spelled as in the job. "*" allows all.
	AllowCommands []string
	// Owner is a user whose jobs may run any program; empty for none.
	Owner string
	// OnlyFor lists the users whose jobs the worker runs; empty for all.
	OnlyFor []string
	// Programs configures the sandbox for the jobs' programs. The worker adds its keys to the
	// Secrets. With TLS or a token, the sandbox defaults to sandbox.ModeOn.
	Programs sandbox.Config
	// Unconfined ignores Programs, and starts programs with the worker's own environment, home folder and rights. It
	// requires that OnlyFor lists only the Owner.
	Unconfined bool
	// PythonEnvs maps the name of each Python environment that jobs may use to its folder or its interpreter.
	PythonEnvs map[string]string

	// Labels are matched against the labels that jobs require.
	Labels map[string]string
	// Host is the machine's name. It replaces protocol.HostPlaceholder in Name. The default is the host name.
	Host string
	// Zone is the worker's location, such as a rack, for display.
	Zone string
	// Version is the version of the binary.
	Version string

	// DrainWithin is the default grace period of a drain; 0 means session.DefaultDrainGracePeriod.
	DrainWithin time.Duration
	// IdleExit is how long the worker may be without a batch before it exits; 0 means forever.
	IdleExit time.Duration
	// Until is the time by which the worker must exit; the zero time means never.
	Until time.Time

	// Functions are the Go functions in the binary; may be nil.
	Functions *function.Registry `json:"-"`
	// PythonFunctions maps the name of each Python function that the worker owns to MODULE:NAME?OPTIONS.
	PythonFunctions map[string]string
	// NoSQL means that the worker never opens DuckDB.
	NoSQL bool
	// OpenStore opens a store by its address. If it is nil, all store access goes through the
	// coordinator.
	OpenStore func(ctx context.Context, address string) (store.Store, error) `json:"-"`
	// Resolver resolves the hosts in Join and in the token. Default: the system's resolver.
	Resolver gossip.Resolver `json:"-"`
	// AfterAttempt is called with the outcome of each attempt; may be nil.
	AfterAttempt func(*workpb.Outcome) `json:"-"`
	// Logger gets a line for each state change. Default: slog.Default.
	Logger *slog.Logger `json:"-"`

	// Tunneled means that all connections to coordinators go through a tunnel. The worker then uses no gossip, and
	// GossipPorts is nil.
	Tunneled bool
	// DialTunnel opens a connection through the tunnel.
	DialTunnel func(ctx context.Context, address string) (net.Conn, error) `json:"-"`
	// TunnelHost is the IP address of this machine that the tunnel is connected to. It is empty if unknown.
	TunnelHost string

	// GossipPorts are the open gossip ports. ReserveResources sets them.
	GossipPorts *gossip.Sockets `json:"-"`
	// Supervisor restarts this process after a crash; nil if there is none.
	Supervisor *supervisor.Child `json:"-"`

	// fallbackGossipAddress is the address to bind if another worker already has the default gossip port.
	fallbackGossipAddress string
}

// withHostName fills in the default for Host, and substitutes it into Name.
func (c Config) withHostName() Config {
	c.Host = cmp.Or(c.Host, shortHostName())
	c.Name = protocol.ExpandWorkerName(c.Name, c.Host)
	return c
}

// withDefaults fills in all defaults except addresses.
func (c Config) withDefaults() Config {
	c.Name = cmp.Or(c.Name, randomWorkerName())
	c.Slots = cmp.Or(c.Slots, min(runtime.GOMAXPROCS(0), session.MaxSlots))

	// If only the owner may run programs, the sandbox is optional.
	if c.Owner != "" && len(c.AllowCommands) == 0 {
		c.Programs.Sandbox = cmp.Or(c.Programs.Sandbox, sandbox.ModeAuto)
	}
	if c.hasTLS() {
		c.Programs.Sandbox = cmp.Or(c.Programs.Sandbox, sandbox.ModeOn)
	}

	if c.Logger == nil {
		c.Logger = slog.Default()
	}
	return c
}

// versionAndBuild returns the version that the worker announces, such as 0.1.0+Xq3vT8bK, without any unknown part.
func (c Config) versionAndBuild() string {
	return strings.Trim(c.Version+"+"+buildid.Current(), "+")
}

// hasTLS reports whether the worker has a certificate. If the worker has a token, call enrollWithToken first.
func (c Config) hasTLS() bool { return c.TLS.IsSet() || c.Keys != nil }

func (c Config) hasGossipKey() bool { return c.GossipKeyFile != "" || c.Keys.HasGossipKeys() }

// randomWorkerName returns the host name with a random suffix, so that several workers on one machine
// get distinct names.
func randomWorkerName() string {
	return shortHostName() + "-" + strings.ToLower(rand.Text()[:randomSuffixLength])
}

const randomSuffixLength = 5

// LooksLikeGeneratedName reports whether a worker on a host has a name of the form that is generated by default.
func LooksLikeGeneratedName(name, host string) bool {
	const suffixAlphabet = "abcdefghijklmnopqrstuvwxyz234567" // that of rand.Text
	suffix, hasHostPrefix := strings.CutPrefix(name, host+"-")
	return hasHostPrefix && len(suffix) == randomSuffixLength && strings.Trim(suffix, suffixAlphabet) == ""
}

// maxShortHostBytes leaves space for a suffix in a worker's name.
const maxShortHostBytes = 40

// shortHostName returns the first label of the host name, truncated to maxShortHostBytes.
func shortHostName() string {
	host, err := os.Hostname()
	if err != nil {
		host = "worker"
	}
	host, _, _ = strings.Cut(host, ".")
	return strings.ToValidUTF8(host[:min(len(host), maxShortHostBytes)], "")
}
