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
	// Bind is the "host:port" to listen on, for both UDP and TCP. Port 0 picks a free port. An
	// empty host means all addresses.
	Bind string
	// Ports are sockets that are already bound to the Bind address. If Ports is nil, Start opens them. The member
	// closes them when it shuts down.
	Ports *Ports
	// Advertise is the address that other members use: "host:port", or "host" for the
	// listening port. If it is empty, AdvertisedHost chooses one.
	Advertise string
	// Join lists the seed members as "host:port". A host name stands for all addresses that it resolves to, and is
	// resolved again periodically.
	Join []string
	// Optional means that the member also works without gossip. Unreachable seeds are then logged only once.
	Optional bool
	// KeyFile is the path of the cluster's key file. Without it, gossip is neither encrypted nor
	// authenticated.
	KeyFile string
	// ReadKeys supplies keys from memory if KeyFile is empty. It may be nil.
	ReadKeys func() ([]byte, error)
	// SameUser refuses TCP connections to and from other Unix users, so that their members can't join. It doesn't
	// protect UDP, because any user can forge a packet's source; that takes a gossip key.
	SameUser bool
	// Profile is "lan", "wan" or "local". The default is "local" if the advertised address is
	// loopback, and "lan" otherwise.
	Profile string
	// Addresses are the "host:port" addresses of a coordinator's gRPC server, best first.
	Addresses []string
	// Slots is the number of batches that a worker runs at once.
	Slots int
	// Zone is the member's location, such as a rack.
	Zone string
	// Version is the version of Millrace that the member runs.
	Version string
	// Resolve looks up host names. Nil means the system's resolver.
	Resolve Resolver
	// Logger gets the changes of members, at a limited rate. Nil means slog's default.
	Logger *slog.Logger
}

// check returns all errors in c.
func (c Config) check() error {
	var errs []error
	if c.Name == "" || len(c.Name) > MaxName {
		errs = append(errs, fmt.Errorf("the name %q: it must have 1 to %d bytes", c.Name, MaxName))
	}
	if c.Role != Coordinator && c.Role != Worker {
		errs = append(errs, fmt.Errorf("the role %q: it is %s or %s", c.Role, Coordinator, Worker))
	}
	if c.Slots < 0 || c.Slots > math.MaxInt32 {
		errs = append(errs, fmt.Errorf("%d slots", c.Slots))
	}
	if len(c.Addresses) > MaxAddresses {
		errs = append(errs, fmt.Errorf("%d addresses: at most %d", len(c.Addresses), MaxAddresses))
	}
	_, err := parseTargets(c.Join)
	return errors.Join(append(errs, err)...)
}

func (c Config) member(term uint64, log LogName) Member {
	return Member{Role: c.Role, Term: term, Log: log, Addresses: c.Addresses, Slots: c.Slots, Zone: c.Zone, Version: c.Version}
}

// addresses resolves c.Bind and c.Advertise. In the bind address, the zero Addr means all addresses, and port 0
// means any free port. In the advertised address, port 0 means the port that is actually bound.
func (c Config) addresses(ctx context.Context) (bind, advertised netip.AddrPort, err error) {
	host, port, err := splitAddress(c.Bind)
	if err != nil {
		return bind, advertised, fmt.Errorf("gossip on %w", err)
	}
	var ip netip.Addr
	if !isWildcard(host) {
		if ip, err = c.Resolve.resolveOne(ctx, host, netip.Addr{}); err != nil {
			return bind, advertised, fmt.Errorf("gossip on %s: %w", c.Bind, err)
		}
	}
	bind = netip.AddrPortFrom(ip, port)
	if host, err = c.Resolve.advertisedHost(ctx, c.Advertise, c.Bind, c.Join, ownAddresses()); err != nil {
		return bind, advertised, fmt.Errorf("advertise %w", err)
	}
	if ip, err = c.Resolve.resolveOne(ctx, host, ip); err != nil {
		return bind, advertised, fmt.Errorf("advertise %s: %w", host, err)
	}
	_, port, _ = splitAdvertise(c.Advertise) // this can't fail, because advertisedHost has already parsed the address
	return bind, netip.AddrPortFrom(ip, port), nil
}
