// Package server is the worker process. It joins gossip, finds the leader through gossip or a token, and
// runs the worker's agent. It decides addresses, credentials and shutdown, but not which batches run. The
// worker dials the coordinator; it needs inbound access only for gossip, health checks and
// direct exchanges.
//
// This package is not part of the public API, and makes no compatibility promise.
package server

import (
	"context"
	"errors"
	"path/filepath"
	"slices"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/credentials/insecure"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/cluster/gossip"
	"github.com/millrace/millrace/internal/cluster/identity"
	"github.com/millrace/millrace/internal/contract/rpc"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/access/netpolicy"
	"github.com/millrace/millrace/internal/engine/processors/command"
	"github.com/millrace/millrace/internal/engine/processors/command/gpu"
	"github.com/millrace/millrace/internal/engine/processors/command/sandbox"
	"github.com/millrace/millrace/worker/agent"
)

// A worker starts in three steps:
//
//  1. ReserveResources validates the configuration, and acquires what must survive a restart of the process: the
//     worker's name, its certificate folder and its gossip ports.
//  2. New opens the data roots and the credentials, starts gossip, and creates the agent, which maintains the session
//     with the leader and runs the leases.
//  3. Server.Run runs the agent until the worker has drained or is stopped.

// Server is a worker's process.
type Server struct {
	config            Config
	incarnation       uint64
	certReloader      *identity.CertReloader // nil without TLS
	ownCertificate    *identity.CertStore    // nil without a token
	dataRoots         *dataroots.Roots
	networkRules      *netpolicy.Rules
	coordinatorFinder *coordinatorFinder
	lastDialedLeader  atomic.Value // the coordinator's address that the agent has dialled last; may be empty
	agent             *agent.Agent
	gossip            *gossip.Gossip // nil with a tunnel
	tokenHostResolver gossip.BackgroundResolver
}

// New makes a worker from ReservedResources.Config. An error with the code api.Invalid
// lists the errors in the configuration.
func New(ctx context.Context, config Config) (*Server, error) {
	s := &Server{config: config, incarnation: uint64(time.Now().UnixNano())}
	if err := s.openRootsAndCredentials(); err != nil {
		return nil, errors.Join(rpc.Errorf(api.Invalid, "%v", err), s.releaseResources())
	}

	if err := s.startGossip(ctx); err != nil {
		return nil, errors.Join(err, s.releaseResources())
	}
	if err := s.initAgent(ctx); err != nil {
		return nil, errors.Join(err, s.releaseResources())
	}
	return s, nil
}

// openRootsAndCredentials opens the data roots and certificates, and parses the network rules. It continues after an
// error, in order to report all errors together.
func (s *Server) openRootsAndCredentials() error {
	var rootsErr, networkErr, certStoreErr, tlsErr error
	s.dataRoots, rootsErr = dataroots.Open(s.config.DataRoots)
	s.networkRules, networkErr = netpolicy.ParseRules(s.config.AllowConnect)

	if s.config.CertFolder != "" {
		s.ownCertificate, certStoreErr = identity.OpenCertStore(s.config.CertFolder, nil)
	}
	if s.config.Keys != nil {
		s.ownCertificate, s.certReloader, certStoreErr = identity.NewInMemoryCertStore(s.config.Keys, s.config.OnKeysRenewed)
	} else if s.config.TLS.IsSet() {
		s.certReloader, tlsErr = identity.OpenCertReloader(s.config.TLS)
	}
	if s.certReloader != nil {
		s.certReloader.StartLogging(s.config.Logger)
	}

	for _, secret := range s.secretFiles() {
		path, _ := filepath.Abs(secret.Path)
		if _, err := s.dataRoots.Real(path); err == nil && s.dataRoots != nil {
			s.config.Logger.Warn("a private file of the worker is in a data folder, where every job can read it: move it", "file", path)
		}
	}
	return errors.Join(rootsErr, networkErr, certStoreErr, tlsErr)
}

// secretFiles returns the worker's private files.
func (s *Server) secretFiles() []sandbox.Secret {
	c := &s.config
	secrets := []sandbox.Secret{
		{What: "private key (--tls-key)", Path: c.TLS.Key},
		{What: "gossip key (--gossip-key-file)", Path: c.GossipKeyFile},
	}
	if c.CertFolder != "" {
		// Check the folder, because the key in it may not exist yet.
		secrets[0] = sandbox.Secret{What: "state folder (XDG_STATE_HOME)", Path: c.CertFolder}
	}
	for _, key := range s.networkRules.PrivateKeyFiles() {
		secrets = append(secrets, sandbox.Secret{What: "client key (--allow-connect)", Path: key})
	}
	secrets = append(secrets, c.Programs.Secrets...)
	return slices.DeleteFunc(secrets, func(secret sandbox.Secret) bool { return secret.Path == "" })
}

