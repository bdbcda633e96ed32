package server

import (
	"context"
	"errors"
	"os"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/cluster/gossip"
	"github.com/millrace/millrace/internal/contract/rpc"
)

// Reservation holds a worker's name, its certificate folder and its gossip ports. A supervisor keeps it
// while it replaces the worker's process.
type Reservation struct {
	// Config is the configuration with its defaults and its open ports filled in. If it had a token, it now has
	// CertFolder or Keys instead.
	Config         Config
	certFolderLock *os.File // keeps other workers out of the certificate folder; nil if there is none
}

// Reserve completes a configuration, and acquires the certificate folder and the gossip ports that it names. An
// error with the code api.Invalid lists all errors in the configuration.
func Reserve(ctx context.Context, config Config) (*Reservation, error) {
	config, lock, err := config.withHostName().enrollWithToken()
	config = config.withDefaults()
	if err == nil {
		err = config.validate()
	}
	if err == nil && !config.Tunneled {
		config, err = config.withGossipAddress(ctx)
	}
	if err != nil {
		s := &Server{config: config}
		err = errors.Join(rpc.Errorf(api.Invalid, "%v", errors.Join(err, s.openRootsAndCredentials())), s.dataRoots.Close())
	} else if !config.Tunneled {
		err = config.bindGossipPorts(ctx)
	}
	r := &Reservation{config, lock}
	if err != nil {
		r.Release()
		return nil, err
	}
	return r, nil
}

// bindGossipPorts opens the gossip ports. If that fails on the default port, it tries a free one.
func (c *Config) bindGossipPorts(ctx context.Context) (err error) {
	c.GossipPorts, err = gossip.BindSockets(ctx, gossip.Config{BindAddress: c.Gossip, AdvertiseAddress: c.Advertise, SeedAddresses: c.Join, Resolver: c.Resolver})
	if err != nil && c.fallbackGossipAddress != "" {
		c.Gossip = c.fallbackGossipAddress
		c.fallbackGossipAddress = ""
		return c.bindGossipPorts(ctx)
	}
	return err
}

// Release lets another worker have the ports and the certificate folder.
func (r *Reservation) Release() {
	if r.Config.GossipPorts != nil {
		r.Config.GossipPorts.Close()
	}
	if r.certFolderLock != nil {
		r.certFolderLock.Close()
	}
}
