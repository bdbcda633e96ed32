package gossip

import (
	"context"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"time"
)

// This file chooses the address that a process advertises to other machines. The address on which it listens (the
// bind address) often can't be used for that, because it is a wildcard such as 0.0.0.0. Unless the user specifies an
// address, the choice is therefore based on the routing table and on the machine's network interfaces.

// AdvertisedHost returns the host at which other machines can reach a server that listens on the "host:port"
// address bind. It returns the first of these that exists:
//
//  1. the host in the argument advertise, which is "host" or "host:port"
//  2. the host in the argument bind, unless it is a wildcard
//  3. the local address of the route to one of the join addresses
//  4. this machine's best address (see mostReachableAddress)
//
// It resolves names but sends no packet to a member. It skips a join address that doesn't
// resolve, because the name may appear later.
func AdvertisedHost(ctx context.Context, advertise, bind string, join []string) (string, error) {
	return Resolver(nil).advertisedHost(ctx, advertise, bind, join, interfaceAddresses())
}

// advertisedHost implements AdvertisedHost for a machine with the given interface addresses.
func (r Resolver) advertisedHost(ctx context.Context, advertise, bind string, join []string, localAddresses []netip.Addr) (string, error) {
	if advertise != "" {
		host, _, err := splitAdvertiseAddress(advertise)
		if err != nil {
			return "", err
		}
		if host == "" {
			return "", fmt.Errorf("%q names no host", advertise)
		}
		return host, nil
	}

	host, _, err := splitAddress(bind)
	if err != nil {
		return "", err
	}
	if !isWildcard(host) {
		return host, nil
	}

	seeds, err := parseSeedTargets(join)
	if err != nil {
		return "", err
	}
	for _, seed := range seeds {
		if a, ok := r.sourceAddressToSeed(ctx, seed); ok {
			return a.String(), nil
		}
	}
	return mostReachableAddress(localAddresses).String(), nil
}

// AdvertisedAddresses returns the "host:port" addresses at which other machines can reach a server, best first.
// The argument bind is the server's listening address, and must have the actual port, not 0.
//
// The first host is the result of AdvertisedHost. If the server listens on both IPv4 and IPv6, a routable address
// of the other family follows, for peers that have only that family. The port is taken from the argument advertise
// if that includes a port, and otherwise from the listening address.
func AdvertisedAddresses(ctx context.Context, advertise, bind string) ([]string, error) {
	hosts, err := advertisedHosts(ctx, advertise, bind, interfaceAddresses())
	if err != nil {
		return nil, fmt.Errorf("find the address to advertise: %w", err)
	}

	_, port, err := splitAdvertiseAddress(advertise)
	if port == 0 {
		_, port, err = splitAddress(bind)
	}
	if err != nil {
		return nil, fmt.Errorf("find the port to advertise: %w", err)
	}

	for i, host := range hosts {
		hosts[i] = net.JoinHostPort(host, strconv.Itoa(int(port)))
	}
	return hosts, nil
}

// advertisedHosts returns the hosts for AdvertisedAddresses, on a machine with the given interface addresses.
func advertisedHosts(ctx context.Context, advertise, bind string, localAddresses []netip.Addr) ([]string, error) {
	host, err := Resolver(nil).advertisedHost(ctx, advertise, bind, nil, localAddresses)
	if err != nil {
		return nil, err
	}

	bindHost := HostFromAddress(bind)
	bindIP, _ := netip.ParseAddr(bindHost)
	listensOnBothFamilies := isWildcard(bindHost) && !bindIP.Is4()
	if advertise != "" || !listensOnBothFamilies {
		return []string{host}, nil
	}

	best := mostReachableAddress(localAddresses)
	otherFamily := slices.DeleteFunc(slices.Clone(localAddresses), func(a netip.Addr) bool { return a.Is4() == best.Is4() })
	if other := mostReachableAddress(otherFamily); reachabilityRank(other) > rankUnroutable {
		return []string{host, other.String()}, nil
	}
	return []string{host}, nil
}

// splitAddress parses "host:port".
func splitAddress(address string) (host string, port uint16, err error) {
	host, portText, err := net.SplitHostPort(address)
	if err != nil {
		return "", 0, fmt.Errorf("%q is not HOST:PORT (an IPv6 address goes in brackets)", address)
	}
	n, err := strconv.ParseUint(portText, 10, 16)
	if err != nil {
		return "", 0, fmt.Errorf("%q is not HOST:PORT: the port is a number up to 65535", address)
	}
	return host, uint16(n), nil
}

// splitAdvertiseAddress parses "host:port" or "host". Without a port it returns port 0, which stands for the listening
// port.
func splitAdvertiseAddress(advertise string) (host string, port uint16, err error) {
	if HostFromAddress(advertise) == advertise {
		return advertise, 0, nil
	}
	return splitAddress(advertise)
}

