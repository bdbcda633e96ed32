package wire

import (
	"strconv"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/why"
	facts "github.com/millrace/millrace/internal/factsv1"
	"github.com/millrace/millrace/internal/store/output"
)

func TestSettings(t *testing.T) {
	spec := &pb.JobSpec{
		Priority: 5, Retries: proto.Uint32(0), Weight: proto.Float64(2.5), Delay: durationpb.New(time.Second),
		Labels: map[string]string{"b": "2", "a": "1"},
		Limits: &pb.Limits{
			Concurrency: 3, Deadline: durationpb.New(time.Hour), BatchTimeout: durationpb.New(time.Minute),
			MaxBad: "9", RetryBudget: 11,
		},
		Stages: []*pb.Stage{
			{Processor: &pb.Stage_Function{Function: "f"}},
			{Processor: &pb.Stage_Sql{Sql: "x"}},
			{Processor: &pb.Stage_Sql{Sql: "y"}},
			{Processor: &pb.Stage_Command{Command: "'my cat' -n"}},
			{Processor: &pb.Stage_Command{Command: "a | b"}, CommandOptions: &pb.CommandOptions{Shell: pb.Shell_SHELL_SH}},
		},
	}
	s := Settings(spec)
	if s.Priority != 5 || s.MaxAttempts != 1 || s.Weight != 2.5 || s.Delay.AsDuration() != time.Second || s.Limits.GetConcurrency() != 3 ||
		s.Limits.GetDeadline().AsDuration() != time.Hour || s.Limits.GetBatchTimeout().AsDuration() != time.Minute || s.MaxBad.Records != 9 || s.Limits.GetRetryBudget() != 11 {
		t.Errorf("the settings are %+v", s)
	}
	if len(s.Labels) != 2 || s.Labels["a"] != "1" {
		t.Errorf("the labels are %v", s.Labels)
	}
	if strings.Join(s.Requires, "|") != "command:/bin/sh|command:my cat|function:f|sql" {
		t.Errorf("planning requires %q", s.Requires)
	}
	if d := Settings(&pb.JobSpec{}); d.MaxAttempts != 4 || d.Weight != 0 {
		t.Errorf("the defaults are %+v", d)
	}
}

func TestPlanOfNewerWorkerIsFatal(t *testing.T) {
	for name, change := range map[string]func(*pb.Plan){
		"unit":   func(p *pb.Plan) { p.Fragments[0].Unit = 257 },
		"input":  func(p *pb.Plan) { p.Stages[0].Input = 257 },
		"output": func(p *pb.Plan) { p.Stages[0].Output = 77 },
		"rule":   func(p *pb.Plan) { p.Stages[0].Cut.Rule = -1 },
	} {
		p := validPlan()
		change(p)
		o := checked(&pb.Outcome{Kind: pb.LeaseKind_LEASE_KIND_PLAN, Class: pb.OutcomeClass_OUTCOME_CLASS_DONE, Plan: p})
		if o.Class != plan.ClassFatal || o.Plan != nil || !strings.Contains(o.Failure.GetMessage(), "newer") {
			t.Errorf("%s: got %+v, want a fatal outcome without a plan", name, o)
		}
	}
}

func checked(o *pb.Outcome) *pb.Outcome {
	checkOutcome(o)
	return o
}

func validPlan() *pb.Plan {
	return &pb.Plan{
		Fragments: []*pb.Fragment{
			{Path: "/a", Extent: 1, Whole: true, Compression: pb.Compression_COMPRESSION_GZIP, Records: -1},
			{Path: "/b/c", Extent: 10, SizeBytes: 10, Unit: pb.Unit_UNIT_BYTES, Cuts: []int64{3, 7}, Records: 3},
		},
		Stages: []*pb.StagePlan{
			{
				Name: "one", Input: pb.StageInput_STAGE_INPUT_SOURCE, Output: pb.OutputKind_OUTPUT_KIND_ARROW,
				Cut: &pb.Cut{Rule: pb.CutRule_CUT_RULE_BYTES, Size: 4, MaxFiles: 2, WholeFiles: true}, Requires: []string{"sql"},
			},
			{Name: "two", Input: pb.StageInput_STAGE_INPUT_COLLECT, Output: pb.OutputKind_OUTPUT_KIND_FILES},
		},
		Format: pb.Format_FORMAT_CSV, Columns: []*pb.Column{{Name: "a", Type: "BIGINT"}}, Notes: []string{"n"},
	}
}

