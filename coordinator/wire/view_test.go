package wire

import (
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	facts "github.com/millrace/millrace/api/factsv1"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/why"
)

// What was said once and for all needs no words of the ledger before it.
func TestFailuresAreSaidSimply(t *testing.T) {
	said := &pb.Failure{Message: "no such file"}
	for _, test := range []struct {
		reason  string
		failure *pb.Failure
		want    string
	}{
		{ledger.FailedForGood, said, "no such file"},
		{ledger.FailedForGood, nil, ledger.FailedForGood},
		{"a batch failed 4 times", said, "a batch failed 4 times: no such file"},
	} {
		if got := failure(&facts.Fault{Reason: test.reason, Detail: test.failure}); got.GetMessage() != test.want {
			t.Errorf("%s: %q, want %q", test.reason, got.GetMessage(), test.want)
		}
	}
}

// What made a job fail is named where no worker could say it.
func TestFailuresNameTheirInput(t *testing.T) {
	on := []*pb.Split{
		{Source: &pb.Fragment{Path: "/data/a.csv", Unit: pb.Unit_UNIT_BYTES}, From: 10, To: 20},
		{Source: &pb.Fragment{Unit: pb.Unit_UNIT_RECORDS}, From: 3, To: 4},
	}
	v := &facts.Fault{Reason: "its worker was lost", Inputs: on}
	if got := failure(v).GetMessage(); got != "its worker was lost (input: /data/a.csv, bytes 10 to 20; records 3 to 4)" {
		t.Errorf("it is told %q", got)
	}
	v.Detail = &pb.Failure{Message: "no such file"}
	if got := failure(v).GetMessage(); got != "its worker was lost: no such file" {
		t.Errorf("it is told %q", got)
	}
}

func TestRunningBatchesNameStagesAsThePlanDoes(t *testing.T) {
	p := &pb.Plan{Stages: []*pb.StagePlan{{Name: "2"}, {Name: "2"}, {Name: "join"}, {Name: "join"}, {Name: "last"}}}
	for i, want := range []string{"1", "2", "3 (join)", "4 (join)", "last"} {
		if got := Running(p, []why.Lease{{Range: plan.Range{Stage: i + 1}}})[0].GetStage(); got != want {
			t.Errorf("stage %d is called %q, want %q", i+1, got, want)
		}
	}
}

func TestTimesAreToldRoughly(t *testing.T) {
	for d, want := range map[time.Duration]string{
		361366500: "360ms", 94361366: "94ms", 1261366500: "1.3s", 7: "7ns", 250100: "250µs", 0: "0s",
	} {
		if got := roughly(d).String(); got != want {
			t.Errorf("%s is told as %s", d, got)
		}
	}
}

func TestWhichResultsAreKept(t *testing.T) {
	files := &pb.JobSpec{Name: "n", Sink: &pb.Sink{Format: pb.Format_FORMAT_CSV, Files: &pb.FileSink{Folder: "/out"}}}
	for what, c := range map[string]struct {
		r    *pb.SubmitJobRequest
		kept bool
		long time.Duration
	}{
		"as the coordinator says": {&pb.SubmitJobRequest{}, true, 0},
		"for a time":              {&pb.SubmitJobRequest{KeepFor: durationpb.New(time.Minute)}, true, time.Minute},
		"read once":               {&pb.SubmitJobRequest{KeepFor: durationpb.New(0)}, false, 0},
		"files":                   {&pb.SubmitJobRequest{Spec: files, KeepFor: durationpb.New(time.Minute)}, false, time.Minute},
		"a plan":                  {&pb.SubmitJobRequest{PlanOnly: true}, false, 0},
	} {
		if c.r.Spec == nil {
			c.r.Spec = &pb.JobSpec{}
		}
		e := Submission(c.r, "somebody")
		told := Job(view(func(j *state.Job) { j.Spec, j.Settings, j.PlanOnly = e.Spec, e.Settings, e.PlanOnly }), "id")
		if told.GetKept() != c.kept || e.Settings.KeepFor.AsDuration() != c.long || told.GetUser() != "somebody" {
			t.Errorf("%s: kept for %v, told as %v", what, e.Settings.KeepFor.AsDuration(), told)
		}
	}
}
