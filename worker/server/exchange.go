package server

import (
	"net/netip"

	"google.golang.org/grpc/credentials/insecure"

	"github.com/millrace/millrace/internal/cluster/gossip"
	"github.com/millrace/millrace/internal/cluster/identity"
	"github.com/millrace/millrace/internal/cluster/shuffle"
)

// ExchangeAddress returns the address on which the worker serves its outputs to other workers, for
// shuffle.Network.Listen.
func (c Config) ExchangeAddress() string {
	switch {
	case !c.Tunneled:
		return shuffle.Address(gossip.HostOf(c.Gossip), c.ExchangePort)
	case c.TunnelHost == "":
		return ""
	}
	return shuffle.Address(c.TunnelHost, c.ExchangePort)
}

// shuffleNetwork returns the settings for exchanging outputs with other workers. Without TLS or Insecure, the worker
// exchanges outputs only over loopback, and only with processes of its own user.
func (s *Server) shuffleNetwork() shuffle.Network {
	n := shuffle.Network{Listen: s.config.ExchangeAddress()}
	switch {
	case s.certReloader != nil:
		n = shuffle.Secured(n.Listen, s.certReloader)
	case s.config.Insecure:
		n.Server = insecure.NewCredentials()
		n.Client = insecure.NewCredentials()
	case !identity.IsLocal(n.Listen):
		n.Listen = ""
		fallthrough
	default:
		n.Server = identity.SameUser()
		n.Client = identity.SameUser()
	}
	if advertised, err := netip.ParseAddrPort(s.GossipAddr()); err == nil {
		n.Advertise = advertised.Addr()
	}
	return n
}
