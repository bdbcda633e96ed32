package server

import (
	"cmp"
	"context"
	"crypto/rand"
	"log/slog"
	"os"
	"runtime"
	"strings"
	"time"

	"github.com/millrace/millrace/gossip"
	"github.com/millrace/millrace/identity"
	"github.com/millrace/millrace/store"
	"github.com/millrace/millrace/telemetry"
	"github.com/millrace/millrace/worker/processor/command/box"
	"github.com/millrace/millrace/worker/processor/function"
)

// Config is what a worker's process is made with.
type Config struct {
	// Name is the worker's name, unique in the fleet, of 1 to 63 bytes; the
	// host's name and a few random letters when empty.
	Name string
	// Join has addresses of members of the fleet, each HOST:PORT. When it is empty, the
	// addresses in Token are used.
	Join []string
	// Gossip is where it gossips, HOST:PORT, and nothing else reaches it; when empty port
	// 7403 or a free port of the address from which it reaches Join, or of Advertise where that is
	// the machine's own, or else of all addresses. A coordinator whose session with it
	// breaks looks there whether it lives.
	Gossip string
	// Advertise is where others are told to reach it, HOST or HOST:PORT; the address from
	// which it reaches Join when empty.
	Advertise string
	// GossipKeyFile holds the keys of the fleet's gossip; plain when empty.
	GossipKeyFile string
	// GossipProfile is lan, wan or local; chosen from the address when empty.
	GossipProfile string
	// TLS are the files of its certificate; plain when empty.
	TLS identity.Files
	// Token is exchanged for a certificate of its own, which is renewed by itself and
	// lies in the user's state folder, with the keys of gossip. It takes the place of TLS.
	// Once there is a certificate, the token may be over.
	Token string
	// Insecure allows to be reached from elsewhere without TLS or a gossip key.
	Insecure bool
	// Watch is where others watch the process.
	Watch telemetry.Addresses
	// Slots is how many batches run at once; as many as there are cores when 0.
	Slots int
	// MemoryBytes is what all slots together may use for batches.
	MemoryBytes int64
	// TempDir is where the worker makes its folder for temporary files. What dead workers
	// left there is removed.
	TempDir string
	// TempBytes is how much queries may write there; agent.DefaultTempBytes when 0.
	TempBytes int64
	// DataRoots are the folders whose files it reads and writes for jobs. A folder
	// followed by ":ro" is read-only.
	DataRoots []string
	// AllowConnect lists the addresses that streams may connect to; see network.Parse.
	AllowConnect []string
	// AllowCommands are the programs that jobs may run, as they write them;
	// "*" allows all.
	AllowCommands []string
	// Programs says what those may see and use. The files of its certificate and its
	// gossip key are kept from them. With TLS or a token, the sandbox defaults to box.On.
	Programs box.Config
	// Labels say which jobs it may run.
	Labels map[string]string
	// Zone says where it is, for people and for the choice among equals.
	Zone string
	// Version is its program's.
	Version string
	// DrainWithin is how long a drain that names no time waits for running
	// batches; session.DefaultDrain when 0.
	DrainWithin time.Duration
	// Functions are the binary's own; none when nil.
	Functions *function.Registry
	// OpenStore opens a store by its address; the coordinator passes all outputs on when
	// nil.
	OpenStore func(ctx context.Context, address string) (store.Store, error)
	// Resolve finds the addresses of the hosts in Join; the system's resolver when
	// nil.
	Resolve gossip.Resolver
	// Logger takes a line for each transition; slog's default when nil.
	Logger *slog.Logger

	spareGossip string // replaces the default of Gossip if another worker has that port
}

// withDefaults fills in what was left out, but for addresses.
func (c Config) withDefaults() Config {
	c.Name = cmp.Or(c.Name, inventedName())
	c.Slots = cmp.Or(c.Slots, runtime.GOMAXPROCS(0))
	if c.TLS.Set() { // a token has set it by now
		c.Programs.Sandbox = cmp.Or(c.Programs.Sandbox, box.On)
	}
	if c.Logger == nil {
		c.Logger = slog.Default()
	}
	return c
}

// inventedName is the host's name and a few letters, so that many workers of one
// machine have names without anybody thinking of them.
func inventedName() string { return hostName() + "-" + strings.ToLower(rand.Text()[:5]) }

// hostName is the first part of the host's name, which may be cut.
func hostName() string {
	host, err := os.Hostname()
	if err != nil {
		host = "worker"
	}
	host, _, _ = strings.Cut(host, ".")
	return strings.ToValidUTF8(host[:min(len(host), 40)], "")
}
