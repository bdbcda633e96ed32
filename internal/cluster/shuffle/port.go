package shuffle

import (
	"context"
	"fmt"
	"net"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/keepalive"
	grpcpeer "google.golang.org/grpc/peer"
	"google.golang.org/grpc/stats"
	"google.golang.org/grpc/status"

	"github.com/millrace/millrace/internal/base/connlimit"
	"github.com/millrace/millrace/internal/cluster/identity"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
	"github.com/millrace/millrace/internal/storage/store/remote"
)

// This file contains the gRPC server through which other workers read this worker's outputs and send it copies. The
// port is open only while the worker has outputs or accepts copies. A caller must be a worker with a lease for the
// output's job, which the coordinator verifies (see authorizeRead).

const (
	maxPendingHandshakes = 1_024
	// maxStreamsPerConn limits the open reads or copies of one connection. Further calls wait on the caller's side.
	maxStreamsPerConn = 64
	// maxRequestBytes leaves room for an object's name, a lease and a chunk of a copy.
	maxRequestBytes = 16<<10 + copyChunkBytes
	// authorizationCacheTTL is how long the coordinator's permission for a reader is cached. A ban can take this long
	// to have an effect.
	authorizationCacheTTL = time.Minute
)

// maxCachedAuthorizations limits how many reader permissions are cached per job.
const maxCachedAuthorizations = 10_000

// authorizationTimeout is how long a shuffle server waits for the coordinator to authorize a reader. It is long enough
// for a failover. The limit is needed because readers wait indefinitely while the shuffle server answers their pings.
// Tests shorten it.
var authorizationTimeout = 20 * time.Second

// peerPort serves the outputs to other workers.
type peerPort struct {
	listener net.Listener
	server   *grpc.Server
}

const portUnavailableWarning = "exchanges go through the coordinator, because the port for other workers can't be opened: " +
	"check --exchange-port"

// ensurePortOpen opens the port if it is closed. If that fails, a cooldown begins (see localOutputCooldown). The caller
// holds the mutex.
func (s *Server) ensurePortOpen() {
	if s.port != nil || s.AdvertisedAddress() == "" {
		return
	}
	var err error
	s.port, err = s.openPort()
	if err != nil {
		s.config.Logger.Warn(portUnavailableWarning, "error", err)
		s.refuseNewOutputsUntil = time.Now().Add(localOutputCooldown)
	}
}

// closePortIfIdle closes the port if no other worker needs it. The caller holds the mutex.
func (s *Server) closePortIfIdle() {
	isIdle := len(s.filesByObject) == 0 && len(s.jobsServedAsPartner) == 0
	if isIdle && s.port != nil {
		s.port.close()
		s.port = nil
	}
}

func (s *Server) openPort() (*peerPort, error) {
	listener, err := net.Listen("tcp", s.portReservation.listenAddress)
	if err != nil {
		return nil, err
	}

	// Other workers may use only a fraction of the process's file descriptors.
	maxFiles := connlimit.MaxFiles()
	maxHandshakes := min(maxFiles/8, maxPendingHandshakes)
	maxConns := maxFiles / 4
	limited := connlimit.Listen(listener, maxHandshakes, maxConns, s.config.Logger)

	server := grpc.NewServer(
		grpc.Creds(s.config.ServerCredentials),
		grpc.StatsHandler(connLimitHandler{listener: limited, maxConnsPerHost: maxConns}),
		grpc.MaxConcurrentStreams(maxStreamsPerConn),
		grpc.MaxRecvMsgSize(maxRequestBytes),
		grpc.StaticStreamWindowSize(copyWindowBytes),
		grpc.StaticConnWindowSize(4*copyWindowBytes),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: keepaliveInterval / 2}),
	)
	s.config.Logger.Info("the port for other workers is open", "address", s.AdvertisedAddress())

	readService := remote.NewReadOnlyServer(s.openLocalRange, s.authorizeRead)
	workpb.RegisterStoreServiceServer(server, partnerCopyService{StoreServiceServer: readService, server: s})
	go server.Serve(limited) //nolint:errcheck // readers report a port that has failed
	return &peerPort{listener: listener, server: server}, nil
}

// close frees the port at once. It stops the server in the background, because Stop may wait for a handshake.
func (p *peerPort) close() {
	p.listener.Close()
	go p.server.Stop()
}

// authorizeRead authorizes another worker to read an output. That worker needs a lease for the output's job. Only the
// coordinator can verify that a lease is authentic, so authorizeRead asks it and caches the answer.
func (s *Server) authorizeRead(ctx context.Context, _ remote.Op, object string, lease *workpb.LeaseProof) error {
	if err := identity.RequireRole(ctx, identity.Worker); err != nil {
		return err
	}

	caller, _ := identity.PeerFromContext(ctx)
	cacheKey := fmt.Sprintf("%q %v", caller.BannableNames(), lease)
	s.mu.Lock()
	job := s.jobsByID[jobdata.JobIDFromName(object)]
	isCached := job != nil && time.Since(job.readerAuthorizedAt[cacheKey]) < authorizationCacheTTL
	s.mu.Unlock()
	if isCached {
		return nil
	}

	if err := s.verifyLeaseWithCoordinator(ctx, object, lease); err != nil {
		return err
	}

	if job != nil {
		s.mu.Lock()
		defer s.mu.Unlock()
		if len(job.readerAuthorizedAt) >= maxCachedAuthorizations {
			clear(job.readerAuthorizedAt)
		}
		job.readerAuthorizedAt[cacheKey] = time.Now()
	}
	return nil
}

// verifyLeaseWithCoordinator asks the coordinator whether the caller has this lease, is not banned, and works on the
// object's job.
func (s *Server) verifyLeaseWithCoordinator(ctx context.Context, object string, lease *workpb.LeaseProof) error {
	caller, _ := identity.PeerFromContext(ctx)
	ctx, cancel := context.WithTimeout(ctx, authorizationTimeout)
	defer cancel()

	request := &workpb.CheckReaderRequest{Name: object, Lease: lease, CertificateName: caller.Name, TokenName: caller.JoinTokenName}
	err := s.config.AuthorizeReader(ctx, request)
	if err != nil && ctx.Err() != nil {
		return status.Error(codes.Unavailable, "the shuffle server can't reach the coordinator")
	}
	return err
}

// connLimitHandler reports to the listener when gRPC has finished a handshake or closed a connection.
type connLimitHandler struct {
	listener        *connlimit.Listener
	maxConnsPerHost int
}

func (c connLimitHandler) HandleConn(ctx context.Context, event stats.ConnStats) {
	from, _ := grpcpeer.FromContext(ctx)
	switch event.(type) {
	case *stats.ConnBegin:
		c.listener.Admit(from.Addr, connlimit.HostWithoutPort(from.Addr), c.maxConnsPerHost)
	case *stats.ConnEnd:
		c.listener.RecordClosed(from.Addr)
	}
}

func (connLimitHandler) TagConn(ctx context.Context, _ *stats.ConnTagInfo) context.Context {
	return ctx
}
func (connLimitHandler) TagRPC(ctx context.Context, _ *stats.RPCTagInfo) context.Context { return ctx }
func (connLimitHandler) HandleRPC(context.Context, stats.RPCStats)                       {}
