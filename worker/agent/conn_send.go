package agent

import (
	"context"
	"runtime"

	"google.golang.org/protobuf/proto"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// The agent never writes to the coordinator under its mutex, because a write can block. Instead, it merges whatever it
// has to send into the connection's one unsent request (addToUnsentRequest), and wakes its writer goroutine (flush).
// The writer takes that request (takeNextRequest) and sends it, while the next one accumulates.

// addToUnsentRequest calls add to extend the unsent request, for the next flush. The caller holds Agent.mu.
func (c *sessionConn) addToUnsentRequest(add func(*workpb.SessionRequest)) {
	c.mu.Lock()
	defer c.mu.Unlock()
	add(c.unsentRequest)
	c.needsFlush = true
}

// flush wakes the writer if something was queued. The receiver may be nil.
func (c *sessionConn) flush() {
	if c == nil || !c.needsFlush {
		return
	}
	c.needsFlush = false
	select {
	case c.wakeWriter <- struct{}{}:
	default:
	}
}

// writeRequests sends the queued messages until the connection ends.
func (c *sessionConn) writeRequests(ctx context.Context, stream workpb.WorkerService_SessionClient) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-c.wakeWriter:
		}

		// Yield first, so that other goroutines can add to the message.
		runtime.Gosched()
		for {
			next := c.takeNextRequest()
			if next == nil {
				break
			}
			if err := sendInChunks(stream, next); err != nil {
				c.cancel()
				return err
			}
		}
	}
}

// maxOutcomeBytesPerRequest is the approximate size limit for the outcomes in one request. It limits how long a
// heartbeat waits behind outcomes.
const maxOutcomeBytesPerRequest = 512 << 10

// takeNextRequest removes and returns the next message; nil if nothing is queued.
func (c *sessionConn) takeNextRequest() *workpb.SessionRequest {
	c.mu.Lock()
	defer c.mu.Unlock()

	next := c.unsentRequest
	if isEmptyRequest(next) {
		return nil
	}
	c.unsentRequest = &workpb.SessionRequest{}
	if c.unsentOutcomeBytes <= maxOutcomeBytesPerRequest {
		c.unsentOutcomeBytes = 0
		return next
	}

	// Send only the first outcomes, and leave the others for the next request.
	count, bytes := 0, 0
	for count < len(next.Outcomes) && bytes < maxOutcomeBytesPerRequest {
		bytes += proto.Size(next.Outcomes[count])
		count++
	}
	c.unsentRequest.Outcomes = next.Outcomes[count:]
	next.Outcomes = next.Outcomes[:count]
	c.unsentOutcomeBytes -= int64(bytes)
	return next
}

func isEmptyRequest(r *workpb.SessionRequest) bool {
	listItems := len(r.Outcomes) + len(r.PermitRequests) + len(r.MigratedJobs) + len(r.LogFlushedJobs)
	return listItems == 0 && r.Attach == nil && r.Credit == nil && r.Heartbeat == nil && !r.IsDraining
}

// maxRequestChunkBytes is the maximum size of a message to the coordinator. Leases are renewed only when a message
// arrives, so each message must cross a slow connection within a few seconds.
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
