package server

import (
	"net/netip"

	"google.golang.org/grpc/credentials/insecure"

	"github.com/millrace/millrace/internal/cluster/gossip"
	"github.com/millrace/millrace/internal/cluster/identity"
	"github.com/millrace/millrace/internal/cluster/shuffle"
)

// ExchangeAddress returns the address on which the worker serves its outputs to other workers, for
// shuffle.NetworkConfig.ListenAddress. It is empty if the worker serves none.
func (c Config) ExchangeAddress() string {
	if !c.Tunneled {
		return shuffle.ListenAddress(gossip.HostFromAddress(c.Gossip), c.ExchangePort)
	}
	if c.TunnelHost == "" {
		return ""
	}
	return shuffle.ListenAddress(c.TunnelHost, c.ExchangePort)
}

// shuffleNetwork returns the settings for exchanging outputs with other workers. Without TLS or Insecure, the worker
// exchanges outputs only over loopback, and only with processes of its own user.
func (s *Server) shuffleNetwork() shuffle.NetworkConfig {
	config := shuffle.NetworkConfig{ListenAddress: s.config.ExchangeAddress()}
	switch {
	case s.certReloader != nil:
		config = shuffle.TLSNetworkConfig(config.ListenAddress, s.certReloader)
	case s.config.Insecure:
		config.ServerCredentials = insecure.NewCredentials()
		config.ClientCredentials = insecure.NewCredentials()
	default:
		if !identity.IsLoopbackAddress(config.ListenAddress) {
			config.ListenAddress = ""
		}
		config.ServerCredentials = identity.SameUserCredentials()
		config.ClientCredentials = identity.SameUserCredentials()
	}

	if advertised, err := netip.ParseAddrPort(s.GossipAddr()); err == nil {
		config.AdvertiseIP = advertised.Addr()
	}
	return config
}
