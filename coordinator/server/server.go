// Package server runs a coordinator as a process. It opens the store, listens for clients and
// workers, sets up TLS, and joins the gossip. It decides about addresses, startup and shutdown;
// package coordinator handles the calls.
//
// This package is not part of the public API, and makes no compatibility promise.
package server

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"slices"
	"sync/atomic"
	"time"

	grpcprometheus "github.com/grpc-ecosystem/go-grpc-middleware/providers/prometheus"
	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator"
	"github.com/millrace/millrace/coordinator/log"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/cluster/gossip"
	"github.com/millrace/millrace/internal/cluster/identity"
	"github.com/millrace/millrace/internal/cluster/telemetry"
	"github.com/millrace/millrace/internal/cluster/telemetry/export"
	"github.com/millrace/millrace/internal/storage/store"
)

// Config holds the settings of a coordinator's process.
type Config struct {
	// ListenAddr is the HOST:PORT for clients and workers. Port 0 picks a free port. HOST may be an
	// IPv6 address in brackets, or empty for all addresses.
	ListenAddr string
	// GossipAddr is the HOST:PORT for gossip. The default is ListenAddr's host and a free port.
	GossipAddr string
	// JoinAddrs lists the gossip addresses of other members. Workers join by themselves.
	JoinAddrs []string
	// StoreURL is the address of the store, which is passed to OpenStore. Coordinators that share a store elect a
	// leader. The default is a folder named after the port in ListenAddr, or a temporary folder if that port is 0.
	StoreURL string
	// OpenStore opens a store by its address. If it is nil, the store must be a local folder.
	OpenStore func(ctx context.Context, address string) (store.Store, error)
	// AdvertiseAddr is the HOST or HOST:PORT at which other processes reach this coordinator. By default, the port is
	// the one in ListenAddr, and the host is detected automatically.
	AdvertiseAddr string
	// TLS names the certificate, the key and the CA. Without TLS, callers have no roles.
	TLS identity.Files
	// CAKeyFile is the file with the private key of one of the CAs in TLS.CA. If it is set, the coordinator signs new
	// certificates for callers that present a certificate or a token.
	CAKeyFile string
	// CertValidity is how long the certificates that the coordinator signs are valid. The default is 30 days.
	CertValidity time.Duration
	// GossipKeyFile holds the keys that encrypt gossip. Without it, gossip is not encrypted.
	GossipKeyFile string
	// LeaseKeyFile holds the keys with which the coordinator signs leases. The default is lease.key in the folder
	// of TLS.Key. The file is not used without TLS.
	LeaseKeyFile string
	// ShareStore lets workers open the store directly, even with TLS.
	ShareStore bool
	// GossipProfile is lan, wan or local. If it is empty, it is chosen from the address.
	GossipProfile string
	// Insecure turns off the safety checks for a coordinator without TLS or a gossip key. Other users may then
	// access the coordinator, and it may listen on addresses other than loopback.
	Insecure bool
	// TelemetryAddrs has the addresses for metrics and profiles.
	TelemetryAddrs telemetry.ListenAddresses
	// Version is the binary's version.
	Version string
	// Coordinator has the settings for jobs and workers. Its Logger and Version default to the Logger and Version
	// of this Config. The server itself sets the fields that concern the store and other coordinators.
	Coordinator coordinator.Config
	// Logger gets a line for each state change. Nil means slog's default.
	Logger *slog.Logger
}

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
	tempStoreDir    string             // a temporary store that is removed at the end, or empty
	stopAfterDrain  func()             // ends Run
	certReloader    *identity.Reloader // nil without TLS
	telemetryServer *export.Server
	grpcMetrics     *grpcprometheus.ServerMetrics
	logWriteLatency prometheus.Histogram

	announcedLogName atomic.Value    // the gossip.LogName that this coordinator announces
	leaseKeys        *gossip.KeyFile // nil without TLS
}

// DefaultCertValidity is how long signed certificates are valid by default. It is long enough that certificates don't
// expire while a user is on holiday.
const DefaultCertValidity = 30 * 24 * time.Hour

