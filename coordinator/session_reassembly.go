package coordinator

import (
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/contract/rpc"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// repeatHeartbeatAfter is the time without a heartbeat after which any other message from the worker counts as a
// heartbeat.
const repeatHeartbeatAfter = 2 * time.Second

// requestReassembler wraps a session's stream, and reassembles large requests from their chunks. On a slow link, the
// worker's heartbeats are delayed behind the chunks. But each chunk proves that the worker is alive, so the
// wrapper repeats the worker's last heartbeat while chunks arrive.
type requestReassembler struct {
	sessionStream
	partialRequest []byte // the chunks so far
	// lastHeartbeat is the last heartbeat without its progress reports, ready to be repeated. It is nil until the
	// worker has attached.
	lastHeartbeat   *workpb.Heartbeat
	lastHeartbeatAt time.Time
}

// Recv returns the next whole request. If a heartbeat is overdue before then, it returns a request that contains only
// the repeated heartbeat.
func (r *requestReassembler) Recv() (*workpb.SessionRequest, error) {
	for {
		message, err := r.sessionStream.Recv()
		if err != nil {
			return nil, err
		}
		request, err := r.addChunk(message) // nil while more chunks follow
		if err != nil {
			return nil, err
		}

		if request.GetHeartbeat() == nil && r.isHeartbeatOverdue() {
			if request == nil {
				request = &workpb.SessionRequest{}
			}
			request.Heartbeat = r.lastHeartbeat
		}
		if request == nil {
			continue
		}

		// An Attach starts the clock too, with an empty heartbeat.
		if request.GetHeartbeat() != nil || request.GetAttach() != nil {
			r.recordHeartbeat(request.GetHeartbeat())
		}
		return request, nil
	}
}

func (r *requestReassembler) isHeartbeatOverdue() bool {
	return r.lastHeartbeat != nil && time.Since(r.lastHeartbeatAt) >= repeatHeartbeatAfter
}

func (r *requestReassembler) recordHeartbeat(h *workpb.Heartbeat) {
	r.lastHeartbeat = &workpb.Heartbeat{
		Sequence:        h.GetSequence(),
		UsedCores:       h.GetUsedCores(),
		UsedMemoryBytes: h.GetUsedMemoryBytes(),
		DiskFull:        h.GetDiskFull(),
	}
	r.lastHeartbeatAt = time.Now()
}

// addChunk adds a message to the chunks so far. It returns the complete request, or nil if more chunks follow.
func (r *requestReassembler) addChunk(m *workpb.SessionRequest) (*workpb.SessionRequest, error) {
	switch {
	case r.partialRequest == nil && len(m.GetChunk()) == 0:
		return m, nil
	case len(m.GetChunk()) == 0:
		return nil, rpc.Errorf(api.Invalid, "the worker sent a request between the pieces of another one")
	case len(r.partialRequest)+len(m.GetChunk()) > protocol.MaxMessageBytes:
		return nil, rpc.Errorf(api.Full, "the worker sent a request of more than %d bytes", protocol.MaxMessageBytes)
	}

	r.partialRequest = append(r.partialRequest, m.GetChunk()...)
	if !m.GetIsLastChunk() {
		return nil, nil
	}

	whole := &workpb.SessionRequest{}
	if err := proto.Unmarshal(r.partialRequest, whole); err != nil {
		return nil, rpc.Errorf(api.Internal, "decode the pieces of a worker's request: %v", err)
	}
	r.partialRequest = nil
	return whole, nil
}