func TestHeartbeatIsTheFirstEvent(t *testing.T) {
	events := Events("w", 3, &pb.SessionRequest{
		Credit:    &pb.Credit{Leases: 2, Ahead: durationpb.New(time.Second)},
		Outcomes:  []*pb.Outcome{{Class: 99}, {Class: pb.OutcomeClass_OUTCOME_CLASS_DONE}},
		Heartbeat: &pb.Heartbeat{Sequence: 4, Progress: []*pb.Progress{{Fence: &pb.Fence{Lease: 5}}}},
		Drain:     true,
	})
	if len(events) != 4 {
		t.Fatalf("got %+v, want 4 events", events)
	}
	if h, ok := events[0].(ledger.Heartbeat); !ok || h.Sequence != 4 || h.Worker != "w" || h.Session != 3 || h.Progress[0].Fence.Lease != 5 {
		t.Errorf("event 0: got %+v, want the heartbeat", events[0])
	}
	if _, ok := events[1].(ledger.WorkerDraining); !ok {
		t.Errorf("event 1: got %+v, want the drain", events[1])
	}
	if o, ok := events[2].(ledger.OutcomesReported); !ok || len(o.Outcomes) != 2 || o.Outcomes[0].Class != plan.ClassRetryable {
		t.Errorf("event 2: got %+v, want a retryable outcome for the unknown class", events[2])
	}
	if c, ok := events[3].(ledger.CreditGranted); !ok || c.Leases != 2 || c.Ahead != time.Second {
		t.Errorf("event 3: got %+v, want the credit", events[3])
	}
}

func TestOutputsAreChecked(t *testing.T) {
	r, f := &pb.Range{Job: 1, Stage: 1, To: 5}, &pb.Fence{Log: 1, Term: 2, Lease: 3}
	one := output.Append(output.Append(nil, []byte("x")))
	for name, c := range map[string]struct {
		output *pb.Output
		want   *pb.Output
		valid  bool
	}{
		"nothing":                {nil, nil, true},
		"an empty output":        {&pb.Output{Kind: 1, Count: 1}, nil, true},
		"an inline output":       {&pb.Output{Kind: 1, Records: -1, Data: one}, &pb.Output{Kind: 1, Count: 1, Data: one}, true},
		"two inline outputs":     {&pb.Output{Data: append(one, one...)}, &pb.Output{Count: 2, Data: append(one, one...)}, true},
		"an object":              {&pb.Output{Object: output.Name(r, f), ObjectBytes: 9}, &pb.Output{Count: 1, Object: output.Name(r, f), ObjectBytes: 9}, true},
		"another lease's object": {&pb.Output{Object: output.Name(r, &pb.Fence{})}, nil, false},
		"a log entry":            {&pb.Output{Object: "log/0000000000000001"}, nil, false},
		"truncated data":         {&pb.Output{Data: one[:5]}, nil, false},
		"too much data":          {&pb.Output{Data: make([]byte, 1<<20)}, nil, false},
	} {
		o := checked(&pb.Outcome{Fence: f, Range: r, Class: pb.OutcomeClass_OUTCOME_CLASS_DONE, Output: c.output})
		if c.valid != plan.Succeeded(o.Class) || !proto.Equal(o.Output, c.want) {
			t.Errorf("%s: got %+v of class %d (%s), want %+v and success %v", name, o.Output, o.Class, o.Failure, c.want, c.valid)
		}
	}
}

