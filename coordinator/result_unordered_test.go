package coordinator

import (
	"slices"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/protocol"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/must"
)

func TestReadResult_UnorderedReadCanResumeAfterAnyChunk(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		f := w.openSession()
		f.handshake(&workpb.Attach{Worker: "w1", Session: 1, Incarnation: 1, ProtocolVersion: protocol.Version, Slots: 4, Processors: []string{"sql", "command:*"}})
		id := w.submitReadOnce("", func(s *pb.JobSpec) {
			s.Sink, s.Stages = &pb.Sink{Unordered: true}, []*pb.Stage{{Processor: &pb.Stage_Command{Command: "cat"}}}
		}).GetId()
		outputs := []string{"a\n", strings.Repeat("b", maxChunkBytes+10) + "\n", "c\n", "d\n"}
		p := newPlan(4)
		p.ResultFormat, p.Stages[0].Requires = pb.Format_FORMAT_LINES, []string{"command:cat"}
		f.sendCredit(10)
		f.reportPlan(p)
		leases := f.nextGrants(4)
		stream, err := pb.NewJobServiceClient(w.conn).ReadResult(w.ctx, &pb.ReadResultRequest{Id: id})
		must.OK(w, err)
		var all []*pb.ReadResultResponse
		want := ""
		for _, i := range []int{3, 1, 0, 2} {
			f.report(f.storedOutcome(leases[i], outputs[i]))
			for want += outputs[i]; len(joinChunks(all)) < len(want); {
				m, err := stream.Recv()
				must.OK(w, err)
				all = append(all, m)
			}
		}
		if joinChunks(all) != want {
			t.Fatal("the outputs are not in the order of their ends")
		}
		for i, last := range all {
			rest, err := w.readChunks(id, last.GetResumeToken())
			got := slices.Sorted(strings.Lines(joinChunks(all[:i+1]) + joinChunks(rest)))
			if err != nil || !slices.Equal(got, outputs) {
				t.Errorf("resumed after chunk %d: got %.20q, %v", i, got, err)
			}
		}
	})
}
