package wire

import (
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/state"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func TestJobFailure_JoinsReasonAndDetail(t *testing.T) {
	detail := &pb.Failure{Message: "no such file"}
	for _, test := range []struct {
		reason  string
		failure *pb.Failure
		want    string
	}{
		{ledger.ReasonFailedPermanently, detail, "no such file"},
		{ledger.ReasonFailedPermanently, nil, ledger.ReasonFailedPermanently},
		{"a batch failed 4 times", detail, "a batch failed 4 times: no such file"},
	} {
		if got := jobFailureToProto(&facts.JobFailure{Reason: test.reason, Detail: test.failure}); got.GetMessage() != test.want {
			t.Errorf("%s: got %q, want %q", test.reason, got.GetMessage(), test.want)
		}
	}
}

// The coordinator adds the batch's input to a failure's message only if the failure wasn't reported by a worker.
func TestJobFailure_NamesInputUnlessWorkerReportedIt(t *testing.T) {
	inputs := []*workpb.Split{
		{Source: &workpb.Fragment{Path: "/data/a.csv", Unit: workpb.Unit_UNIT_BYTES}, From: 10, To: 20},
		{Source: &workpb.Fragment{Unit: workpb.Unit_UNIT_RECORDS}, From: 3, To: 4},
	}
	v := &facts.JobFailure{Reason: "its worker was lost", Splits: inputs}
	if got, want := jobFailureToProto(v).GetMessage(), "its worker was lost (input: /data/a.csv, bytes 10 to 20; records 3 to 4)"; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
	v.Detail = &pb.Failure{Message: "no such file"}
	if got, want := jobFailureToProto(v).GetMessage(), "its worker was lost: no such file"; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestExplain_RunningBatchesUsePlanStageLabels(t *testing.T) {
	p := &workpb.Plan{Stages: []*workpb.StagePlan{{Name: "2"}, {Name: "2"}, {Name: "join"}, {Name: "join"}, {Name: "last"}}}
	for i, want := range []string{"1", "2", "3 (join)", "4 (join)", "last"} {
		if got := RunningBatchesToProto(p, []placement.LeaseView{{Range: model.Range{Stage: i + 1}}})[0].GetStage(); got != want {
			t.Errorf("stage %d is called %q, want %q", i+1, got, want)
		}
	}
}

func TestJobStats_OmitTimeLeftWhileBatchHangs(t *testing.T) {
	job := placement.JobView{
		Job:             &state.Job{Phase: state.PhaseRunning, Plan: &workpb.Plan{Stages: []*workpb.StagePlan{{}}}},
		Stats:           placement.JobStats{TimeLeft: time.Minute},
		SlownessReasons: []*pb.SlowReason{{Kind: "straggler"}},
	}
	if jobStatsToProto(job).GetRemaining() == nil {
		t.Error("the time left is missing, although the slow batch has finished")
	}
	job.SlowLeases = []placement.LeaseView{{Range: model.Range{Stage: 1}}}
	if left := jobStatsToProto(job).GetRemaining(); left != nil {
		t.Errorf("the time left is %v", left)
	}
}

func TestRoundToTwoDigits(t *testing.T) {
	for d, want := range map[time.Duration]string{
		361366500: "360ms", 94361366: "94ms", 1261366500: "1.3s", 7: "7ns", 250100: "250µs", 0: "0s",
	} {
		if got := roundToTwoDigits(d).String(); got != want {
			t.Errorf("%s: got %s, want %s", d, got, want)
		}
	}
}

func TestSubmission_SetsResultRetention(t *testing.T) {
	files := &pb.JobSpec{Name: "n", Sink: &pb.Sink{Format: pb.Format_FORMAT_CSV, Files: &pb.FileSink{Folder: "/out"}}}
	for name, c := range map[string]struct {
		r       *pb.SubmitJobRequest
		kept    bool
		keepFor time.Duration
	}{
		"the default": {&pb.SubmitJobRequest{}, true, 0},
		"for a time":  {&pb.SubmitJobRequest{KeepFor: durationpb.New(time.Minute)}, true, time.Minute},
		"read once":   {&pb.SubmitJobRequest{KeepFor: durationpb.New(0)}, false, 0},
		"files":       {&pb.SubmitJobRequest{Spec: files, KeepFor: durationpb.New(time.Minute)}, false, time.Minute},
		"a plan":      {&pb.SubmitJobRequest{PlanOnly: true}, false, 0},
	} {
		if c.r.Spec == nil {
			c.r.Spec = &pb.JobSpec{}
		}
		e := BuildSubmittedEvent(c.r, nil, "anna")
		job := JobToProto(newJobView(func(j *state.Job) { j.EncodedSpec, j.Settings, j.PlanOnly = e.Spec, e.Settings, e.PlanOnly }), "id")
		if job.GetKept() != c.kept || e.Settings.Retention.AsDuration() != c.keepFor || job.GetUser() != "anna" {
			t.Errorf("%s: got KeepFor %v and job %v, want KeepFor %v and kept %v", name, e.Settings.Retention.AsDuration(), job, c.keepFor, c.kept)
		}
	}
}

func TestExplain_ListsStreamInputs(t *testing.T) {
	source := &pb.Source{Files: []string{"data/*.json"}, Kafka: &pb.Kafka{Topics: []string{"orders"}}}
	m := BuildExplainResponse(newJobView(func(j *state.Job) {
		j.EncodedSpec = model.MustMarshal(&pb.JobSpec{Source: source})
		j.Plan = &workpb.Plan{Fragments: []*workpb.Fragment{{}}, Stages: []*workpb.StagePlan{{Cut: &workpb.CutPolicy{Rule: workpb.CutRule_CUT_RULE_RECORDS, Size: 1, Serial: true}}}}
	}), nil)
	inputs := m.GetPlan().GetFragments()
	if len(inputs) != 2 || inputs[0].GetName() != "data/*.json" || inputs[1].GetName() != "topic orders" || m.GetFragments() != 2 || len(m.GetCutting()) > 0 {
		t.Errorf("got %v, want the pattern, the topic, and no batch size", m)
	}
}