func view(change func(*state.Job)) why.Job {
	j := &state.Job{Settings: &facts.Settings{}, Phase: state.PhaseRunning, Spec: plan.Marshal(&pb.JobSpec{Priority: 3, Name: "n", Labels: map[string]string{"a": "b"}})}
	change(j)
	return why.Job{Job: j}
}

func TestJobView(t *testing.T) {
	skips := &pb.Failure{BadRecords: make([]*pb.BadRecord, 15)}
	v := view(func(j *state.Job) {
		j.Phase, j.Skips = state.PhaseFailed, []*pb.Failure{skips, skips}
		j.Fault = &facts.Fault{Class: plan.ClassExpired, Reason: "a batch failed 4 times", Detail: &pb.Failure{Message: "no such file", ExitStatus: -1}}
	})
	v.Stats = why.Stats{Batches: 4, BatchRecords: 100, BatchTime: 2 * time.Second, Elapsed: 20 * time.Second, Remaining: -1}
	j := Job(v, "id")
	if j.GetName() != "n" || j.GetFailureClass() != pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE ||
		j.GetFailure().GetMessage() != "a batch failed 4 times: no such file" || j.GetFailure().GetExitStatus() != -1 {
		t.Errorf("the job is %v", j)
	}
	s := j.GetStats()
	if s.GetRecordsPerSecond() != 50 || s.GetDelayTime().AsDuration() != 5*time.Second || s.GetRemaining() != nil || len(s.GetSkipped()) != maxSkipped {
		t.Errorf("the stats are %v", s)
	}
	unnamed := view(func(j *state.Job) { j.Spec = plan.Marshal(&pb.JobSpec{Priority: 3}) })
	if unnamed := Job(unnamed, "id"); unnamed.GetName() != "" {
		t.Errorf("a job without a name is called %q", unnamed.GetName())
	}
}

// The ledger keeps outcomes, so their size must be limited.
func TestOutcomesAreClipped(t *testing.T) {
	long := strings.Repeat("x", 1<<20)
	custom := map[string]int64{long: 1}
	for i := range 1000 {
		custom[strconv.Itoa(i)] = 1
	}
	o := checked(&pb.Outcome{
		Class:    pb.OutcomeClass_OUTCOME_CLASS_FATAL,
		Counters: &pb.Counters{RecordsIn: -1, BytesIn: -1, RecordsOut: -1, BytesOut: -1, RecordsSkipped: -1, Custom: custom},
		Failure:  &pb.Failure{Message: long, Detail: long, BadRecords: []*pb.BadRecord{{Record: long, Reason: long}}},
		Output:   &pb.Output{Kind: 256 + 1, Bytes: -1, Records: -1},
	})
	if proto.Size(o.Failure) > 32<<10 {
		t.Errorf("the failure has %d bytes", proto.Size(o.Failure))
	}
	c := o.Counters
	if min(c.RecordsIn, c.BytesIn, c.RecordsOut, c.BytesOut, c.RecordsSkipped) < 0 || len(c.Custom) != api.MaxCounters {
		t.Errorf("the counters are %+v", c)
	}
	if known(pb.OutputKind(257)) != pb.OutputKind_OUTPUT_KIND_UNSPECIFIED || known(plan.Kind(257)) != plan.KindUnspecified {
		t.Error("an unknown enum value is not mapped to the unspecified one")
	}
}

