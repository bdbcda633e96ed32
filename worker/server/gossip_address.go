package server

import (
	"context"
	"fmt"
	"net"
	"net/netip"
	"strings"

	"github.com/millrace/millrace/internal/cluster/gossip"
	"github.com/millrace/millrace/internal/cluster/identity"
)

// withGossipAddress fills in the default gossip address. It fails if other machines could reach that address and the
// worker has no protection. The configuration must have passed Config.validate.
func (c Config) withGossipAddress(ctx context.Context) (Config, error) {
	wasSpecified := c.Gossip != "" || c.Advertise != ""
	if c.Gossip == "" {
		host, err := c.defaultGossipHost(ctx)
		if err != nil {
			return c, fmt.Errorf("find the address to advertise: %w", err)
		}

		_, advertisedPort, splitErr := net.SplitHostPort(c.Advertise)
		switch {
		case splitErr == nil: // Advertise includes a port
			c.Gossip = net.JoinHostPort(host, advertisedPort)
		case identity.IsLoopbackAddress(net.JoinHostPort(host, defaultGossipPort)):
			// The fixed port is needed only for firewall rules.
			c.Gossip = net.JoinHostPort(host, anyFreePort)
		default:
			c.Gossip = net.JoinHostPort(host, defaultGossipPort)
			c.fallbackGossipAddress = net.JoinHostPort(host, anyFreePort)
		}
	}

	err := identity.CheckListenSecurity(identity.Worker, c.hasTLS(), c.hasGossipKey(), c.Insecure, c.Gossip)
	if err != nil && !wasSpecified && !c.canResolveJoinHost(ctx) {
		return c, fmt.Errorf("no --join address resolves (%s), so the worker guessed its own address; "+
			"correct the name, or set --gossip; with the guessed address: %w", strings.Join(c.Join, ", "), err)
	}
	return c, err
}

const (
	// defaultGossipPort is fixed, so that a firewall rule can name it.
	defaultGossipPort = "7403"
	anyFreePort       = "0"
)

// defaultGossipHost returns the default host to bind for gossip: the local address that reaches the cluster, or the
// advertised address. It returns "", meaning all interfaces, if the advertised address belongs to another machine, such
// as a NAT gateway. Traffic may then arrive on any interface.
func (c Config) defaultGossipHost(ctx context.Context) (string, error) {
	if c.Advertise == "" {
		return gossip.AdvertisedHost(ctx, "", ":0", c.Join)
	}
	ip, err := netip.ParseAddr(gossip.HostFromAddress(c.Advertise))
	if err == nil && (ip.IsLoopback() || gossip.IsInterfaceAddress(ip)) {
		return ip.String(), nil
	}
	return "", nil
}

// requiresSameUserPeers reports whether the worker may talk only to processes of its own user. The restriction applies
// even if the user has given an address in Join. The coordinators' addresses still come from gossip, and any user can
// forge gossip packets.
func (c Config) requiresSameUserPeers() bool { return !c.hasTLS() && !c.Insecure && !c.Tunneled }

// warnIfExposed logs a warning if --insecure leaves the worker open to unauthenticated access.
func (c Config) warnIfExposed() {
	if exposure := identity.InsecureListenWarning(identity.Worker, c.hasTLS(), c.hasGossipKey(), c.Gossip); exposure != "" {
		c.Logger.Warn(exposure+", as --insecure says", "worker", c.Name)
	}
}

// canResolveJoinHost reports whether any host in Join resolves.
func (c Config) canResolveJoinHost(ctx context.Context) bool {
	for _, member := range c.Join {
		if found, err := c.Resolver.Resolve(ctx, gossip.HostFromAddress(member)); err == nil && len(found) > 0 {
			return true
		}
	}
	return false
}