// Timeouts for starting and stopping.
const (
	// gracefulStopTimeout is how long running calls may take at shutdown. Streams end at once.
	gracefulStopTimeout = 2 * time.Second
	// openStoreTimeout is how long the store may take to open and be tested.
	openStoreTimeout = 30 * time.Second
	// gossipLeaveTimeout is how long it may take to announce the exit by gossip.
	gossipLeaveTimeout = time.Second
)

// New checks the config, binds the ports and opens the store. It serves nothing until Run.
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

	if err := s.openStore(); err != nil {
		return err
	}
	s.coordinator, err = coordinator.New(s.coordinatorConfig(auth.peerDialOptions))
	if err != nil {
		return err
	}

	limitOptions := s.limitConnections()
	options := slices.Concat(s.coordinator.ServerOptions(), grpcMetricsOptions(s.grpcMetrics), limitOptions, auth.serverOptions)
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
	c.Durable = true
	c.Address = s.advertisedAddr
	c.PeerDialOptions = peerDialOptions
	c.UsesCertificates = s.config.TLS.Set()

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
	return errors.Join(errs...)
}

// withDefaults fills in the zero fields.
func (c Config) withDefaults() Config {
	if c.Logger == nil {
		c.Logger = slog.Default()
	}
	if c.OpenStore == nil {
		c.OpenStore = func(_ context.Context, folder string) (store.Store, error) { return store.OpenFolder(folder) }
	}
	c.CertValidity = cmp.Or(c.CertValidity, DefaultCertValidity)
	if c.Coordinator.Logger == nil {
		c.Coordinator.Logger = c.Logger
	}
	if c.Coordinator.Version == "" {
		c.Coordinator.Version = c.Version
	}

	if host, _, err := net.SplitHostPort(c.ListenAddr); err == nil && c.GossipAddr == "" {
		c.GossipAddr = net.JoinHostPort(host, "0")
	}
	return c
}

// validate rejects invalid addresses. Unless Insecure is set, it also rejects unprotected addresses.
func (c Config) validate() error {
	if err := errors.Join(checkAddress("Listen (--listen)", c.ListenAddr), checkAddress("Gossip (--gossip)", c.GossipAddr)); err != nil {
		return err
	}

	hasTLS, hasGossipKey := c.TLS.Set(), c.GossipKeyFile != ""
	return errors.Join(
		identity.CheckExposure(identity.Coordinator, hasTLS, hasGossipKey, c.Insecure, c.ListenAddr, c.GossipAddr),
		c.TelemetryAddrs.Check(hasTLS, c.Insecure),
	)
}

// warnIfExposed logs a warning about unprotected addresses, which are allowed only because Insecure is set.
func (c Config) warnIfExposed() {
	hasTLS, hasGossipKey := c.TLS.Set(), c.GossipKeyFile != ""
	if exposure := identity.ExposureWarning(identity.Coordinator, hasTLS, hasGossipKey, c.ListenAddr, c.GossipAddr); exposure != "" {
		c.Logger.Warn(exposure + ", as --insecure says")
	}
}

func checkAddress(name, address string) error {
	if _, _, err := net.SplitHostPort(address); err != nil {
		return fmt.Errorf("coordinator: %s is %q; it must be HOST:PORT, an IPv6 address in brackets", name, address)
	}
	return nil
}

// authentication holds the means by which a coordinator authenticates connections. The zero value authenticates nobody.
type authentication struct {
	serverOptions   []grpc.ServerOption
	peerDialOptions []grpc.DialOption // for calls to other coordinators
	signer          *identity.Signer  // nil without Config.CAKeyFile
}

// setUpAuthentication chooses how to authenticate connections. Without TLS, the coordinator accepts only its own Unix
// user, unless Config.Insecure is set.
func (s *Server) setUpAuthentication() (authentication, error) {
	switch {
	case s.config.TLS.Set():
		return s.setUpTLS()
	case s.config.CAKeyFile != "":
		return authentication{}, errors.New("--tls-ca-key also needs --tls-cert, --tls-key and --tls-ca")
	case s.config.Insecure:
		return authentication{}, nil
	}
	return authentication{
		serverOptions:   []grpc.ServerOption{grpc.Creds(identity.SameUserCredentials())},
		peerDialOptions: []grpc.DialOption{grpc.WithTransportCredentials(identity.SameUserCredentials())},
	}, nil
}