// The ledger logs and keeps parts of an outcome, so a worker must not be able to pad them.
func TestUnknownFieldsAreNotKept(t *testing.T) {
	o := &pb.Outcome{
		Class: plan.ClassDoneWithSkips, Range: &pb.Range{}, Elapsed: durationpb.New(1), Counters: &pb.Counters{},
		Failure: &pb.Failure{}, Output: &pb.Output{Object: output.Name(nil, nil)}, Letters: &pb.Output{Data: output.Append(nil)},
	}
	p := &pb.Progress{Fence: &pb.Fence{Seal: make([]byte, 1000)}}
	for _, m := range []proto.Message{o.Range, o.Elapsed, o.Counters, o.Failure, o.Output, o.Letters, p} {
		m.ProtoReflect().SetUnknown(protowire.AppendBytes(protowire.AppendTag(nil, 999, protowire.BytesType), make([]byte, 1000)))
	}
	events := Events("w", 1, &pb.SessionRequest{Outcomes: []*pb.Outcome{o}, Heartbeat: &pb.Heartbeat{Progress: []*pb.Progress{p}}})
	o, p = events[1].(ledger.OutcomesReported).Outcomes[0], events[0].(ledger.Heartbeat).Progress[0]
	if size := proto.Size(o) + proto.Size(p); size > 200 || o.Class != plan.ClassDoneWithSkips {
		t.Errorf("%d bytes are kept of an outcome of class %v", size, o.Class)
	}
}

func FuzzSessionRequest(f *testing.F) {
	f.Add(plan.Marshal(&pb.SessionRequest{Outcomes: []*pb.Outcome{{Class: 1, Plan: validPlan()}}}))
	f.Add(plan.Marshal(&pb.SessionRequest{Heartbeat: &pb.Heartbeat{Sequence: 1}, Drain: true}))
	f.Add(plan.Marshal(&pb.SessionRequest{Attach: &pb.Attach{Worker: "w", Leases: []*pb.HeldLease{{}}, Outcomes: []*pb.Outcome{{}}}}))
	f.Fuzz(func(t *testing.T, b []byte) {
		r := &pb.SessionRequest{}
		if proto.Unmarshal(b, r) != nil {
			t.Skip()
		}
		if r.GetAttach() != nil {
			Attached(r.GetAttach())
		}
		Events("w", 1, r)
		for _, o := range r.Outcomes {
			if o.Plan != nil {
				_ = shown(o.Plan) // an accepted plan causes no panic
			}
		}
	})
}

func TestAMergeReportsOneOutputAndNoPlan(t *testing.T) {
	o := checked(&pb.Outcome{
		Kind: pb.LeaseKind_LEASE_KIND_MERGE, Class: pb.OutcomeClass_OUTCOME_CLASS_DONE, Plan: validPlan(),
		Output: &pb.Output{Object: output.Name(nil, nil), Count: 1 << 40},
	})
	if o.Plan != nil || o.Output.Count != 1 {
		t.Errorf("got %+v, want one output and no plan", o)
	}
}

func TestStopMustLieInsideItsBatch(t *testing.T) {
	failed := &pb.Failure{Message: "no"}
	for stop, valid := range map[*pb.Stop]bool{
		{At: 11}: true, {At: 10}: false, {At: 20}: false, {At: -1}: false,
		{At: 10, FailedTo: 11, Failure: failed}: true, {At: 19, FailedTo: 20, Failure: failed}: true,
		{At: 9, FailedTo: 11, Failure: failed}: false, {At: 12, FailedTo: 12, Failure: failed}: false,
		{At: 19, FailedTo: 21, Failure: failed}: false,
	} {
		for _, kind := range []plan.Kind{plan.KindProcess, plan.KindSetAside} {
			o := &pb.Outcome{Kind: kind, Class: plan.ClassDone, Range: &pb.Range{Job: 1, Stage: 1, From: 10, To: 20}, Stop: stop}
			if checkOutcome(o); plan.Succeeded(o.Class) != (valid && kind == plan.KindProcess) {
				t.Errorf("%v with the stop %v has the class %v", kind, stop, o.Class)
			}
		}
	}
}

func TestLoadingAndSeekingArePartsOfElapsed(t *testing.T) {
	o := &pb.Outcome{Elapsed: durationpb.New(time.Second), Loading: durationpb.New(-time.Hour), Seeking: durationpb.New(time.Hour)}
	if checkOutcome(o); o.Loading.AsDuration() != 0 || o.Seeking.AsDuration() != time.Second {
		t.Errorf("got %v, want no loading and a second of seeking", o)
	}
}
