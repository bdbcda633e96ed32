// Package server runs a coordinator as a process. It opens the store, listens for clients and
// workers, sets up TLS, and joins the gossip. It decides about addresses, startup and shutdown;
// package coordinator handles the calls.
//
// This package is not part of the public API, and makes no compatibility promise.
package server

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"slices"
	"sync/atomic"
	"time"

	grpcprometheus "github.com/grpc-ecosystem/go-grpc-middleware/providers/prometheus"
	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator"
	"github.com/millrace/millrace/internal/cluster/gossip"
	"github.com/millrace/millrace/internal/cluster/identity"
	"github.com/millrace/millrace/internal/cluster/telemetry/export"
	"github.com/millrace/millrace/internal/storage/store"
)

// Server is a coordinator's process.
type Server struct {
	config          Config
	advertisedAddr  string    // the first advertised address
	gossipID        processID // its identity in gossip
	listener        net.Listener
	grpcServer      *grpc.Server
	coordinator     *coordinator.Coordinator
	gossip          *gossip.Gossip
	store           store.Store
	tempStoreDir    string                 // a temporary store that is removed at the end, or empty
	stopAfterDrain  func()                 // ends Run
	certReloader    *identity.CertReloader // nil without TLS
	telemetryServer *export.Server
	probes          probeServer
	grpcMetrics     *grpcprometheus.ServerMetrics
	logWriteLatency prometheus.Histogram

	announcedLogName atomic.Value    // the gossip.LogName that this coordinator announces
	leaseKeys        *gossip.KeyFile // nil without TLS
	derivedGossipKey []byte          // nil unless the gossip key is derived from the CA's key
}

// Timeouts for starting and stopping.
const (
	// gracefulStopTimeout is how long running calls may take at shutdown. Streams end at once.
	gracefulStopTimeout = 2 * time.Second
	// openStoreTimeout is how long the store may take to open and be tested.
	openStoreTimeout = 30 * time.Second
	// gossipLeaveTimeout is how long it may take to announce the exit by gossip.
	gossipLeaveTimeout = time.Second
)

// New checks the config, binds the ports and opens the store. Until Run, it serves only the probes.
func New(config Config) (*Server, error) {
	config = config.withDefaults()
	if err := config.validate(); err != nil {
		return nil, err
	}

	s := &Server{config: config, grpcMetrics: newGRPCMetrics(), logWriteLatency: newLogWriteHistogram()}
	if err := s.open(); err != nil {
		return nil, errors.Join(err, s.close())
	}
	return s, nil
}

// open acquires the server's resources, and creates its components. If it fails, the caller must call close.
func (s *Server) open() error {
	if err := s.probes.start(s.config.ProbeAddr, s.config.Logger); err != nil {
		return err
	}
	auth, err := s.setUpAuthentication()
	if err != nil {
		return err
	}
	if err := s.configureWorkerRestrictions(); err != nil {
		return err
	}
	s.telemetryServer, err = export.Listen(s.config.TelemetryAddrs, s.config.Logger)
	if err != nil {
		return err
	}

	if err := s.checkAdvertisedAddressFree(auth.peerDialOptions); err != nil {
		return err
	}
	s.listener, err = net.Listen("tcp", s.config.ListenAddr)
	if err != nil {
		return fmt.Errorf("listen for clients and workers: %w", err)
	}
	addresses, err := gossip.AdvertisedAddresses(context.Background(), s.config.AdvertiseAddr, s.listener.Addr().String())
	if err != nil {
		return err
	}
	s.advertisedAddr = addresses[0]
	s.gossipID = processID{name: gossipMemberName(s.advertisedAddr), incarnation: uint64(time.Now().UnixNano())}
	if err := s.addAdvertisedHostsToCertificate(addresses); err != nil {
		return err
	}

	if err := s.openStore(); err != nil {
		return err
	}
	s.coordinator, err = coordinator.New(s.coordinatorConfig(auth.peerDialOptions))
	if err != nil {
		return err
	}

	limitOptions := s.limitConnections()
	options := slices.Concat(s.coordinator.ServerOptions(), grpcMetricsOptions(s.grpcMetrics), limitOptions, auth.serverOptions)
	options = append(options, s.coordinator.CredentialsOption(auth.serverCredentials))
	s.grpcServer = grpc.NewServer(options...)
	registrar := s.coordinator.Register(s.grpcServer)
	pb.RegisterIdentityServiceServer(registrar, &identityService{server: s, signer: auth.signer})

	return s.startGossip(addresses)
}

