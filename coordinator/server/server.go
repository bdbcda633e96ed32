// Package server is a coordinator as a process: it opens its store, listens for
// clients and workers, gossips so that workers find it, and tells who may call
// what by their certificates. Where it listens, what it keeps where, who is let
// in, and how it stops is decided here; what a call means is not.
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
	"strings"
	"time"

	grpcprometheus "github.com/grpc-ecosystem/go-grpc-middleware/providers/prometheus"
	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator"
	"github.com/millrace/millrace/gossip"
	"github.com/millrace/millrace/identity"
	"github.com/millrace/millrace/store"
	"github.com/millrace/millrace/telemetry"
)

// Config is what a coordinator's process is made with.
type Config struct {
	// Listen is where clients and workers reach it, HOST:PORT; a port of 0 is
	// chosen. HOST may be an IPv6 address in brackets, or empty for all
	// addresses.
	Listen string
	// Gossip is where it gossips, HOST:PORT; the host of Listen and a free port
	// when empty.
	Gossip string
	// Join are members of the fleet that it joins, HOST:PORT of their gossip; workers
	// join by themselves.
	Join []string
	// Store is where all lies that must last, as OpenStore takes it. Of several
	// coordinators with one store one leads, and the others stand by. A folder of
	// its own, by the port that it listens on, when empty; where that port is chosen
	// it lasts as long as the process.
	Store string
	// OpenStore opens a store by its address; only folders are opened when nil.
	OpenStore func(ctx context.Context, address string) (store.Store, error)
	// Advertise is what others are told to reach it at, HOST or HOST:PORT
	// (Listen's own port then goes unsaid); found by itself when empty.
	Advertise string
	// TLS has its certificate, its key and the CA of the cluster; without them
	// everybody who reaches it may everything.
	TLS identity.Files
	// CAKey is the file with the key of a CA in TLS.CA, with which it signs
	// certificates for those who have one or a token; it signs none when empty.
	CAKey string
	// CertValid is how long those are valid: 7 days.
	CertValid time.Duration
	// GossipKeyFile holds the keys of the fleet's gossip; plain when empty.
	GossipKeyFile string
	// LeaseKeyFile holds the keys that seal leases; lease.key beside TLS.Key when empty.
	// It is not used without TLS.
	LeaseKeyFile string
	// ShareStore lets workers open the store themselves although there is TLS.
	ShareStore bool
	// GossipProfile is lan, wan or local; chosen from the address when empty.
	GossipProfile string
	// Insecure allows to be reached from elsewhere without TLS or a gossip key.
	Insecure bool
	// Watch is where others watch the process.
	Watch telemetry.Addresses
	// Version is the program's.
	Version string
	// Coordinator has all settings of jobs and workers. Logger and Version are
	// taken from here when they are not set there; what has to do with the store and
	// with other coordinators is.
	Coordinator coordinator.Config
	// Logger takes a line for each transition; slog's default when nil.
	Logger *slog.Logger
}

// Server is a coordinator's process.
type Server struct {
	config      Config
	addr        string  // as others are told; the best one
	self        process // as gossip knows it
	listener    net.Listener
	grpc        *grpc.Server
	coordinator *coordinator.Coordinator
	gossip      *gossip.Gossip
	store       store.Store
	scratch     string           // a folder that is removed at the end; empty where there is none
	drained     func()           // ends Run
	keeper      *identity.Keeper // nil without TLS
	watched     *telemetry.Server
	calls       *grpcprometheus.ServerMetrics
	logTimes    prometheus.Histogram

	leaseKeys *gossip.KeyFile // nil without TLS
}

// DefaultCertValid is how long certificates are valid that a coordinator signs:
// long enough for a weekend without one.
const DefaultCertValid = 7 * 24 * time.Hour

// Starting and stopping.
const (
	// stopWithin is how long calls that are under way may take when the server
	// stops; streams of the coordinator end at once.
	stopWithin = 2 * time.Second
	// openWithin is how long the store may take to open and be tested.
	openWithin = 30 * time.Second
	// leaveWithin is how long gossip may take to hear that it left.
	leaveWithin = time.Second
)

