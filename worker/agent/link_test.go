package agent

import (
	"slices"
	"testing"

	"google.golang.org/protobuf/proto"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/worker/session"
)

func TestLargeOutcomesLeaveInPieces(t *testing.T) {
	a := &Agent{link: &link{unsent: &workpb.SessionRequest{}}}
	outcome := &workpb.Outcome{Output: &workpb.Output{Data: make([]byte, outcomeBytes/3)}}
	for _, want := range [][]int{{2}, {3, 3, 1}, {1}, {3, 2}} { // outcomes per message
		for _, n := range want {
			a.send(session.Message{Outcomes: slices.Repeat([]session.Outcome{{Result: outcome, Bytes: int64(proto.Size(outcome))}}, n)})
		}
		var got []int
		for m := a.link.take(); m != nil; m = a.link.take() {
			got = append(got, len(m.GetOutcomes()))
		}
		if !slices.Equal(got, want) {
			t.Errorf("the messages have %v outcomes, want %v", got, want)
		}
	}
}

// recording is a session that keeps what the worker sends.
type recording struct {
	workpb.WorkerService_SessionClient
	sent []*workpb.SessionRequest
}

func (r *recording) Send(m *workpb.SessionRequest) error {
	r.sent = append(r.sent, m)
	return nil
}

func TestALargeRequestIsSentInPieces(t *testing.T) {
	want := &workpb.SessionRequest{Outcomes: []*workpb.Outcome{{Output: &workpb.Output{Data: make([]byte, 2*pieceBytes)}}}}
	to := &recording{}
	if err := send(to, want); err != nil {
		t.Fatal(err)
	}
	var joined []byte
	for i, m := range to.sent {
		if joined = append(joined, m.GetPiece()...); len(m.GetPiece()) > pieceBytes || m.GetLastPiece() != (i == 2) {
			t.Errorf("piece %d has %d bytes, and last_piece is %t", i, len(m.GetPiece()), m.GetLastPiece())
		}
	}
	got := &workpb.SessionRequest{}
	if err := proto.Unmarshal(joined, got); err != nil || !proto.Equal(got, want) {
		t.Errorf("the pieces are not the request: %v", err)
	}
}