// coordinatorConfig completes Config.Coordinator with the server's store, address and gossip.
func (s *Server) coordinatorConfig(peerDialOptions []grpc.DialOption) coordinator.Config {
	c := s.config.Coordinator
	c.Store = logLatencyStore{Store: s.store, writeLatency: s.logWriteLatency}
	c.StoreURL = s.config.StoreURL
	c.HasDurableLog = true
	c.Address = s.advertisedAddr
	c.PeerDialOptions = peerDialOptions
	c.UsesCertificates = s.config.TLS.IsSet()

	// These are closures rather than method values, because s.gossip and s.stopAfterDrain are set later.
	c.OnLeadershipChange = func(term uint64, log gossip.LogName) {
		s.announcedLogName.Store(log)
		s.gossip.AnnounceLeadership(term, log)
	}
	c.GossipMembers = func() []gossip.Member { return s.gossip.Members() }
	c.OnDrained = func() { s.stopAfterDrain() }
	return c
}

// close releases the resources that the open method has acquired.
func (s *Server) close() error {
	var errs []error
	if s.listener != nil {
		if err := s.listener.Close(); !errors.Is(err, net.ErrClosed) {
			errs = append(errs, err)
		}
	}
	if s.telemetryServer != nil {
		s.telemetryServer.Close()
	}
	if s.store != nil {
		errs = append(errs, s.store.Close())
	}
	if s.tempStoreDir != "" {
		errs = append(errs, os.RemoveAll(s.tempStoreDir))
	}
	s.probes.close()
	return errors.Join(errs...)
}

// startGossip starts gossip, and advertises the addresses.
func (s *Server) startGossip(addresses []string) (err error) {
	var readKeys func() ([]byte, error)
	if s.derivedGossipKey != nil {
		readKeys = func() ([]byte, error) { return s.derivedGossipKey, nil }
	}

	s.gossip, err = gossip.Start(context.Background(), gossip.Config{
		Name:             s.gossipID.name,
		Incarnation:      s.gossipID.incarnation,
		Role:             gossip.Coordinator,
		SeedAddresses:    s.config.JoinAddrs,
		BindAddress:      s.config.GossipAddr,
		AdvertiseAddress: gossip.HostFromAddress(s.config.AdvertiseAddr),
		KeyFile:          s.config.GossipKeyFile,
		ReadKeys:         readKeys,
		TimingProfile:    s.config.GossipProfile,
		GRPCAddresses:    addresses,
		Version:          s.config.Version,
		Logger:           s.config.Logger,
		RequireSameUser:  !s.config.TLS.IsSet() && !s.config.Insecure,
	})
	if err != nil {
		return fmt.Errorf("gossip: %w", err)
	}
	return nil
}

// gossipMemberName returns the gossip name of the coordinator at an address.
func gossipMemberName(addr string) string {
	name := "coordinator-" + addr
	return name[:min(len(name), gossip.MaxNameBytes)]
}

// Addr returns the advertised HOST:PORT for clients and workers.
func (s *Server) Addr() string { return s.advertisedAddr }

// GossipAddr returns the advertised HOST:PORT for gossip.
func (s *Server) GossipAddr() string { return s.gossip.AdvertisedAddress() }

// ListenAddr returns the HOST:PORT that is bound for clients and workers.
func (s *Server) ListenAddr() string { return s.listener.Addr().String() }
