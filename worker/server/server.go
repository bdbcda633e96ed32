// Package server is a worker as a process: it gossips, finds the coordinator that leads by
// that, and runs the worker's agent over connections to it. Where it gossips, whom it
// trusts, and when it leaves is decided here; what it runs is not. Nobody needs to reach
// a worker, but gossip, and who looks whether it lives.
package server

import (
	"context"
	"errors"
	"path/filepath"
	"time"

	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/gossip"
	"github.com/millrace/millrace/identity"
	"github.com/millrace/millrace/telemetry"
	"github.com/millrace/millrace/worker/agent"
	"github.com/millrace/millrace/worker/roots"
	"github.com/millrace/millrace/worker/stream/network"
)

// Server is a worker's process.
type Server struct {
	config       Config
	incarnation  uint64
	keeper       *identity.Keeper // nil without TLS
	own          *own             // nil where the certificate is not its own to renew
	roots        *roots.Roots
	network      *network.Rules
	coordinators *coordinators
	agent        *agent.Agent
	gossip       *gossip.Gossip
	watched      *telemetry.Server
}

// New binds the worker's port, so that its address is known. Nothing runs yet. An error
// of the code api.Invalid names all that is wrong with the configuration.
func New(ctx context.Context, config Config) (*Server, error) {
	config, own, err := config.enrol()
	config = config.withDefaults()
	s := &Server{incarnation: uint64(time.Now().UnixNano()), own: own}
	if err == nil {
		err = config.check()
	}
	if err == nil {
		config, err = config.place(ctx)
	}
	s.config = config
	if err := errors.Join(err, s.open()); err != nil {
		return nil, errors.Join(api.Errorf(api.Invalid, "%v", err), s.release())
	}
	err = s.join(ctx)
	if err == nil {
		err = s.hire()
	}
	if err != nil {
		return nil, errors.Join(err, s.release())
	}
	return s, nil
}

// open opens what the configuration names: data roots and certificates.
func (s *Server) open() (err error) {
	var faults []error
	if s.roots, err = roots.Open(s.config.DataRoots); err != nil {
		faults = append(faults, err)
	}
	if s.network, err = network.Parse(s.config.AllowConnect); err != nil {
		faults = append(faults, err)
	}
	if s.config.TLS.Set() {
		if s.keeper, err = identity.Open(s.config.TLS); err != nil {
			faults = append(faults, err)
		} else {
			s.keeper.LogTo(s.config.Logger)
		}
	}
	for _, path := range s.secrets() {
		if _, err := s.roots.Real(path); err == nil && s.roots != nil {
			s.config.Logger.Warn("a private file of the worker is in a data folder, where every job can read it: move it", "file", path)
		}
	}
	return errors.Join(faults...)
}

// secrets are the files by which it is known to others, as absolute paths.
func (s *Server) secrets() []string {
	var files []string
	for _, file := range []string{s.config.TLS.Key, s.config.GossipKeyFile} {
		if path, err := filepath.Abs(file); err == nil && file != "" {
			files = append(files, path)
		}
	}
	return files
}

// join makes it a member of the fleet.
func (s *Server) join(ctx context.Context) (err error) {
	c := &s.config
	s.gossip, err = gossip.Start(ctx, gossip.Config{
		Name: c.Name, Incarnation: s.incarnation, Role: gossip.Worker,
		Bind: c.Gossip, Advertise: c.Advertise, Join: c.Join, KeyFile: c.GossipKeyFile, Profile: c.GossipProfile,
		Slots: c.Slots, Zone: c.Zone, Version: c.Version, Resolve: c.Resolve, Logger: c.Logger,
	})
	if err != nil && c.spareGossip != "" {
		c.Gossip, c.spareGossip = c.spareGossip, ""
		return s.join(ctx)
	}
	return err
}

// hire makes the agent, with the ways to its coordinator, and for others to watch it.
func (s *Server) hire() (err error) {
	c := &s.config
	if s.watched, err = telemetry.Listen(c.Watch, s.keeper, c.Logger); err != nil {
		return err
	}
	s.coordinators = newCoordinators(s.credentials(), c.Logger)
	programs := c.Programs
	programs.Secrets = append(programs.Secrets, s.secrets()...)
	s.agent, err = agent.New(agent.Config{
		Name: c.Name, Slots: c.Slots, MemoryBytes: c.MemoryBytes, TempDir: c.TempDir, TempBytes: c.TempBytes,
		Labels: c.Labels, Zone: c.Zone, Version: c.Version, Incarnation: s.incarnation, Network: s.network,
		Roots: s.roots, AllowCommands: c.AllowCommands, Programs: &programs, Functions: c.Functions, DrainWithin: c.DrainWithin,
		Dial: s.dial, OpenStore: c.OpenStore, Logger: c.Logger,
	})
	return err
}

// release gives back what New had taken when it failed.
func (s *Server) release() error {
	err := errors.Join(s.roots.Close(), s.own.release())
	if s.watched != nil {
		s.watched.Close()
	}
	if s.gossip != nil {
		err = errors.Join(err, s.gossip.Leave(0))
	}
	return err
}

// credentials are how it shows itself to coordinators, and knows them.
func (s *Server) credentials() credentials.TransportCredentials {
	if s.keeper == nil {
		return insecure.NewCredentials()
	}
	return s.keeper.ClientCredentials(identity.Coordinator)
}

// Name is the worker's name.
func (s *Server) Name() string { return s.config.Name }

// GossipAddr is where it gossips, as it tells others: HOST:PORT.
func (s *Server) GossipAddr() string { return s.gossip.Addr() }

// Watched is where others watch it.
func (s *Server) Watched() *telemetry.Server { return s.watched }

// Drain asks the worker to leave: running batches may finish within the time given (the
// configured one when 0), waiting ones go back. Run returns then.
func (s *Server) Drain(within time.Duration) { s.agent.Drain(within) }
