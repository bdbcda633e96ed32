package coordinator

import (
	"net"

	"google.golang.org/grpc/peer"

	"github.com/millrace/millrace/internal/base/connlimit"
)

// machinesByHostName records the machines from which each host name is attached. It serves only to warn about machines
// that share a name, which the ledger treats as one host. The zero value is ready to use.
type machinesByHostName struct {
	sessionCounts map[string]map[string]int // the number of current sessions, by host name and machine
	warningLimit  connlimit.LogLimiter
}

// peerMachineAddress returns the IP address of a peer, or one fixed text for all addresses of the coordinator's own
// machine.
func peerMachineAddress(p *peer.Peer) string {
	remote, _ := p.Addr.(*net.TCPAddr)
	local, _ := p.LocalAddr.(*net.TCPAddr)
	if remote == nil || remote.IP.IsLoopback() || local != nil && remote.IP.Equal(local.IP) {
		return "the coordinator's machine"
	}
	return remote.IP.String()
}

// addSession records a session. If it is the first from its machine, addSession returns another machine with the same
// host name, if there is one.
func (h *machinesByHostName) addSession(s *session) (otherMachine string) {
	host, machine := s.attachInfo.hostName, s.attachInfo.machineAddress
	if h.sessionCounts == nil {
		h.sessionCounts = map[string]map[string]int{}
	}
	if h.sessionCounts[host] == nil {
		h.sessionCounts[host] = map[string]int{}
	}

	machines := h.sessionCounts[host]
	if machines[machine] == 0 && host != "" {
		for otherMachine = range machines { // any one of them is enough for the warning
			break
		}
	}
	machines[machine]++
	return otherMachine
}

// removeSession forgets a session that was added.
func (h *machinesByHostName) removeSession(s *session) {
	host, machine := s.attachInfo.hostName, s.attachInfo.machineAddress
	machines := h.sessionCounts[host]
	machines[machine]--
	if machines[machine] == 0 {
		delete(machines, machine)
	}
	if len(machines) == 0 {
		delete(h.sessionCounts, host)
	}
}

// recordHostName records a new session, and warns if another machine uses the same host name.
func (l *leader) recordHostName(s *session) {
	other := l.machinesByHostName.addSession(s)
	if other == "" {
		return
	}
	if _, ok := l.machinesByHostName.warningLimit.Allow(s.attachInfo.hostName, l.clockAdvancedAt); ok {
		l.logger.Warn("workers at two addresses use the same host name, so a batch that fails on one may not be retried on the other; "+
			"if these are different machines, give each its own --host", "host", s.attachInfo.hostName, "address", s.attachInfo.machineAddress, "other", other)
	}
}
