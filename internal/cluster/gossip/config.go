package gossip

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"net/netip"
)

// Config describes this process as a member, and how it gossips.
type Config struct {
	// Name has 1 to 63 bytes and is unique among live members.
	Name string
	// Incarnation identifies the process. It increases with every start.
	Incarnation uint64
	// Role is Coordinator or Worker.
	Role Role
	// BindAddress is the "host:port" to listen on, for both UDP and TCP. Port 0 picks a free port. An
	// empty host means all addresses.
	BindAddress string
	// BoundSockets are sockets that are already bound to BindAddress. If it is nil, Start binds its own. The member
	// closes them when it shuts down.
	BoundSockets *Sockets
	// AdvertiseAddress is the address that other members use: "host:port", or "host" for the
	// listening port. If it is empty, AdvertisedHost chooses one.
	AdvertiseAddress string
	// SeedAddresses lists the seed members as "host:port". A host name stands for all addresses that it resolves to,
	// and is resolved again periodically.
	SeedAddresses []string
	// IsGossipOptional means that the member also works without gossip. Unreachable seeds are then logged only once,
	// and the seeds' names are resolved in the background.
	IsGossipOptional bool
	// KeyFile is the path of the cluster's key file. Without it, gossip is neither encrypted nor
	// authenticated.
	KeyFile string
	// ReadKeys supplies keys from memory if KeyFile is empty. It may be nil.
	ReadKeys func() ([]byte, error)
	// RequireSameUser refuses TCP connections to and from other Unix users, so that their members can't join. It
	// doesn't protect UDP, because any user can forge a packet's source; that takes a gossip key.
	RequireSameUser bool
	// TimingProfile is "lan", "wan" or "local". The default is "local" if the advertised address is
	// loopback. Otherwise it is "lan", except that a worker probes as slowly as with "wan".
	TimingProfile string
	// GRPCAddresses are the "host:port" addresses of a coordinator's gRPC server, best first.
	GRPCAddresses []string
	// Slots is the number of batches that a worker runs at once.
	Slots int
	// Zone is the member's location, such as a rack.
	Zone string
	// Version is the version of Millrace that the member runs.
	Version string
	// Resolver looks up host names. Nil means the system's resolver.
	Resolver Resolver
	// Logger receives the changes of members' states, at a limited rate. Nil means slog's default.
	Logger *slog.Logger
}

// validate returns all errors in c.
func (c Config) validate() error {
	var errs []error
	if c.Name == "" || len(c.Name) > MaxNameBytes {
		errs = append(errs, fmt.Errorf("the name %q: it must have 1 to %d bytes", c.Name, MaxNameBytes))
	}
	if c.Role != Coordinator && c.Role != Worker {
		errs = append(errs, fmt.Errorf("the role %q: it is %s or %s", c.Role, Coordinator, Worker))
	}
	if c.Slots < 0 || c.Slots > math.MaxInt32 {
		errs = append(errs, fmt.Errorf("%d slots", c.Slots))
	}
	if len(c.GRPCAddresses) > MaxGRPCAddresses {
		errs = append(errs, fmt.Errorf("%d addresses: at most %d", len(c.GRPCAddresses), MaxGRPCAddresses))
	}
	if _, err := parseSeedTargets(c.SeedAddresses); err != nil {
		errs = append(errs, err)
	}
	return errors.Join(errs...)
}

// toMember returns a Member with the fields that this process publishes in its metadata.
func (c Config) toMember(term uint64, log LogName) Member {
	return Member{
		Role:          c.Role,
		LeaderTerm:    term,
		LeaderLogName: log,
		GRPCAddresses: c.GRPCAddresses,
		Slots:         c.Slots,
		Zone:          c.Zone,
		Version:       c.Version,
	}
}

// resolveAddresses resolves c.BindAddress and c.AdvertiseAddress. In the bind address, the zero Addr means all
// addresses, and port 0 means any free port. In the advertised address, port 0 means the port that is actually bound.
func (c Config) resolveAddresses(ctx context.Context) (bind, advertised netip.AddrPort, err error) {
	bindHost, bindPort, err := splitAddress(c.BindAddress)
	if err != nil {
		return bind, advertised, fmt.Errorf("gossip on %w", err)
	}
	var bindIP netip.Addr
	if !isWildcard(bindHost) {
		bindIP, err = c.Resolver.resolvePreferringFamily(ctx, bindHost, netip.Addr{})
		if err != nil {
			return bind, advertised, fmt.Errorf("gossip on %s: %w", c.BindAddress, err)
		}
	}
	bind = netip.AddrPortFrom(bindIP, bindPort)

	advertisedHost, err := c.Resolver.advertisedHost(ctx, c.AdvertiseAddress, c.BindAddress, c.SeedAddresses, interfaceAddresses())
	if err != nil {
		return bind, advertised, fmt.Errorf("advertise %w", err)
	}
	advertisedIP, err := c.Resolver.resolvePreferringFamily(ctx, advertisedHost, bindIP)
	if err != nil {
		return bind, advertised, fmt.Errorf("advertise %s: %w", advertisedHost, err)
	}
	_, advertisedPort, _ := splitAdvertiseAddress(c.AdvertiseAddress) // advertisedHost has validated the address
	return bind, netip.AddrPortFrom(advertisedIP, advertisedPort), nil
}
