package coordinator

import (
	"fmt"
	"strconv"
	"testing"
	"testing/synctest"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/rpc"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/must"
)

// planWithTwoScans is a plan whose second scan reads the last two of three files.
func planWithTwoScans(later ...*workpb.StagePlan) *workpb.Plan {
	p := newPlan(1)
	p.Fragments = nil
	for i := range 3 {
		p.Fragments = append(p.Fragments, &workpb.Fragment{Path: "/in/" + strconv.Itoa(i), Extent: 10, SizeBytes: 10})
	}
	p.Stages[0].Scan = &workpb.Scan{Count: 1}
	second := &workpb.StagePlan{Input: workpb.StageInput_STAGE_INPUT_SOURCE, Scan: &workpb.Scan{First: 1, Count: 2}, Cut: &workpb.CutPolicy{Rule: workpb.CutRule_CUT_RULE_ONE}}
	p.Stages = append(append(p.Stages, second), later...)
	return p
}

// A client starts to read the result before the job replans. It gets the outputs of the new plan's last stage.
func TestReadResult_StreamsLastStageOfReplannedJob(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		f := w.attachWithCredit()
		job, err := w.client.Submit(w.ctx, newSpec(), "", api.ReadOnce())
		must.OK(w, err)
		reads := []*workpb.StageRead{{Stages: []uint32{2}, Mode: workpb.ReadMode_READ_MODE_HASH}, {Stages: []uint32{1, 2}, Table: "t"}}
		f.reportPlan(planWithTwoScans(
			&workpb.StagePlan{Input: workpb.StageInput_STAGE_INPUT_COLLECT, Replans: true},
			&workpb.StagePlan{Input: workpb.StageInput_STAGE_INPUT_COLLECT, Reads: reads, Output: workpb.OutputKind_OUTPUT_KIND_ARROW}))
		read := w.readResultAsync(job.GetId())
		synctest.Wait()
		f.completeLease(f.nextGrant(), "a")
		f.completeLease(f.nextGrant(), "bb")

		replan := f.nextGrant()
		if stages := f.contexts[replan.GetContextDigest()].GetPlan().GetStages(); len(stages) != 4 || replan.GetFleetSlots() != 4096 {
			t.Errorf("the replanning lease has %d stages and %d slots", len(stages), replan.GetFleetSlots())
		}
		o := newOutcome(replan, "")
		o.Plan = &workpb.Plan{Stages: []*workpb.StagePlan{{
			Name: "join", Input: workpb.StageInput_STAGE_INPUT_PARTITIONS, Partitions: 8, Reads: reads,
			Cut: &workpb.CutPolicy{Rule: workpb.CutRule_CUT_RULE_BATCHES, Size: 2}, Output: workpb.OutputKind_OUTPUT_KIND_BYTES,
		}}}
		f.report(o)
		f.nextAck()

		leases := f.nextGrants(2)
		// The second lease shares the inputs of the first, so check the inputs only in the first.
		first, last := leases[0], leases[1]
		table := first.GetTableOutputs()[0].GetOutputs()
		got := fmt.Sprint(f.contexts[last.GetContextDigest()].GetStage().GetName(), " ", last.GetRange().GetFrom(), first.GetInputs()[0].GetBytes(), table[0].GetBytes(), table[1].GetBytes())
		if got != "join 4 2 1 2" {
			t.Errorf("the second batch's stage, start and input sizes: got %s, want join 4 2 1 2", got)
		}
		f.completeLease(last, "y")
		f.completeLease(leases[0], "x")
		if r := <-read; r.data != "x\ny" || r.err != nil {
			t.Errorf("got the result %q, %v, want x and y", r.data, r.err)
		}
	})
}

