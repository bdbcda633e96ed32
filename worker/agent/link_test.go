package agent

import (
	"slices"
	"testing"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/session"
)

func TestLargeOutcomesLeaveInPieces(t *testing.T) {
	a := &Agent{link: &link{unsent: &pb.SessionRequest{}}}
	outcome := &pb.Outcome{Output: &pb.Output{Data: make([]byte, pieceBytes/3)}}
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
