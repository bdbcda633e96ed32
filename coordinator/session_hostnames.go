package coordinator

import (
	"net"

	"google.golang.org/grpc/peer"

	"github.com/millrace/millrace/internal/base/connlimit"
)

// hostAddresses records the machines from which each host name is attached. It serves only to warn about machines
// that share a name, which the ledger treats as one host. The zero value is ready to use.
type hostAddresses struct {
	sessions map[string]map[string]int // the number of current sessions, by host name and machine
	warnings connlimit.LogLimit
}

// machineOf returns the IP address of a peer, or one fixed text for all addresses of the coordinator's own machine.
func machineOf(p *peer.Peer) string {
	remote, _ := p.Addr.(*net.TCPAddr)
	local, _ := p.LocalAddr.(*net.TCPAddr)
	if remote == nil || remote.IP.IsLoopback() || local != nil && remote.IP.Equal(local.IP) {
		return "the coordinator's machine"
	}
	return remote.IP.String()
}

// add records a session. If it is the first from its machine, add returns another machine with the same host name,
// if there is one.
func (h *hostAddresses) add(s *session) (other string) {
	host, machine := s.intro.host, s.intro.machine
	if h.sessions == nil {
		h.sessions = map[string]map[string]int{}
	}
	if h.sessions[host] == nil {
		h.sessions[host] = map[string]int{}
	}
	machines := h.sessions[host]
	if machines[machine] == 0 && host != "" {
		for other = range machines {
			break
		}
	}
	machines[machine]++
	return other
}

// remove forgets a session that was added.
func (h *hostAddresses) remove(s *session) {
	machines := h.sessions[s.intro.host]
	machines[s.intro.machine]--
	if machines[s.intro.machine] == 0 {
		delete(machines, s.intro.machine)
	}
	if len(machines) == 0 {
		delete(h.sessions, s.intro.host)
	}
}

// checkHostName records a new session, and warns if another machine uses the same host name.
func (l *leader) checkHostName(s *session) {
	other := l.hosts.add(s)
	if other == "" {
		return
	}
	if _, ok := l.hosts.warnings.Allow(s.intro.host, l.ticked); ok {
		l.logger.Warn("workers at two addresses use the same host name, so a batch that fails on one may not be retried on the other; "+
			"if these are different machines, give each its own --host", "host", s.intro.host, "address", s.intro.machine, "other", other)
	}
}