// New binds the ports, so that the addresses are known, and opens the store. It
// tells what is wrong with the configuration. Nothing is served yet.
func New(config Config) (*Server, error) {
	config = config.withDefaults()
	if err := config.check(); err != nil {
		return nil, err
	}
	s := &Server{config: config, calls: newCalls(), logTimes: newLogTimes()}
	if err := s.open(); err != nil {
		return nil, errors.Join(err, s.close())
	}
	return s, nil
}

func (s *Server) open() error {
	secured, peers, signer, err := s.secure()
	if err != nil {
		return err
	}
	if err := s.restrictWorkers(); err != nil {
		return err
	}
	if s.watched, err = telemetry.Listen(s.config.Watch, s.keeper, s.config.Logger); err != nil {
		return err
	}
	if err := s.checkAdvertised(peers); err != nil {
		return err
	}
	if s.listener, err = net.Listen("tcp", s.config.Listen); err != nil {
		return fmt.Errorf("listen for clients and workers: %w", err)
	}
	addresses, err := gossip.AdvertisedAddresses(context.Background(), s.config.Advertise, s.listener.Addr().String(), nil)
	if err != nil {
		return err
	}
	s.addr = addresses[0]
	s.self = process{memberName(s.addr), uint64(time.Now().UnixNano())}
	if err := s.openStore(); err != nil {
		return err
	}
	c := s.config.Coordinator
	c.Store, c.StoreURL, c.Lasting, c.Address, c.Peers = timed{s.store, s.logTimes}, s.config.Store, true, s.addr, peers
	c.Secured = s.config.TLS.Set()
	c.Leads = func(term uint64) { s.gossip.Lead(term) }
	c.Leave = func() { s.drained() }
	if s.coordinator, err = coordinator.New(c); err != nil {
		return err
	}
	s.grpc = grpc.NewServer(slices.Concat(s.coordinator.ServerOptions(), countCalls(s.calls), s.limitConnections(), secured)...)
	pb.RegisterIdentityServiceServer(s.coordinator.Register(s.grpc), &identityService{server: s, signer: signer})
	return s.join(addresses)
}

// close gives back what open has taken.
func (s *Server) close() error {
	var faults []error
	if s.listener != nil {
		if err := s.listener.Close(); !errors.Is(err, net.ErrClosed) {
			faults = append(faults, err)
		}
	}
	if s.watched != nil {
		s.watched.Close()
	}
	if s.store != nil {
		faults = append(faults, s.store.Close())
	}
	if s.scratch != "" {
		faults = append(faults, os.RemoveAll(s.scratch))
	}
	return errors.Join(faults...)
}

// withDefaults fills in what was left out.
func (c Config) withDefaults() Config {
	if c.Logger == nil {
		c.Logger = slog.Default()
	}
	if c.OpenStore == nil {
		c.OpenStore = func(_ context.Context, folder string) (store.Store, error) { return store.OpenFolder(folder) }
	}
	c.CertValid = cmp.Or(c.CertValid, DefaultCertValid)
	if c.Coordinator.Logger == nil {
		c.Coordinator.Logger = c.Logger
	}
	if c.Coordinator.Version == "" {
		c.Coordinator.Version = c.Version
	}
	if host, _, err := net.SplitHostPort(c.Listen); err == nil && c.Gossip == "" {
		c.Gossip = net.JoinHostPort(host, "0")
	}
	return c
}

// check tells what of the addresses is wrong, or open to strangers.
func (c Config) check() error {
	if err := errors.Join(checkAddress("Listen (--listen)", c.Listen), checkAddress("Gossip (--gossip)", c.Gossip)); err != nil {
		return err
	}
	return errors.Join(identity.CheckExposure(identity.Coordinator, c.TLS.Set(), c.GossipKeyFile != "", c.Insecure, c.Listen, c.Gossip),
		c.Watch.Check(c.TLS.Set(), c.Insecure))
}

// warnExposed logs what is open to strangers, as it was said to be meant.
func (c Config) warnExposed() {
	if open := identity.Exposure(identity.Coordinator, c.TLS.Set(), c.GossipKeyFile != "", c.Listen, c.Gossip); open != "" {
		c.Logger.Warn(open + ", as --insecure says")
	}
}

func checkAddress(name, address string) error {
	if _, _, err := net.SplitHostPort(address); err != nil {
		return fmt.Errorf("coordinator: %s is %q; it must be HOST:PORT, an IPv6 address in brackets", name, address)
	}
	return nil
}