// setUpTLS loads the coordinator's certificate into s.certReloader, and returns the credentials for mutual TLS.
func (s *Server) setUpTLS() (authentication, error) {
	s.renewOwnCertificateIfDue() // it may have expired while the coordinator was down
	reloader, err := identity.OpenReloader(s.config.TLS)
	if err != nil {
		return authentication{}, err
	}
	if err := reloader.RequireOwnRole(identity.Coordinator); err != nil {
		return authentication{}, err
	}

	reloader.StartLogging(s.config.Logger)
	s.certReloader = reloader
	s.config.Coordinator.Bans = reloader.Bans()
	s.config.Coordinator.CertificateExpiry = reloader.ExpiresAt

	var signer *identity.Signer
	if s.config.CAKeyFile != "" {
		if signer, err = reloader.NewSigner(s.config.CAKeyFile, s.config.CertValidity); err != nil {
			return authentication{}, err
		}
	}
	return authentication{
		// TLS already buffers its input, so gRPC's read buffer would only waste 32 KiB per connection.
		serverOptions:   []grpc.ServerOption{grpc.Creds(reloader.ServerCredentials()), grpc.ReadBufferSize(0)},
		peerDialOptions: []grpc.DialOption{grpc.WithTransportCredentials(reloader.ClientCredentials(identity.Coordinator))},
		signer:          signer,
	}, nil
}

// openStore opens the store or its default folder, and tests that it can hold a log.
func (s *Server) openStore() (err error) {
	switch {
	case s.config.StoreURL == "":
		err = s.createDefaultStoreDir()
	case !location.IsURL(s.config.StoreURL):
		s.config.StoreURL, err = filepath.Abs(s.config.StoreURL) // workers may open it from another directory
	}
	if err != nil {
		return err
	}

	// A temporary store is new and empty, so it needs none of the checks below.
	if s.tempStoreDir != "" {
		folder, err := store.OpenScratch(s.tempStoreDir)
		if err != nil {
			return err
		}
		s.store = folder
		return nil
	}

	ctx, cancel := context.WithTimeout(context.Background(), openStoreTimeout)
	defer cancel()
	opened, err := s.config.OpenStore(ctx, s.config.StoreURL)
	if err != nil {
		return err
	}
	s.store = opened

	if err := log.CheckFormat(ctx, s.store); err != nil {
		return fmt.Errorf("%s: %w", location.Redacted(s.config.StoreURL), err)
	}
	if err := s.checkStoreTLSRequirement(ctx); err != nil {
		return err
	}
	if err := store.Check(ctx, s.store); err != nil {
		if errors.Is(err, store.ErrUnfit) {
			return err
		}
		// The error may be temporary, so only log it and start anyway.
		s.config.Logger.Warn("the store could not be tested", "error", err)
	}
	return nil
}

// createDefaultStoreDir creates the default folder for the store.
func (s *Server) createDefaultStoreDir() error {
	_, port, err := net.SplitHostPort(s.config.ListenAddr)
	// With port 0, the real port differs at each start, so a folder can't be named after it. Use a temporary folder.
	if err == nil && port == "0" {
		s.tempStoreDir, err = os.MkdirTemp("", "millrace-coordinator-")
		s.config.StoreURL = s.tempStoreDir
		return err
	}

	s.config.StoreURL, err = store.MakeStateFolder(port)
	if err != nil {
		return fmt.Errorf("there is no default folder for the store: %w; set --store", err)
	}
	return nil
}

// startGossip starts gossip, and advertises the addresses.
func (s *Server) startGossip(addresses []string) (err error) {
	s.gossip, err = gossip.Start(context.Background(), gossip.Config{
		Name:             s.gossipID.name,
		Incarnation:      s.gossipID.incarnation,
		Role:             gossip.Coordinator,
		SeedAddresses:    s.config.JoinAddrs,
		BindAddress:      s.config.GossipAddr,
		AdvertiseAddress: gossip.HostFromAddress(s.config.AdvertiseAddr),
		KeyFile:          s.config.GossipKeyFile,
		TimingProfile:    s.config.GossipProfile,
		GRPCAddresses:    addresses,
		Version:          s.config.Version,
		Logger:           s.config.Logger,
		RequireSameUser:  !s.config.TLS.Set() && !s.config.Insecure,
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
