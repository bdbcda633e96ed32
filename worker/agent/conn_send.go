package agent

import (
	"context"
	"runtime"

	"google.golang.org/protobuf/proto"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// The agent never writes to the coordinator under its mutex, because a write can block. Instead, it merges whatever it
// has to send into the link's one unsent request (addToUnsentRequest), and wakes the link's writer (flush). The writer
// takes that request (takeNextRequest) and sends it, while the next one accumulates.

// addToUnsentRequest calls add to extend the unsent request, for the next flush. The caller holds Agent.mu.
func (l *sessionConn) addToUnsentRequest(add func(*workpb.SessionRequest)) {
	l.mu.Lock()
	defer l.mu.Unlock()
	add(l.unsentRequest)
	l.needsFlush = true
}

// flush wakes the writer if something was queued. The receiver may be nil.
func (l *sessionConn) flush() {
	if l == nil || !l.needsFlush {
		return
	}
	l.needsFlush = false
	select {
	case l.wakeWriter <- struct{}{}:
	default:
	}
}

// writeRequests sends the queued messages until the link ends.
func (l *sessionConn) writeRequests(ctx context.Context, stream workpb.WorkerService_SessionClient) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-l.wakeWriter:
		}

		// Yield first, so that other goroutines can add to the message.
		runtime.Gosched()
		for {
			next := l.takeNextRequest()
			if next == nil {
				break
			}
			if err := sendInChunks(stream, next); err != nil {
				l.cancel()
				return err
			}
		}
	}
}

// maxOutcomeBytesPerRequest is the approximate size limit for the outcomes in one request. It limits how long a
// heartbeat waits behind outcomes.
const maxOutcomeBytesPerRequest = 512 << 10

// takeNextRequest removes and returns the next message; nil if nothing is queued.
func (l *sessionConn) takeNextRequest() *workpb.SessionRequest {
	l.mu.Lock()
	defer l.mu.Unlock()

	next := l.unsentRequest
	if isEmptyRequest(next) {
		return nil
	}
	l.unsentRequest = &workpb.SessionRequest{}
	if l.unsentOutcomeBytes <= maxOutcomeBytesPerRequest {
		l.unsentOutcomeBytes = 0
		return next
	}

	// Send only the first outcomes, and leave the others for the next request.
	count, bytes := 0, 0
	for count < len(next.Outcomes) && bytes < maxOutcomeBytesPerRequest {
		bytes += proto.Size(next.Outcomes[count])
		count++
	}
	l.unsentRequest.Outcomes = next.Outcomes[count:]
	next.Outcomes = next.Outcomes[:count]
	l.unsentOutcomeBytes -= int64(bytes)
	return next
}

func isEmptyRequest(r *workpb.SessionRequest) bool {
	listItems := len(r.Outcomes) + len(r.PermitRequests) + len(r.MigratedJobs) + len(r.LogFlushedJobs)
	return listItems == 0 && r.Attach == nil && r.Credit == nil && r.Heartbeat == nil && !r.IsDraining
}

// maxRequestChunkBytes is the maximum size of a message to the coordinator. Leases are renewed only when a message
// arrives, so each message must cross a slow link within a few seconds.
const maxRequestChunkBytes = 32 << 10

// sendInChunks sends a request, in chunks if it is too large for one message.
func sendInChunks(stream workpb.WorkerService_SessionClient, request *workpb.SessionRequest) error {
	// The cached sizes are valid, because each outcome was measured when its attempt ended.
	size := proto.MarshalOptions{UseCachedSize: true}.Size(request)
	if size <= maxRequestChunkBytes {
		return stream.Send(request)
	}

	rest, err := proto.Marshal(request)
	if err != nil {
		return err
	}
	for len(rest) > 0 {
		n := min(len(rest), maxRequestChunkBytes)
		if err := stream.Send(&workpb.SessionRequest{Chunk: rest[:n], IsLastChunk: n == len(rest)}); err != nil {
			return err
		}
		rest = rest[n:]
	}
	return nil
}
