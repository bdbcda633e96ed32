package gossip

import (
	"context"
	"net/netip"
	"sync"
)

// BackgroundResolver resolves host names without making its caller wait. It is meant for names that are only a
// fallback, such as the coordinator's host name in a token. Many networks can't resolve that name, and a lookup at an
// unresponsive DNS server takes seconds, which must not delay the IP addresses that are listed beside the name.
type BackgroundResolver struct {
	Resolver Resolver // nil means the system's resolver

	mu          sync.Mutex
	latest      map[string][]netip.Addr // the result of each host's latest finished lookup
	isResolving map[string]bool
}

// LatestAddresses returns the result of a host's latest finished lookup, which is empty if that lookup has failed or
// none has finished yet. It also starts a new lookup for the next call, unless one is running. An IP address resolves
// to itself immediately.
func (r *BackgroundResolver) LatestAddresses(host string) []netip.Addr {
	if a, err := netip.ParseAddr(host); err == nil {
		return []netip.Addr{a.Unmap()}
	}

	r.mu.Lock()
	defer r.mu.Unlock()
	if r.latest == nil {
		r.latest = map[string][]netip.Addr{}
		r.isResolving = map[string]bool{}
	}
	if !r.isResolving[host] {
		r.isResolving[host] = true
		go r.lookUpHost(host)
	}
	return r.latest[host]
}

// lookUpHost performs one lookup, which ends within resolveTimeout.
func (r *BackgroundResolver) lookUpHost(host string) {
	found, _ := r.Resolver.Resolve(context.Background(), host) // a name that doesn't resolve has no addresses

	r.mu.Lock()
	defer r.mu.Unlock()
	r.latest[host] = found
	delete(r.isResolving, host)
}
