package shuffle

import (
	"context"
	"errors"
	"io"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/status"

	"github.com/millrace/millrace/internal/base/netwait"
	"github.com/millrace/millrace/internal/cluster/identity"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store/remote"
)

// This file contains the client side of the connections between workers. A job's attempts share one connection to
// each peer for reads, and another for sending copies. Once a peer has proved unreachable, its connection stays marked
// as failed, so that the stage's other attempts fall back immediately instead of each waiting for a timeout. Only a
// later stage dials again.

const (
	// connectTimeout is the timeout for connecting. It limits how long a firewall that drops packets can delay a
	// job.
	connectTimeout = 5 * time.Second
	// A shuffle server gets a ping if no byte has arrived from it for keepaliveInterval. If nothing arrives for another
	// keepaliveTimeout, the shuffle server counts as frozen.
	keepaliveInterval = 10 * time.Second
	keepaliveTimeout  = 10 * time.Second
)

// reconnectBackoff replaces gRPC's default backoff, which grows to two minutes. The first retry is quick, because a
// partner may open its port a moment after the producer has received its lease.
var reconnectBackoff = backoff.Config{BaseDelay: 100 * time.Millisecond, Multiplier: 1.6, Jitter: 0.2, MaxDelay: connectTimeout}

var (
	errNoConnection      = errors.New("the worker's port can't be reached")
	errPeerFailedEarlier = errors.New("an earlier call to this worker has failed")
)

// peerConn is a job's connection to another shuffle server.
type peerConn struct {
	conn                *grpc.ClientConn // nil if this worker has no way to connect to the other shuffle server
	isLoopback          bool
	requiredFactsAtDial uint64      // the required facts of the lease that opened the connection; later stages require more
	hasFailed           atomic.Bool // the shuffle server is unreachable, so the stage's later calls don't wait for it
}

// peerKey identifies one of a job's connections.
type peerKey struct {
	address     string
	incarnation uint64
	// Copies have their own connection. Otherwise they could take all of its streams (see maxStreamsPerConn), while the
	// attempts that write them wait to read.
	isForPartnerCopies bool
}

func peerKeyForReads(from *workpb.ShuffleServer) peerKey {
	return peerKey{address: from.GetAddress(), incarnation: from.GetIncarnation()}
}

// getOrDialPeer returns a job's connection to an address. A new connection starts to connect at once. A later stage
// replaces a broken connection, because the job may have started again, with a new shuffle server at that address.
func (s *Server) getOrDialPeer(jobID uint64, key peerKey, requiredFacts uint64) *peerConn {
	s.mu.Lock()
	defer s.mu.Unlock()

	peers := s.getOrCreateJob(jobID).peers
	if old := peers[key]; old != nil {
		isLaterStage := requiredFacts > old.requiredFactsAtDial
		if !isLaterStage || !old.isBroken() {
			return old
		}
		old.close()
	}

	p := &peerConn{isLoopback: identity.IsLoopbackAddress(key.address), requiredFactsAtDial: requiredFacts}
	peers[key] = p
	if s.config.ClientCredentials != nil {
		// The error is ignored: p.conn then stays nil, which marks the peer as failed below.
		p.conn, _ = grpc.NewClient("passthrough:///"+key.address,
			grpc.WithTransportCredentials(s.config.ClientCredentials),
			grpc.WithNoProxy(),
			grpc.WithDisableServiceConfig(),
			grpc.WithConnectParams(grpc.ConnectParams{Backoff: reconnectBackoff, MinConnectTimeout: connectTimeout}),
			grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: keepaliveInterval, Timeout: keepaliveTimeout}))
	}
	p.hasFailed.Store(p.conn == nil)
	if p.conn != nil {
		p.conn.Connect()
	}
	return p
}

func (p *peerConn) close() {
	if p.conn != nil {
		p.conn.Close()
	}
}

