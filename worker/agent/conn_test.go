package agent

import (
	"slices"
	"testing"

	"google.golang.org/protobuf/proto"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/worker/session"
)

func TestSessionConn_SplitsLargeOutcomesAcrossRequests(t *testing.T) {
	a := &Agent{sessionConn: &sessionConn{unsentRequest: &workpb.SessionRequest{}}}
	outcome := &workpb.Outcome{Output: &workpb.Output{InlineData: make([]byte, maxOutcomeBytesPerRequest/3)}}
	for _, want := range [][]int{{2}, {3, 3, 1}, {1}, {3, 2}} { // outcomes per message
		for _, n := range want {
			a.queueMessage(session.WorkerRequest{Outcomes: slices.Repeat([]session.Outcome{{Result: outcome, ResultBytes: int64(proto.Size(outcome))}}, n)})
		}
		var got []int
		for m := a.sessionConn.takeNextRequest(); m != nil; m = a.sessionConn.takeNextRequest() {
			got = append(got, len(m.GetOutcomes()))
		}
		if !slices.Equal(got, want) {
			t.Errorf("the messages have %v outcomes, want %v", got, want)
		}
	}
}

// recordingStream is a session that keeps what the worker sends.
type recordingStream struct {
	workpb.WorkerService_SessionClient
	sent []*workpb.SessionRequest
}

func (r *recordingStream) Send(m *workpb.SessionRequest) error {
	r.sent = append(r.sent, m)
	return nil
}

func TestSessionConn_SendsLargeRequestInChunks(t *testing.T) {
	want := &workpb.SessionRequest{Outcomes: []*workpb.Outcome{{Output: &workpb.Output{InlineData: make([]byte, 2*maxRequestChunkBytes)}}}}
	to := &recordingStream{}
	if err := sendInChunks(to, want); err != nil {
		t.Fatal(err)
	}
	var joined []byte
	for i, m := range to.sent {
		if joined = append(joined, m.GetChunk()...); len(m.GetChunk()) > maxRequestChunkBytes || m.GetIsLastChunk() != (i == 2) {
			t.Errorf("chunk %d has %d bytes, and is_last_chunk is %t", i, len(m.GetChunk()), m.GetIsLastChunk())
		}
	}
	got := &workpb.SessionRequest{}
	if err := proto.Unmarshal(joined, got); err != nil || !proto.Equal(got, want) {
		t.Errorf("the pieces are not the request: %v", err)
	}
}
