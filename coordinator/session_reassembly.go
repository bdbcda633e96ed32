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

// requestReassembler wraps a session's stream, and reassembles large requests from their pieces. On a slow link, the
// worker's heartbeats are delayed behind the pieces. But each piece proves that the worker is alive, so the
// wrapper repeats the worker's last heartbeat while pieces arrive.
type requestReassembler struct {
	sessionStream
	partialRequest []byte // the pieces so far
	// lastHeartbeat is the last heartbeat without its progress reports, ready to be repeated. It is nil until the worker
	// has attached.
	lastHeartbeat   *workpb.Heartbeat
	lastHeartbeatAt time.Time
}

// Recv returns the next whole request.
func (r *requestReassembler) Recv() (*workpb.SessionRequest, error) {
	for {
		m, err := r.sessionStream.Recv()
		if err == nil {
			m, err = r.addChunk(m)
		}
		if err != nil {
			return nil, err
		}
		if m.GetHeartbeat() == nil && r.lastHeartbeat != nil && time.Since(r.lastHeartbeatAt) >= repeatHeartbeatAfter {
			if m == nil {
				m = &workpb.SessionRequest{}
			}
			m.Heartbeat = r.lastHeartbeat
		}
		if h := m.GetHeartbeat(); h != nil || m.GetAttach() != nil {
			r.lastHeartbeat = &workpb.Heartbeat{
				Sequence: h.GetSequence(), UsedCores: h.GetUsedCores(), UsedMemoryBytes: h.GetUsedMemoryBytes(), DiskFull: h.GetDiskFull(),
			}
			r.lastHeartbeatAt = time.Now()
		}
		if m != nil {
			return m, nil
		}
	}
}

// addChunk adds a message to the pieces so far. It returns the complete request, or nil if more pieces follow.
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
