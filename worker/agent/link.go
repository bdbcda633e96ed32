package agent

import (
	"cmp"
	"context"
	"errors"
	"io"
	"runtime"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/peer"
	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/contract/rpc"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/worker/session"
)

// link is one session's stream, over its own connection. Messages that queue up during a write are
// merged and sent together, so a heartbeat waits for one write at most.
type link struct {
	number session.Number
	cancel context.CancelFunc
	wake   chan struct{}

	// The agent's mutex guards these.
	dirty bool // queue was called since the last flush
	// client is set while the stream is open, and only if Arrivals has made the connection.
	client *watchedClient
	// remote is the address of the stream's other end, and requiredLog is Cluster.RequiredLog for that address. Both
	// are empty until the stream is open.
	remote      string
	requiredLog []byte
	distant     bool // the other end is on another machine

	mu     sync.Mutex
	unsent *workpb.SessionRequest
	bytes  int64 // the size of the outcomes in unsent
}

// maxResponse limits a message from the coordinator, in bytes. It is high because a large lease is sent
// inline if the coordinator can't write it to the store.
const maxResponse = 1 << 30

// connect opens a stream for a session, and closes the previous one.
func (a *Agent) connect(number session.Number) {
	a.disconnect()
	a.forgetContexts()
	ctx, cancel := context.WithCancel(a.ctx)
	l := &link{number: number, cancel: cancel, wake: make(chan struct{}, 1), unsent: &workpb.SessionRequest{}}
	a.link = l
	leader := cmp.Or(a.lost.err, &api.Error{}).Leader
	a.workers.Go(func() {
		err := a.serve(ctx, l, leader)
		cancel()
		a.post(func() { a.broken(l, err) })
	})
}

func (a *Agent) disconnect() {
	if a.link != nil {
		a.link.cancel()
	}
}

// serve opens the stream and reads it until it ends.
func (a *Agent) serve(ctx context.Context, l *link, leader string) error {
	conn, err := a.config.Dial(leader)
	if err != nil {
		return err
	}
	defer conn.Close()
	stream, err := workpb.NewWorkerServiceClient(conn).Session(ctx, grpc.MaxCallRecvMsgSize(maxResponse))
	if err != nil {
		return err
	}
	a.post(func() {
		l.client, _ = conn.(*watchedClient)
		if p, ok := peer.FromContext(stream.Context()); ok {
			l.remote = p.Addr.String()
			l.distant = onAnotherMachine(p)
		}
		l.requiredLog = a.config.Cluster.RequiredLog(l.remote)
		a.step(session.Opened{Session: l.number})
	})
	written := make(chan error, 1)
	go func() { written <- l.write(ctx, stream) }()
	err = a.read(ctx, l, stream)
	l.cancel()
	wrote := <-written
	if errors.Is(err, io.EOF) {
		// Prefer the writer's error, because EOF only says that the stream has ended.
		err = wrote
	}
	return err
}

// read passes on the coordinator's messages until the link ends.
func (a *Agent) read(ctx context.Context, l *link, from workpb.WorkerService_SessionClient) error {
	var attached *workpb.Attached
	for {
		response, err := from.Recv()
		if err != nil {
			return err
		}
		attached = cmp.Or(response.GetAttached(), attached)
		// Hide the store's folder from jobs now, before the first lease runs.
		a.config.Roots.HideStore(response.GetAttached().GetStore())
		probe := cmp.Or(response.GetStoreProbe(), response.GetAttached().GetStoreProbe())
		if err := a.checkPrivate(ctx, attached, probe); err != nil {
			return err
		}
		current := attached
		a.post(func() {
			a.received(l, response)
			if l == a.link && response.GetStoreProbe() != "" {
				a.useProbe(current, probe)
			}
		})
	}
}

// write sends the queued messages until the link ends.
func (l *link) write(ctx context.Context, to workpb.WorkerService_SessionClient) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-l.wake:
		}
		// Yield first, so that other goroutines can add to the message.
		runtime.Gosched()
		for next := l.take(); next != nil; next = l.take() {
			if err := send(to, next); err != nil {
				l.cancel()
				return err
			}
		}
	}
}

// pieceBytes is the maximum size of a message to the coordinator. Leases are renewed only when a message arrives,
// so each message must cross a slow link within a few seconds.
const pieceBytes = 32 << 10

// send sends a request, in pieces if it is too large for one message.
func send(to workpb.WorkerService_SessionClient, request *workpb.SessionRequest) error {
	// The cached sizes are valid, because each outcome was measured when its attempt ended.
	size := proto.MarshalOptions{UseCachedSize: true}.Size(request)
	if size <= pieceBytes {
		return to.Send(request)
	}
	rest, err := proto.Marshal(request)
	for err == nil && len(rest) > 0 {
		n := min(len(rest), pieceBytes)
		err = to.Send(&workpb.SessionRequest{Piece: rest[:n], LastPiece: n == len(rest)})
		rest = rest[n:]
	}
	return err
}

// outcomeBytes is the approximate size limit for the outcomes in one request. It limits how long a heartbeat waits
// behind outcomes.
const outcomeBytes = 512 << 10