// secure is how connections are secured: those that are accepted, and those to
// other coordinators; and who signs certificates, if somebody does.
func (s *Server) secure() ([]grpc.ServerOption, []grpc.DialOption, *identity.Signer, error) {
	if !s.config.TLS.Set() {
		if s.config.CAKey != "" {
			return nil, nil, nil, errors.New("--tls-ca-key also needs --tls-cert, --tls-key and --tls-ca")
		}
		return nil, nil, nil, nil
	}
	s.renewOwn()
	keeper, err := identity.Open(s.config.TLS)
	if err != nil {
		return nil, nil, nil, err
	}
	if err := keeper.Require(identity.Coordinator); err != nil {
		return nil, nil, nil, err
	}
	keeper.LogTo(s.config.Logger)
	s.keeper, s.config.Coordinator.Bans = keeper, keeper.Bans()
	var signer *identity.Signer
	if s.config.CAKey != "" {
		if signer, err = keeper.Signer(s.config.CAKey, s.config.CertValid); err != nil {
			return nil, nil, nil, err
		}
	}
	// TLS buffers its input, so a second buffer would only cost 32 KiB for each connection.
	return []grpc.ServerOption{grpc.Creds(keeper.ServerCredentials()), grpc.ReadBufferSize(0)},
		[]grpc.DialOption{grpc.WithTransportCredentials(keeper.ClientCredentials(identity.Coordinator))}, signer, nil
}

// openStore opens the store, or the folder that stands for one, and finds out
// whether it is fit for the purpose.
func (s *Server) openStore() (err error) {
	switch where := s.config.Store; {
	case where == "":
		err = s.ownFolder()
	case !strings.Contains(where, "://"):
		s.config.Store, err = filepath.Abs(where) // as workers may see it, too
	}
	if err != nil {
		return err
	}
	if s.scratch != "" {
		folder, err := store.OpenScratch(s.scratch)
		if err == nil {
			s.store = folder
		}
		return err
	}
	ctx, cancel := context.WithTimeout(context.Background(), openWithin)
	defer cancel()
	opened, err := s.config.OpenStore(ctx, s.config.Store)
	if err != nil {
		return err
	}
	s.store = opened
	if err := s.checkSecured(ctx); err != nil {
		return err
	}
	if err = store.Check(ctx, s.store); err != nil && !errors.Is(err, store.ErrUnfit) {
		s.config.Logger.Warn("the store could not be tested", "error", err) // which may pass
		return nil
	}
	return err
}

// ownFolder makes the place where a coordinator keeps what must last when nobody
// says.
func (s *Server) ownFolder() error {
	_, port, err := net.SplitHostPort(s.config.Listen)
	if err == nil && port == "0" { // the next one will be another
		s.scratch, err = os.MkdirTemp("", "millrace-coordinator-")
		s.config.Store = s.scratch
		return err
	}
	state, err := store.StateFolder()
	if err != nil {
		return fmt.Errorf("there is no default folder for the store: %w; set --store", err)
	}
	s.config.Store = filepath.Join(state, port)
	return os.MkdirAll(s.config.Store, 0o700)
}

// join makes it a member of the fleet that is reached where it listens.
func (s *Server) join(addresses []string) (err error) {
	s.gossip, err = gossip.Start(context.Background(), gossip.Config{
		Name: s.self.name, Incarnation: s.self.incarnation, Role: gossip.Coordinator, Join: s.config.Join,
		Bind: s.config.Gossip, Advertise: gossip.HostOf(s.config.Advertise), KeyFile: s.config.GossipKeyFile, Profile: s.config.GossipProfile,
		Addresses: addresses, Version: s.config.Version, Logger: s.config.Logger,
	})
	if err != nil {
		return fmt.Errorf("gossip: %w", err)
	}
	return nil
}

// memberName is the name of the coordinator that is reached at an address.
func memberName(addr string) string {
	name := "coordinator-" + addr
	return name[:min(len(name), gossip.MaxName)]
}

// Addr is where clients and workers reach it, as it tells others: HOST:PORT.
func (s *Server) Addr() string { return s.addr }

// GossipAddr is where it gossips, as it tells others: HOST:PORT.
func (s *Server) GossipAddr() string { return s.gossip.Addr() }