// awaitDialAndCheckBroken reports whether the shuffle server can't be reached. If a connection attempt is in progress,
// it waits for the result.
func (p *peerConn) awaitDialAndCheckBroken(ctx context.Context) bool {
	if !p.hasFailed.Load() {
		p.conn.WaitForStateChange(ctx, connectivity.Connecting)
	}
	return p.isBroken()
}

// isBroken reports whether a read or the latest connection attempt has failed.
func (p *peerConn) isBroken() bool {
	return p.hasFailed.Load() || p.conn.GetState() == connectivity.TransientFailure
}

// hasFailedToConnect reports whether a call has failed, and the latest connection attempt has failed too.
func (p *peerConn) hasFailedToConnect() bool {
	return p.conn != nil && p.hasFailed.Load() && p.conn.GetState() == connectivity.TransientFailure
}

// awaitConnection waits until the connection is ready, or marks the peer as failed.
func (p *peerConn) awaitConnection(ctx context.Context) error {
	if p.conn == nil {
		return errNoConnection
	}

	connectCtx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()
	for state := p.conn.GetState(); state != connectivity.Ready; state = p.conn.GetState() {
		if state == connectivity.Shutdown { // a later stage has replaced the connection
			return errPeerFailedEarlier
		}
		if p.hasFailed.Load() {
			return errNoConnection
		}

		p.conn.Connect()
		hasChanged := p.conn.WaitForStateChange(connectCtx, state)
		if err := ctx.Err(); err != nil {
			return err
		}
		if !hasChanged { // connectTimeout has expired
			p.hasFailed.Store(true)
			return errNoConnection
		}
	}
	return nil
}

// isConnectionError reports whether an error comes from the connection, rather than from the worker at its other end.
func (p *peerConn) isConnectionError(err error) bool {
	if errors.Is(err, errNoConnection) {
		return true
	}
	return status.Code(err) == codes.Unavailable && p.conn.GetState() != connectivity.Ready
}

// openRange reads a range of an output, like store.Store's Read. It doesn't retry.
func (p *peerConn) openRange(ctx context.Context, object string, offset, length int64) (io.ReadCloser, error) {
	if p.hasFailed.Load() {
		return nil, errPeerFailedEarlier
	}

	request := &workpb.ReadObjectRequest{Name: object, Offset: offset, Lease: remote.LeaseFromContext(ctx)}
	if length >= 0 {
		request.Length = &length
	}
	if p.isLoopback {
		// Use a throwaway meter, so that a read from the same machine isn't counted as waiting for the network.
		ctx = netwait.WithMeter(ctx, new(netwait.Meter))
	}

	d := &objectDownload{peer: p}
	d.ctx, d.cancel = context.WithCancel(ctx)
	defer netwait.Begin(ctx, netwait.Worker)()
	var err error
	d.stream, err = workpb.NewStoreServiceClient(p.conn).ReadObject(d.ctx, request)
	if err != nil {
		defer d.Close()
		return nil, d.recordPeerFailure(err)
	}
	return netwait.NewMeteredReader(ctx, netwait.Worker, d), nil
}

// objectDownload is an open call of ReadObject.
type objectDownload struct {
	peer       *peerConn
	ctx        context.Context
	cancel     context.CancelFunc
	stream     grpc.ServerStreamingClient[workpb.ReadObjectResponse]
	unreadData []byte
}

func (d *objectDownload) Read(into []byte) (int, error) {
	for len(d.unreadData) == 0 {
		chunk, err := d.stream.Recv()
		if err != nil {
			return 0, d.recordPeerFailure(err)
		}
		d.unreadData = chunk.GetData()
	}
	n := copy(into, d.unreadData)
	d.unreadData = d.unreadData[n:]
	return n, nil
}

// recordPeerFailure marks the shuffle server as failed if err shows that it is unreachable, so that later reads don't
// wait for it again. It returns err.
func (d *objectDownload) recordPeerFailure(err error) error {
	if status.Code(err) == codes.Unavailable && d.ctx.Err() == nil {
		d.peer.hasFailed.Store(true)
	}
	return err
}

func (d *objectDownload) Close() error {
	d.cancel()
	return nil
}
