package agent

import (
	"context"
	"errors"
	"io"
	"runtime"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/peer"
	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/session"
)

// link is one session's stream, over a connection of its own. What gathers while a message
// is being written goes out in the next one; a heartbeat waits for no more than that.
type link struct {
	number session.Number
	cancel context.CancelFunc
	wake   chan struct{}
	fresh  bool // something was said since the last flush; the agent's goroutine's

	mu   sync.Mutex
	said *pb.SessionRequest // and not written yet
}

// maxResponse bounds a message of the coordinator's, in bytes. It is not 4 MiB, gRPC's own,
// since a lease may name all files of a source.
const maxResponse = 1 << 30

// connect opens a stream for a session, in place of the one before.
func (a *Agent) connect(number session.Number) {
	a.disconnect()
	ctx, cancel := context.WithCancel(a.ctx)
	l := &link{number: number, cancel: cancel, wake: make(chan struct{}, 1), said: &pb.SessionRequest{}}
	a.link = l
	leader := a.lost.leader()
	a.workers.Go(func() {
		err := a.serve(ctx, l, leader)
		cancel()
		a.post(func() { a.broke(l, err) })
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
	stream, err := pb.NewWorkerServiceClient(conn).Session(ctx, grpc.MaxCallRecvMsgSize(maxResponse))
	if err != nil {
		return err
	}
	a.post(func() { a.step(session.Opened{Session: l.number}) })
	written := make(chan error, 1)
	go func() { written <- l.write(ctx, stream) }()
	for err == nil {
		var response *pb.SessionResponse
		if response, err = stream.Recv(); err == nil {
			err = a.checkPrivate(ctx, response.GetAttached())
		}
		if err == nil {
			a.post(func() { a.heard(l, stream, response) })
		}
	}
	l.cancel()
	wrote := <-written
	if errors.Is(err, io.EOF) {
		err = wrote // whose own error says only that the stream has ended
	}
	return err
}

type messages = grpc.BidiStreamingClient[pb.SessionRequest, pb.SessionResponse]

// write sends what gathers, until the link ends.
func (l *link) write(ctx context.Context, to messages) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-l.wake:
		}
		runtime.Gosched() // others may be about to add to it: what is sent is on its way at once
		for next := l.take(); next != nil; next = l.take() {
			if err := to.Send(next); err != nil {
				l.cancel()
				return err
			}
		}
	}
}

// pieceBytes is about how long a message gets that has several outcomes: heartbeats wait
// for one, and the coordinator's limit is api.MaxMessageBytes.
const pieceBytes = 1 << 20

// take takes the next message, nil when there is nothing to say.
func (l *link) take() *pb.SessionRequest {
	l.mu.Lock()
	defer l.mu.Unlock()
	said := l.said
	if said.Attach == nil && said.Credit == nil && said.Heartbeat == nil && !said.Drain && len(said.Outcomes) == 0 {
		return nil
	}
	l.said = &pb.SessionRequest{}
	n, bytes := 0, 0
	for ; n < len(said.Outcomes) && bytes < pieceBytes; n++ {
		bytes += proto.Size(said.Outcomes[n])
	}
	said.Outcomes, l.said.Outcomes = said.Outcomes[:n], said.Outcomes[n:]
	return said
}

// say adds to what goes out, with the next flush.
func (l *link) say(add func(*pb.SessionRequest)) {
	l.mu.Lock()
	defer l.mu.Unlock()
	add(l.said)
	l.fresh = true
}

// flush has what gathered written.
func (l *link) flush() {
	if l == nil || !l.fresh {
		return
	}
	l.fresh = false
	select {
	case l.wake <- struct{}{}:
	default:
	}
}

// heard takes what the coordinator says.
func (a *Agent) heard(l *link, from messages, r *pb.SessionResponse) {
	if l != a.link {
		return
	}
	a.logWarning(r.GetWarning())
	for _, job := range r.GetJobs() {
		a.contexts[job.GetDigest()] = job
	}
	if attached := r.GetAttached(); attached != nil {
		a.attached(from, attached)
	}
	for _, job := range r.GetStoppedJobs() { // first: the grants may be those of its retry
		a.release(job)
	}
	a.step(session.Received{Session: l.number, Response: a.decode(r)})
	for _, job := range r.GetEndedJobs() {
		a.end(job)
	}
	a.endJobs()
}

// attached notes that a coordinator has taken the worker.
func (a *Agent) attached(from messages, r *pb.Attached) {
	a.lost = lost{}
	at := ""
	if p, ok := peer.FromContext(from.Context()); ok {
		at = p.Addr.String()
	}
	a.log.Info("attached", "session", uint64(a.machine.Session()), "term", r.GetTerm(), "lease", r.GetLease().AsDuration(),
		"heartbeat", r.GetHeartbeat().AsDuration(), "kept", len(r.GetKeep()), "dropped", len(r.GetDrop()),
		"coordinator", at, "coordinator_version", r.GetVersion())
	a.reach(at, r)
}

// lost is why the last session ended, and what was logged last of such; the zero value
// since one is attached.
type lost struct {
	why    *api.Error
	said   string
	saidAt time.Time
}

// leader is the coordinator that was named, if any was.
func (l lost) leader() string {
	if l.why == nil {
		return ""
	}
	return l.why.Leader
}

// repeatAfter is how often it is said again that sessions break for one and the same
// reason.
const repeatAfter = 30 * time.Second

// broke takes the end of a session, unless the worker has given it up itself.
func (a *Agent) broke(l *link, err error) {
	if l != a.link {
		return
	}
	if err == nil {
		err = api.Errorf(api.Unavailable, "the coordinator has ended the session")
	}
	a.lost.why = api.AsError(err)
	why := whyBroken(a.lost.why)
	if message := a.lost.why.Message; why != session.Elsewhere && (message != a.lost.said || time.Since(a.lost.saidAt) >= repeatAfter) {
		a.lost.said, a.lost.saidAt = message, time.Now()
		a.logLost(l, why)
	}
	a.step(session.Broken{Session: l.number, Why: why})
}

func (a *Agent) logLost(l *link, why session.Break) {
	log := a.log.With("session", uint64(l.number), "error", a.lost.why.Message)
	switch why {
	case session.Refused:
		log.Warn("the coordinator refuses the worker; retrying for a limited time", "for", session.GiveUpAfter)
	case session.RefusedForGood:
		log.Warn("the coordinator refuses the worker; exiting")
	default:
		log.Info("no session")
	}
}

// whyBroken is what the end of a session means. Another worker of its name may go; a worker
// of another kind, or with a certificate for something else, does not change by waiting.
func whyBroken(err *api.Error) session.Break {
	switch {
	case err.Code == api.NotLeader && err.Leader != "":
		return session.Elsewhere
	case err.Code == api.Invalid, err.Code == api.Forbidden:
		return session.RefusedForGood
	case err.Code == api.Conflict:
		return session.Refused
	}
	return session.Lost
}
