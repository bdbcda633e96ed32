package server

import (
	"context"
	"fmt"

	"google.golang.org/grpc"

	"github.com/millrace/millrace/coordinator"
	"github.com/millrace/millrace/coordinator/log"
	"github.com/millrace/millrace/internal/cluster/gossip"
)

// checkStoreTLSRequirement returns an error if TLS is off, but the store belongs to a cluster that uses certificates.
// Without this check, a forgotten flag would show all jobs to everyone.
func (s *Server) checkStoreTLSRequirement(ctx context.Context) error {
	if s.config.TLS.IsSet() || s.config.Insecure {
		return nil
	}

	requiresTLS, err := log.RequiresTLS(ctx, s.store)
	if requiresTLS {
		return fmt.Errorf("the jobs in %s belong to a cluster with certificates, and everyone could read them here: "+
			"give --tls-cert, --tls-key and --tls-ca, or allow it with --insecure", s.config.StoreURL)
	}
	return err
}

// checkAdvertisedAddressFree returns an error if another coordinator already uses the advertised address. It runs
// before this process listens, so any answer comes from another process.
func (s *Server) checkAdvertisedAddressFree(peerDialOptions []grpc.DialOption) error {
	if s.config.AdvertiseAddr == "" {
		return nil // this process advertises the address that it binds, so no other process can have it
	}
	ctx := context.Background()
	addresses, err := gossip.AdvertisedAddresses(ctx, s.config.AdvertiseAddr, s.config.ListenAddr)
	if err != nil {
		return nil // the same error is reported later, once the port is known
	}
	return coordinator.CheckAddressFree(ctx, addresses[0], peerDialOptions)
}
