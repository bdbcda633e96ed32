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

	"github.com/millrace/millrace/internal/base/linkwait"
	"github.com/millrace/millrace/internal/cluster/identity"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store/remote"
)

const (
	// connectWithin is the timeout for connecting. It limits how long a firewall that drops packets can delay a
	// job.
	connectWithin = 5 * time.Second
	// A shuffle server gets a ping if no byte has arrived from it for pingAfter. If nothing arrives for another
	// pingAnswer, the shuffle server counts as frozen.
	pingAfter, pingAnswer = 10 * time.Second, 10 * time.Second
)

// reconnect replaces gRPC's default backoff, which grows to two minutes. The first retry is quick, because a partner
// may open its port a moment after the producer has received its lease.
var reconnect = backoff.Config{BaseDelay: 100 * time.Millisecond, Multiplier: 1.6, Jitter: 0.2, MaxDelay: connectWithin}

// peer is a job's connection to another shuffle server.
type peer struct {
	conn    *grpc.ClientConn // nil if this worker has no way to connect to the other shuffle server
	isLocal bool
	facts   uint64      // the required facts of the lease that opened the connection; later stages require more
	failed  atomic.Bool // the shuffle server is unreachable, so the stage's later calls don't wait for it
}

// peerKey identifies one of a job's connections.
type peerKey struct {
	address     string
	incarnation uint64
	// Copies have their own connection. Otherwise they could take all of its streams (see maxStreams), while the
	// attempts that write them wait to read.
	sendsCopies bool
}

func readKey(from *workpb.ShuffleServer) peerKey {
	return peerKey{address: from.GetAddress(), incarnation: from.GetIncarnation()}
}

// peer returns a job's connection to an address. A new connection starts to connect at once. A later stage
// replaces a broken connection, because the job may have started again, with a new shuffle server at that address.
func (s *Server) peer(job uint64, key peerKey, facts uint64) *peer {
	s.mu.Lock()
	defer s.mu.Unlock()
	peers := s.job(job).peers
	if old := peers[key]; old != nil {
		if facts <= old.facts || !old.broken() {
			return old
		}
		old.close()
	}
	p := &peer{isLocal: identity.IsLocal(key.address), facts: facts}
	peers[key] = p
	if s.config.Client != nil {
		// The error is ignored: p.conn then stays nil, which marks the peer as failed below.
		p.conn, _ = grpc.NewClient("passthrough:///"+key.address, grpc.WithTransportCredentials(s.config.Client),
			grpc.WithNoProxy(), grpc.WithDisableServiceConfig(),
			grpc.WithConnectParams(grpc.ConnectParams{Backoff: reconnect, MinConnectTimeout: connectWithin}),
			grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: pingAfter, Timeout: pingAnswer}))
	}
	p.failed.Store(p.conn == nil)
	if p.conn != nil {
		p.conn.Connect()
	}
	return p
}

func (p *peer) close() {
	if p.conn != nil {
		p.conn.Close()
	}
}

// unreachable reports whether the shuffle server can't be reached. If a connection attempt is in progress, it waits for
// the result.
func (p *peer) unreachable(ctx context.Context) bool {
	if !p.failed.Load() {
		p.conn.WaitForStateChange(ctx, connectivity.Connecting)
	}
	return p.broken()
}

// broken reports whether a read or the latest connection attempt has failed.
func (p *peer) broken() bool {
	return p.failed.Load() || p.conn.GetState() == connectivity.TransientFailure
}

// hasFailedToConnect reports whether a call has failed, and the latest connection attempt has failed too.
func (p *peer) hasFailedToConnect() bool {
	return p.conn != nil && p.failed.Load() && p.conn.GetState() == connectivity.TransientFailure
}

var errNoConnection = errors.New("the worker's port can't be reached")

// awaitConnection waits until the connection is ready, or marks the peer as failed.
func (p *peer) awaitConnection(ctx context.Context) error {
	if p.conn == nil {
		return errNoConnection
	}
	limited, cancel := context.WithTimeout(ctx, connectWithin)
	defer cancel()
	for state := p.conn.GetState(); state != connectivity.Ready; state = p.conn.GetState() {
		if state == connectivity.Shutdown { // a later stage has replaced the connection
			return errFailedBefore
		}
		if p.failed.Load() {
			return errNoConnection
		}
		p.conn.Connect()
		hasChanged := p.conn.WaitForStateChange(limited, state)
		if err := ctx.Err(); err != nil {
			return err
		}
		if !hasChanged {
			p.failed.Store(true)
			return errNoConnection
		}
	}
	return nil
}

// isConnectionError reports whether an error comes from the connection, rather than from the worker at its other end.
func (p *peer) isConnectionError(err error) bool {
	return errors.Is(err, errNoConnection) || status.Code(err) == codes.Unavailable && p.conn.GetState() != connectivity.Ready
}

var errFailedBefore = errors.New("an earlier call has failed")

// open reads a range of an output, like store.Store's Read. It doesn't retry.
func (p *peer) open(ctx context.Context, object string, offset, length int64) (io.ReadCloser, error) {
	if p.failed.Load() {
		return nil, errFailedBefore
	}
	request := &workpb.ReadObjectRequest{Name: object, Offset: offset, Lease: remote.LeaseOf(ctx)}
	if length >= 0 {
		request.Length = &length
	}
	if p.isLocal {
		// Use a throwaway meter, so that a read from the same machine isn't counted as waiting for the network.
		ctx = linkwait.With(ctx, new(linkwait.Meter))
	}
	d := &download{peer: p}
	d.ctx, d.cancel = context.WithCancel(ctx)
	defer linkwait.On(ctx, linkwait.Worker)()
	var err error
	d.stream, err = workpb.NewStoreServiceClient(p.conn).ReadObject(d.ctx, request)
	if err != nil {
		defer d.Close()
		return nil, d.check(err)
	}
	return linkwait.Reader(ctx, linkwait.Worker, d), nil
}

// download is an open call of ReadObject.
type download struct {
	peer   *peer
	ctx    context.Context
	cancel context.CancelFunc
	stream grpc.ServerStreamingClient[workpb.ReadObjectResponse]
	rest   []byte
}

func (d *download) Read(into []byte) (int, error) {
	for len(d.rest) == 0 {
		chunk, err := d.stream.Recv()
		if err != nil {
			return 0, d.check(err)
		}
		d.rest = chunk.GetData()
	}
	n := copy(into, d.rest)
	d.rest = d.rest[n:]
	return n, nil
}

// check marks the shuffle server as failed if err shows that it is unreachable, so that later reads don't wait for it
// again. It returns err.
func (d *download) check(err error) error {
	if status.Code(err) == codes.Unavailable && d.ctx.Err() == nil {
		d.peer.failed.Store(true)
	}
	return err
}

func (d *download) Close() error {
	d.cancel()
	return nil
}
