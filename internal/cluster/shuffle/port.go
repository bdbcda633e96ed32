package shuffle

import (
	"cmp"
	"context"
	"fmt"
	"net"
	"net/netip"
	"strconv"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/keepalive"
	grpcpeer "google.golang.org/grpc/peer"
	"google.golang.org/grpc/stats"
	"google.golang.org/grpc/status"

	"github.com/millrace/millrace/internal/base/connlimit"
	"github.com/millrace/millrace/internal/cluster/identity"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store/output"
	"github.com/millrace/millrace/internal/storage/store/remote"
)

// Network says how workers reach each other. With its zero value, a worker reads only from the store.
type Network struct {
	// Listen is the HOST:PORT on which this worker serves its outputs to other workers. If it is empty, the worker
	// holds no outputs.
	Listen string
	// Advertise is the IP address at which other workers reach this worker. The default is the host in the Listen
	// address.
	Advertise netip.Addr
	// Server holds the credentials for incoming connections from other workers. Client holds the credentials for
	// outgoing connections.
	Server, Client credentials.TransportCredentials
}

// isDistant reports whether the readers may be on other machines.
func (n Network) isDistant() bool { return n.Listen != "" && !identity.IsLocal(n.Listen) }

// NoPort is the value of --exchange-port that keeps a worker from opening a port for other workers.
const NoPort = "none"

// CheckPort validates a value of --exchange-port. It must be a port number, NoPort, or empty for any free port.
func CheckPort(setting string) error {
	if _, err := strconv.ParseUint(setting, 10, 16); err != nil && setting != "" && setting != NoPort {
		return fmt.Errorf("--exchange-port %.20q: give a number up to 65535, or %s", setting, NoPort)
	}
	return nil
}

// Address returns the value for Network.Listen, given a host and a port setting that CheckPort has accepted.
func Address(host, setting string) string {
	if setting == NoPort {
		return ""
	}
	return net.JoinHostPort(host, cmp.Or(setting, "0"))
}

// Secured returns a Network with TLS between workers.
func Secured(listen string, keys *identity.Reloader) Network {
	return Network{Listen: listen, Server: keys.ServerCredentials(), Client: keys.ClientCredentials(identity.Worker)}
}

const (
	maxHandshakes = 1_024
	// maxStreams limits the open reads or copies of one connection. Further calls wait on the caller's side.
	maxStreams = 64
	// maxRequestBytes leaves room for an object's name, a lease and a chunk of a copy.
	maxRequestBytes = 16<<10 + copyChunkBytes
	// allowedFor is how long the coordinator's permission for a reader is cached. A ban can take this long to have
	// an effect.
	allowedFor = time.Minute
)

// askWithin is how long a shuffle server waits for the coordinator to authorize a reader. It is long enough for a
// failover. The limit is needed because readers wait indefinitely while the shuffle server answers their pings. Tests
// shorten it.
var askWithin = 20 * time.Second

// port serves the outputs to other workers.
type port struct {
	listener net.Listener
	server   *grpc.Server
}

const portWarning = "exchanges go through the coordinator, because the port for other workers can't be opened: check --exchange-port"

// ensurePort opens the port if it is closed. If that fails, the worker pauses. The caller holds the mutex.
func (s *Server) ensurePort() {
	if s.port != nil || s.Address() == "" {
		return
	}
	var err error
	s.port, err = s.openPort()
	if err != nil {
		s.config.Logger.Warn(portWarning, "error", err)
		s.holdAgain = time.Now().Add(pauseFor)
	}
}

// closeIdlePort closes the port if no other worker needs it. The caller holds the mutex.
func (s *Server) closeIdlePort() {
	if len(s.files)+len(s.partnerJobs) == 0 && s.port != nil {
		s.port.close()
		s.port = nil
	}
}

func (s *Server) openPort() (*port, error) {
	at, err := net.Listen("tcp", s.reserved.local)
	if err != nil {
		return nil, err
	}
	files := connlimit.MaxFiles()
	limited := connlimit.Listen(at, min(files/8, maxHandshakes), files/4, s.config.Logger)
	p := &port{
		listener: at,
		server: grpc.NewServer(grpc.Creds(s.config.Server), grpc.StatsHandler(connections{limited, files / 4}),
			grpc.MaxConcurrentStreams(maxStreams), grpc.MaxRecvMsgSize(maxRequestBytes),
			grpc.StaticStreamWindowSize(copyWindowBytes), grpc.StaticConnWindowSize(4*copyWindowBytes),
			grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: pingAfter / 2})),
	}
	s.config.Logger.Info("the port for other workers is open", "address", s.Address())
	workpb.RegisterStoreServiceServer(p.server, copyService{remote.ReadServer(s.open, s.permit), s})
	go p.server.Serve(limited) //nolint:errcheck // readers report a port that has failed
	return p, nil
}

// close frees the port at once. It stops the server in the background, because Stop may wait for a handshake.
func (p *port) close() {
	p.listener.Close()
	go p.server.Stop()
}

// permit authorizes another worker to read an output. That worker needs a lease for the output's job. permit asks
// the coordinator and caches the answer, because only the coordinator can verify that a lease is authentic.
func (s *Server) permit(ctx context.Context, _ remote.Op, object string, lease *workpb.LeaseProof) error {
	if err := identity.Require(ctx, identity.Worker); err != nil {
		return err
	}
	caller, _ := identity.PeerOf(ctx)
	reader := fmt.Sprintf("%q %v", caller.Names(), lease)
	s.mu.Lock()
	j := s.jobs[output.JobOf(object)]
	isAllowed := j != nil && time.Since(j.readers[reader]) < allowedFor
	s.mu.Unlock()
	if isAllowed {
		return nil
	}
	err := s.checkLease(ctx, object, lease)
	if err == nil && j != nil {
		s.mu.Lock()
		defer s.mu.Unlock()
		if len(j.readers) >= maxAllowed {
			clear(j.readers)
		}
		j.readers[reader] = time.Now()
	}
	return err
}

// checkLease asks the coordinator whether the caller has this lease, is not banned, and works on the object's job.
func (s *Server) checkLease(ctx context.Context, object string, lease *workpb.LeaseProof) error {
	caller, _ := identity.PeerOf(ctx)
	ctx, cancel := context.WithTimeout(ctx, askWithin)
	defer cancel()
	err := s.config.CheckReader(ctx, &workpb.CheckReaderRequest{Name: object, Lease: lease, Certificate: caller.Name, Token: caller.Token})
	if err != nil && ctx.Err() != nil {
		return status.Error(codes.Unavailable, "the shuffle server can't reach the coordinator")
	}
	return err
}

// maxAllowed limits how many reader permissions are cached per job.
const maxAllowed = 10_000

// connections reports to the listener when gRPC has finished a handshake or closed a connection.
type connections struct {
	listener *connlimit.Listener
	perHost  int
}

func (c connections) HandleConn(ctx context.Context, event stats.ConnStats) {
	from, _ := grpcpeer.FromContext(ctx)
	switch event.(type) {
	case *stats.ConnBegin:
		c.listener.Admit(from.Addr, connlimit.Host(from.Addr), c.perHost)
	case *stats.ConnEnd:
		c.listener.Closed(from.Addr)
	}
}

func (connections) TagConn(ctx context.Context, _ *stats.ConnTagInfo) context.Context { return ctx }
func (connections) TagRPC(ctx context.Context, _ *stats.RPCTagInfo) context.Context   { return ctx }
func (connections) HandleRPC(context.Context, stats.RPCStats)                         {}