// take removes and returns the next message; nil if nothing is queued.
func (l *link) take() *workpb.SessionRequest {
	l.mu.Lock()
	defer l.mu.Unlock()
	next := l.unsent
	if next.Attach == nil && next.Credit == nil && next.Heartbeat == nil &&
		!next.Drain && len(next.Outcomes)+len(next.Permits)+len(next.Migrated)+len(next.FlushedLogs) == 0 {
		return nil
	}
	l.unsent = &workpb.SessionRequest{}
	if l.bytes <= outcomeBytes {
		l.bytes = 0
		return next
	}
	n := 0
	bytes := 0
	for ; n < len(next.Outcomes) && bytes < outcomeBytes; n++ {
		bytes += proto.Size(next.Outcomes[n])
	}
	next.Outcomes, l.unsent.Outcomes = next.Outcomes[:n], next.Outcomes[n:]
	l.bytes -= int64(bytes)
	return next
}

// queue calls the function add to extend the unsent message. The next flush sends that message.
func (l *link) queue(add func(*workpb.SessionRequest)) {
	l.mu.Lock()
	defer l.mu.Unlock()
	add(l.unsent)
	l.dirty = true
}

// flush wakes the writer if something was queued.
func (l *link) flush() {
	if l == nil || !l.dirty {
		return
	}
	l.dirty = false
	select {
	case l.wake <- struct{}{}:
	default:
	}
}

// received handles a message from the coordinator.
func (a *Agent) received(l *link, r *workpb.SessionResponse) {
	if l != a.link {
		return
	}
	a.logWarning(r.GetWarning())
	for _, job := range r.GetJobs() {
		a.learn(job)
	}
	if attached := r.GetAttached(); attached != nil {
		a.attached(attached)
	}
	if bans := r.GetBans(); bans != nil {
		a.processes.SetBans(bans.GetNames())
	}
	// Handle the stopped jobs before the grants, because a grant may belong to the retry of such a job.
	for _, job := range r.GetStoppedJobs() {
		a.release(job)
	}
	a.step(session.Received{Session: l.number, Response: a.decode(r)})
	a.receivePermits(r)
	a.receiveHolding(r)
	for _, ended := range r.GetEndedStages() {
		a.workers.Go(func() { a.runner.EndStage(ended.GetJob(), ended.GetStage()) })
	}
	for _, job := range r.GetEndedJobs() {
		a.end(job)
	}
	a.startCleanups()
}

// attached handles the coordinator's answer to an attach.
func (a *Agent) attached(r *workpb.Attached) {
	a.lost = lost{}
	a.logName = r.GetLog()
	a.config.Cluster.Attached(a.link.remote, a.logName)
	a.log.Info("attached", "session", uint64(a.machine.Session()), "term", r.GetTerm(), "lease", r.GetLease().AsDuration(),
		"heartbeat", r.GetHeartbeat().AsDuration(), "kept", len(r.GetKeep()), "dropped", len(r.GetDrop()),
		"coordinator", a.link.remote, "coordinator_version", r.GetVersion())
	a.connectStore(a.link.remote, a.link.distant, r)
}

// lost records why the last session ended. It is reset when the worker attaches again.
type lost struct {
	err      *api.Error
	logged   []string // the messages that were logged since loggedAt
	loggedAt time.Time
}

// repeatAfter is the minimum time between two log lines about the same problem.
const repeatAfter = 30 * time.Second

// maxLost is the maximum number of log lines about lost sessions within repeatAfter. Dropping duplicates isn't
// enough, because the messages may differ only by a port number.
const maxLost = 5

// broken handles the end of a session. It does nothing if the worker has already started a newer session.
func (a *Agent) broken(l *link, err error) {
	if l != a.link {
		return
	}
	if err == nil {
		err = rpc.Errorf(api.Unavailable, "the coordinator has ended the session")
	}
	a.lost.err = api.AsError(err)
	why := whyBroken(a.lost.err)
	if leader := a.lost.err.Leader; leader != "" {
		a.config.Cluster.Redirected(l.remote, leader)
	}
	message := a.lost.err.Message
	if time.Since(a.lost.loggedAt) >= repeatAfter {
		a.lost.logged = nil
		a.lost.loggedAt = time.Now()
	}
	isNews := !slices.Contains(a.lost.logged, message) && (why != session.Lost || len(a.lost.logged) < maxLost)
	if why != session.Elsewhere && isNews {
		a.lost.logged = append(a.lost.logged, message)
		switch log := a.log.With("session", uint64(l.number), "error", message); why {
		case session.Refused:
			log.Warn("the coordinator refuses the worker; retrying for a limited time", "for", session.GiveUpAfter)
		case session.RefusedPermanently:
			log.Warn("the coordinator refuses the worker; exiting")
		default:
			log.Info("no session")
		}
	}
	a.step(session.Broken{Session: l.number, Why: why})
}

// whyBroken classifies the error that ended a session. A name conflict is temporary, because the other worker may
// exit. An incompatible version or a wrong certificate is permanent.
func whyBroken(err *api.Error) session.Break {
	switch {
	case err.Code == api.NotLeader && err.Leader != "":
		return session.Elsewhere
	case err.Code == api.Invalid, err.Code == api.Forbidden:
		return session.RefusedPermanently
	case err.Code == api.Conflict:
		return session.Refused
	}
	return session.Lost
}