func TestGetBatch_FindsBatchOfLaterScanStage(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		f, id := w.attachWithCredit(), w.submitReadOnce("").GetId()
		f.reportPlan(planWithTwoScans())
		f.completeLease(f.nextGrant(), "a")
		o := newOutcome(f.nextGrant(), "")
		o.Class = pb.OutcomeClass_OUTCOME_CLASS_FATAL
		f.report(o)
		w.waitForState(id, pb.JobState_JOB_STATE_FAILED)
		for want, request := range map[string]*workpb.GetBatchRequest{
			"2 [1 /in/1 0-10][2 /in/2 0-10]": {Id: id},
			"2 [2 /in/2 3-10]":               {Id: id, Place: &pb.Place{File: "/in/2", From: 3}},
			"2 [1 /in/1 5-10][2 /in/2 0-3]":  {Id: id, Range: &pb.Range{Stage: 2, From: 5, To: 13}},
			"1 [0 /in/0 0-10]":               {Id: id, Place: &pb.Place{File: "/in/0"}},
		} {
			batch, err := rpc.GetBatch(w.ctx, w.client, request)
			if got := fmt.Sprint(batch.GetLease().GetRange().GetStage(), " ", formatSplits(batch.GetLease())); got != want {
				t.Errorf("%v: got %s, %v, want %s", request, got, err, want)
			}
		}
		_, err := rpc.GetBatch(w.ctx, w.client, &workpb.GetBatchRequest{Id: id, Range: &pb.Range{Stage: 1, From: 5, To: 13}})
		w.wantError("a range beyond its scan", err, api.Invalid)
	})
}

// The outputs that every batch of a stage reads are sent to a worker only once.
func TestGrant_SendsBroadcastInputsOncePerWorker(t *testing.T) {
	for _, c := range []struct {
		mode workpb.ReadMode
		want string // for each grant, its reuses_inputs flag and its number of inputs
	}{
		{workpb.ReadMode_READ_MODE_HASH, "false 2, true 0, "},
		{workpb.ReadMode_READ_MODE_FORWARD, "false 1, false 1, "},
	} {
		withCoordinator(t, Config{}, func(w *testCoordinator) {
			f := w.attach("w1", 1)
			f.sendCredit(10)
			w.submitReadOnce("")
			reader := &workpb.StagePlan{
				Input: workpb.StageInput_STAGE_INPUT_PARTITIONS, Partitions: 8, Reads: []*workpb.StageRead{{Stages: []uint32{1, 2}, Mode: c.mode}},
				Cut: &workpb.CutPolicy{Rule: workpb.CutRule_CUT_RULE_BATCHES, Size: 2},
			}
			f.reportPlan(planWithTwoScans(reader, reader))
			f.completeLease(f.nextGrant(), "a")
			f.completeLease(f.nextGrant(), "b")
			for stage := 3; stage <= 4; stage++ {
				got := ""
				for _, l := range f.nextGrants(2) {
					got += fmt.Sprint(l.GetReusesInputs(), len(l.GetInputs()), ", ")
					f.completeLease(l, "c")
				}
				if got != c.want {
					t.Errorf("%+v: the grants of stage %d have %s", c, stage, got)
				}
			}
		})
	}
}

// The fake worker fails the test if a context arrives twice in a session, or after its lease.
func TestGrant_SendsStageContextOncePerSession(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		f := w.attachWithCredit()
		w.submitReadOnce("")
		f.reportPlan(planWithTwoScans(&workpb.StagePlan{Input: workpb.StageInput_STAGE_INPUT_COLLECT, Reads: []*workpb.StageRead{{Stages: []uint32{1, 2}}}}))
		for _, l := range f.nextGrants(2) {
			o := newOutcome(l, "")
			o.Class = pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE
			f.report(o)
			if again := f.nextGrant(); again.GetContextDigest() != l.GetContextDigest() {
				t.Errorf("the retry of %v has another context", l.GetRange())
			}
		}
		if len(f.contexts) != 3 {
			t.Errorf("got %d contexts, want one for planning and one for each scan", len(f.contexts))
		}
		f = w.attach("w1", 2)
		f.sendCredit(20)
		f.nextGrants(2)
	})
}