// startGossip makes the worker a gossip member, unless it uses a tunnel.
func (s *Server) startGossip(ctx context.Context) (err error) {
	c := &s.config
	if c.Tunneled {
		return nil
	}

	var readKeys func() ([]byte, error)
	if c.Keys.HasGossipKeys() {
		readKeys = s.ownCertificate.ReadGossipKeys
	}
	s.gossip, err = gossip.Start(ctx, gossip.Config{
		Name: c.Name, Incarnation: s.incarnation, Role: gossip.Worker, Slots: c.Slots, Zone: c.Zone, Version: c.versionAndBuild(),
		BindAddress: c.Gossip, BoundSockets: c.GossipPorts, AdvertiseAddress: c.Advertise,
		SeedAddresses: c.Join, Resolver: c.Resolver, IsGossipOptional: slices.Equal(c.Join, c.TokenAddresses.Gossip),
		KeyFile: c.GossipKeyFile, ReadKeys: readKeys, RequireSameUser: c.requiresSameUserPeers(),
		TimingProfile: c.GossipProfile, Logger: c.Logger,
	})
	return err
}

// initAgent creates the agent and its coordinator dialer.
func (s *Server) initAgent(ctx context.Context) error {
	c := &s.config
	credentials := insecure.NewCredentials()
	if s.certReloader != nil {
		credentials = s.certReloader.ClientCredentials(identity.Coordinator)
	} else if c.requiresSameUserPeers() {
		credentials = identity.SameUserCredentials()
	}

	s.tokenHostResolver.Resolver = c.Resolver
	s.coordinatorFinder = newCoordinatorFinder(credentials, s.tokenCoordinatorAddresses, c.Logger)
	var attachPolicy agent.AttachPolicy // nil with a tunnel, whose other end chooses the coordinator
	if c.Tunneled {
		s.coordinatorFinder.useTunnel(c.DialTunnel)
	} else {
		s.coordinatorFinder.joinAddresses = s.gossip.Seeds
		s.coordinatorFinder.hasJoinedGossip = s.gossip.HasJoined
		s.coordinatorFinder.rejoinGossip = s.gossip.Rejoin
		s.coordinatorFinder.homeCluster = c.Home
		s.coordinatorFinder.onHomeClusterChanged = c.OnHomeChanged
		attachPolicy = s.coordinatorFinder
	}

	gpus, err := gpu.ResolveDevices(c.GPUDevices)
	if err != nil {
		return err
	}
	var sandbox *sandbox.Config
	if !c.Unconfined {
		sandbox = new(c.Programs)
		sandbox.Secrets = s.secretFiles()
	}

	s.agent, err = agent.New(ctx, agent.Config{
		// Identity and resources.
		Name: c.Name, Incarnation: s.incarnation, Host: c.Host, Zone: c.Zone, Labels: c.Labels, Version: c.versionAndBuild(),
		Slots: c.Slots, MemoryBytes: c.MemoryBytes, GPUs: gpus, TempDir: c.TempDir, TempBytes: c.TempBytes,

		// What jobs may use.
		Owner: c.Owner, OnlyForUsers: c.OnlyFor, DataRoots: s.dataRoots, NetworkRules: s.networkRules,
		AllowCommands: command.Allowlist(c.AllowCommands).WithShellAliases(), Sandbox: sandbox,
		Functions: c.Functions, PythonFunctions: c.PythonFunctions, PythonEnvs: c.PythonEnvs, NoSQL: c.NoSQL,

		// Connections.
		Dial:           s.dialCoordinator,
		DialLeader:     func(address string) (agent.Conn, error) { return s.coordinatorFinder.dialAddresses(address) },
		AttachPolicy:   attachPolicy,
		OpenStore:      c.OpenStore,
		ShuffleNetwork: s.shuffleNetwork(),

		// Lifetime and reporting.
		DrainGracePeriod: c.DrainWithin, IdleTimeout: c.IdleExit, ExitDeadline: c.Until,
		Supervisor: c.Supervisor, Logger: c.Logger, AfterAttempt: c.AfterAttempt,
	})
	return err
}

// releaseResources frees the server's resources after New has failed.
func (s *Server) releaseResources() error {
	err := s.dataRoots.Close()
	if s.gossip != nil {
		err = errors.Join(err, s.gossip.Leave(0))
	}
	return err
}

// Name is the worker's name.
func (s *Server) Name() string { return s.config.Name }

// GossipAddr is the advertised gossip address, as HOST:PORT; empty with a tunnel.
func (s *Server) GossipAddr() string {
	if s.gossip == nil {
		return ""
	}
	return s.gossip.AdvertisedAddress()
}

// Agent returns the worker's agent, for its metrics.
func (s *Server) Agent() *agent.Agent { return s.agent }

// CertReloader holds the worker's certificate. It is nil without TLS.
func (s *Server) CertReloader() *identity.CertReloader { return s.certReloader }

// Drain stops the worker gracefully, and Run then returns. Waiting batches go back to the coordinator. Running
// batches get the given grace period; 0 means Config.DrainWithin.
func (s *Server) Drain(within time.Duration) { s.agent.Drain(within) }