// HostFromAddress returns the host of "host:port" or "host".
func HostFromAddress(address string) string {
	if host, _, err := net.SplitHostPort(address); err == nil {
		return host
	}
	return address
}

// isWildcard reports whether listening on host means listening on all addresses.
func isWildcard(host string) bool {
	a, err := netip.ParseAddr(host)
	return host == "" || err == nil && a.IsUnspecified()
}

// sourceAddressToSeed returns the local address of the kernel's route to a seed. Dialing a UDP socket selects
// the route without sending a packet.
func (r Resolver) sourceAddressToSeed(ctx context.Context, seed seedTarget) (netip.Addr, bool) {
	found, _ := r.Resolve(ctx, seed.host)
	for _, a := range found {
		c, err := net.DialUDP("udp", nil, net.UDPAddrFromAddrPort(netip.AddrPortFrom(a, seed.port)))
		if err != nil {
			continue
		}
		from := c.LocalAddr().(*net.UDPAddr).AddrPort().Addr()
		c.Close()
		return from.Unmap().WithZone(""), true
	}
	return netip.Addr{}, false
}

// IsInterfaceAddress reports whether an address belongs to a network interface of this machine.
func IsInterfaceAddress(a netip.Addr) bool { return slices.Contains(interfaceAddresses(), a.Unmap()) }

// interfaceAddresses returns the addresses of this machine's interfaces, or none if they can't be
// listed.
func interfaceAddresses() (own []netip.Addr) {
	addrs, _ := net.InterfaceAddrs()
	for _, a := range addrs {
		if p, err := netip.ParsePrefix(a.String()); err == nil {
			own = append(own, p.Addr().Unmap())
		}
	}
	return own
}

// mostReachableAddress picks the address at which other machines are most likely to reach this machine. It prefers IPv4
// to IPv6, because few fleets are IPv6-only. Within a family, it prefers private addresses to public ones. It falls
// back to loopback.
func mostReachableAddress(own []netip.Addr) netip.Addr {
	best := netip.AddrFrom4([4]byte{127, 0, 0, 1})
	for _, a := range own {
		if reachabilityRank(a) > reachabilityRank(best) {
			best = a
		}
	}
	return best
}

// The ranks of addresses, in increasing order of preference.
const (
	rankUnroutable = iota // loopback, link-local or multicast
	rankPublicIPv6
	rankPrivateIPv6
	rankPublicIPv4
	rankPrivateIPv4
)

func reachabilityRank(a netip.Addr) int {
	switch {
	case !a.IsGlobalUnicast():
		return rankUnroutable
	case a.Is4() && a.IsPrivate():
		return rankPrivateIPv4
	case a.Is4():
		return rankPublicIPv4
	case a.IsPrivate():
		return rankPrivateIPv6
	default:
		return rankPublicIPv6
	}
}

// resolveTimeout limits one DNS lookup.
const resolveTimeout = 3 * time.Second

// Resolver looks up the IP addresses of a host.
type Resolver func(ctx context.Context, host string) ([]netip.Addr, error)

// Resolve looks up a host within resolveTimeout. A nil Resolver uses the system's resolver. An IP address resolves
// to itself.
func (r Resolver) Resolve(ctx context.Context, host string) ([]netip.Addr, error) {
	if a, err := netip.ParseAddr(host); err == nil {
		return []netip.Addr{a.Unmap()}, nil
	}

	ctx, cancel := context.WithTimeout(ctx, resolveTimeout)
	defer cancel()
	if r == nil {
		r = func(ctx context.Context, host string) ([]netip.Addr, error) {
			return net.DefaultResolver.LookupNetIP(ctx, "ip", host)
		}
	}

	found, err := r(ctx, host)
	for i := range found {
		found[i] = found[i].Unmap()
	}
	return found, err
}

// resolvePreferringFamily returns one of a host's addresses. It prefers the IP family of the bind address.
func (r Resolver) resolvePreferringFamily(ctx context.Context, host string, bind netip.Addr) (netip.Addr, error) {
	found, err := r.Resolve(ctx, host)
	if err != nil {
		return netip.Addr{}, err
	}
	if len(found) == 0 {
		return netip.Addr{}, fmt.Errorf("%s has no address", host)
	}

	hasPreferredFamily := bind.IsValid() && !bind.IsUnspecified()
	sameFamily := func(a netip.Addr) bool { return a.Is4() == bind.Is4() }
	if i := slices.IndexFunc(found, sameFamily); hasPreferredFamily && i >= 0 {
		return found[i], nil
	}
	return found[0], nil
}
