package server

import (
	"context"
	"errors"
	"os"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/cluster/gossip"
	"github.com/millrace/millrace/internal/contract/rpc"
)

// ReservedResources holds a worker's name, its certificate folder and its gossip ports. A supervisor keeps it
// while it replaces the worker's process.
type ReservedResources struct {
	// Config is the configuration with its defaults and its open ports filled in. If it had a token, it now has
	// CertFolder or Keys instead.
	Config         Config
	certFolderLock *os.File // keeps other workers out of the certificate folder; nil if there is none
}

// ReserveResources completes a configuration, and acquires the certificate folder and the gossip ports that it names.
// An error with the code api.Invalid lists all errors in the configuration.
func ReserveResources(ctx context.Context, config Config) (*ReservedResources, error) {
	config, lock, err := config.withHostName().enrollWithToken()
	r := &ReservedResources{Config: config.withDefaults(), certFolderLock: lock}
	if err != nil {
		return nil, r.releaseAndListConfigErrors(err)
	}
	if err := r.Config.validate(); err != nil {
		return nil, r.releaseAndListConfigErrors(err)
	}
	if r.Config.Tunneled {
		return r, nil // a worker with a tunnel uses no gossip
	}

	r.Config, err = r.Config.withGossipAddress(ctx)
	if err != nil {
		return nil, r.releaseAndListConfigErrors(err)
	}
	if err := r.Config.bindGossipPorts(ctx); err != nil {
		r.Release()
		return nil, err
	}
	return r, nil
}

// releaseAndListConfigErrors releases the resources, and returns the error for an invalid configuration. It adds the
// errors that New would find, so that the user can correct all of them at once.
func (r *ReservedResources) releaseAndListConfigErrors(err error) error {
	defer r.Release()
	trial := &Server{config: r.Config}
	err = errors.Join(err, trial.openRootsAndCredentials())
	return errors.Join(rpc.Errorf(api.Invalid, "%v", err), trial.dataRoots.Close())
}

// bindGossipPorts opens the gossip ports. If that fails on the default port, it tries a free one.
func (c *Config) bindGossipPorts(ctx context.Context) (err error) {
	c.GossipPorts, err = gossip.BindSockets(ctx, gossip.Config{
		BindAddress: c.Gossip, AdvertiseAddress: c.Advertise, SeedAddresses: c.Join, Resolver: c.Resolver,
	})
	if err != nil && c.fallbackGossipAddress != "" {
		c.Gossip = c.fallbackGossipAddress
		c.fallbackGossipAddress = ""
		return c.bindGossipPorts(ctx)
	}
	return err
}

// Release lets another worker have the ports and the certificate folder.
func (r *ReservedResources) Release() {
	if r.Config.GossipPorts != nil {
		r.Config.GossipPorts.Close()
	}
	if r.certFolderLock != nil {
		r.certFolderLock.Close()
	}
}
