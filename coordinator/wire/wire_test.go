package wire

import (
	"reflect"
	"strconv"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/why"
	"github.com/millrace/millrace/store/output"
)

func TestEnumsHaveTheNumbersOfTheContract(t *testing.T) {
	for _, c := range []struct {
		what      string
		ours      int
		contracts int32
	}{
		{"phase", int(state.PhaseCancelled), int32(pb.JobState_JOB_STATE_CANCELLED)},
		{"class", int(plan.ClassUnable), int32(pb.OutcomeClass_OUTCOME_CLASS_UNABLE)},
	} {
		if c.ours != int(c.contracts) {
			t.Errorf("the last %s is %d here and %d in the contract", c.what, c.ours, c.contracts)
		}
	}
}

func TestSettings(t *testing.T) {
	spec := &pb.JobSpec{
		Priority: 5, Retries: proto.Uint32(0), Weight: proto.Float64(2.5), Delay: durationpb.New(time.Second),
		Labels: map[string]string{"b": "2", "a": "1"},
		Limits: &pb.Limits{
			MaxConcurrency: 3, Deadline: durationpb.New(time.Hour), BatchTimeout: durationpb.New(time.Minute),
			MaxBad: "9", RetryBudget: 11,
		},
		Stages: []*pb.Stage{
			{Processor: &pb.Stage_Function{Function: "f"}},
			{Processor: &pb.Stage_Sql{Sql: "x"}},
			{Processor: &pb.Stage_Sql{Sql: "y"}},
			{Processor: &pb.Stage_Command{Command: "'my cat' -n"}},
			{Processor: &pb.Stage_Command{Command: "a | b"}, CommandOptions: &pb.CommandOptions{Shell: true}},
		},
	}
	s := Settings(spec)
	if s.Priority != 5 || s.MaxAttempts != 1 || s.Weight != 2.5 || s.Delay != time.Second || s.MaxConcurrency != 3 ||
		s.Deadline != time.Hour || s.BatchTimeout != time.Minute || s.MaxBad.Records != 9 || s.RetryBudget != 11 {
		t.Errorf("the settings are %+v", s)
	}
	if len(s.Labels) != 2 || s.Labels[0] != (plan.Label{Key: "a", Value: "1"}) {
		t.Errorf("the labels are %v", s.Labels)
	}
	if strings.Join(s.Requires, "|") != "command:/bin/sh|command:my cat|function:f|sql" {
		t.Errorf("planning requires %q", s.Requires)
	}
	if got := Settings(&pb.JobSpec{Batch: &pb.Batching{Partitions: 2}}).Requires; strings.Join(got, "|") != "plan:graph" {
		t.Errorf("planning with partitions requires %q", got)
	}
	if d := Settings(&pb.JobSpec{}); d.MaxAttempts != 4 || d.Weight != 0 {
		t.Errorf("the defaults are %+v", d)
	}
}

func TestPlanComesBackWhole(t *testing.T) {
	sent := goodPlan()
	p, err := Plan(proto.CloneOf(sent))
	if err != nil {
		t.Fatal(err)
	}
	got := Shared(p.Payload)
	for _, f := range p.Fragments {
		m := Fragment(f.Payload)
		if len(m.GetCuts()) > 0 {
			t.Errorf("the cuts of %s go to workers", m.GetPath())
		}
		m.Cuts = f.Cuts
		got.Fragments = append(got.Fragments, m)
	}
	for _, s := range p.Stages {
		got.Stages = append(got.Stages, Stage(s.Payload))
	}
	if !proto.Equal(got, sent) {
		t.Errorf("the plan\n%v\ncame back as\n%v", sent, got)
	}
	f, s := p.Fragments[1], p.Stages[0]
	if f.Extent != 10 || f.Unit != pb.Unit_UNIT_BYTES || !p.Fragments[0].Whole || f.SizeBytes != 10 ||
		!proto.Equal(s.Cut, &pb.Cut{Rule: pb.CutRule_CUT_RULE_BYTES, Size: 4, MaxFiles: 2, WholeFiles: true}) || s.Output != pb.OutputKind_OUTPUT_KIND_ARROW {
		t.Errorf("the ledger sees %+v and %+v", f, s)
	}
}

func TestPlanOfNewerWorkerIsFatal(t *testing.T) {
	for what, spoil := range map[string]func(*pb.Plan){
		"unit":   func(p *pb.Plan) { p.Fragments[0].Unit = 257 },
		"input":  func(p *pb.Plan) { p.Stages[0].Input = 257 },
		"output": func(p *pb.Plan) { p.Stages[0].Output = 77 },
		"rule":   func(p *pb.Plan) { p.Stages[0].Cut.Rule = -1 },
	} {
		p := goodPlan()
		spoil(p)
		o := Outcome(&pb.Outcome{Kind: pb.LeaseKind_LEASE_KIND_PLAN, Class: pb.OutcomeClass_OUTCOME_CLASS_DONE, Plan: p})
		if o.Class != plan.ClassFatal || o.Plan != nil || !strings.Contains(string(o.Failure), "newer") {
			t.Errorf("%s: the outcome is %+v", what, o)
		}
	}
}

func goodPlan() *pb.Plan {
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

func TestWhatRenewsLeasesCountsFirst(t *testing.T) {
	events := Events("w", 3, &pb.SessionRequest{
		Credit:    &pb.Credit{Leases: 2, Ahead: durationpb.New(time.Second)},
		Outcomes:  []*pb.Outcome{{Class: 99}, {Class: pb.OutcomeClass_OUTCOME_CLASS_DONE}},
		Heartbeat: &pb.Heartbeat{Sequence: 4, Progress: []*pb.Progress{{Fence: &pb.Fence{Lease: 5}}}},
		Drain:     true,
	})
	if len(events) != 5 {
		t.Fatalf("the events are %+v", events)
	}
	if h, ok := events[0].(ledger.Heartbeat); !ok || h.Sequence != 4 || h.Worker != "w" || h.Session != 3 || h.Progress[0].Fence.Lease != 5 {
		t.Errorf("first came %+v", events[0])
	}
	if _, ok := events[1].(ledger.WorkerDraining); !ok {
		t.Errorf("before its outcomes comes %+v", events[1])
	}
	if o, ok := events[2].(ledger.OutcomeReported); !ok || o.Outcome.Class != plan.ClassRetryable {
		t.Errorf("a class that nobody knows is %+v", events[2])
	}
	if c, ok := events[4].(ledger.CreditGranted); !ok || c.Leases != 2 || c.Ahead != time.Second {
		t.Errorf("the credit is %+v", events[4])
	}
}

func TestInventory(t *testing.T) {
	where := &pb.Range{Job: 1, Stage: 3, From: 5, To: 9}
	e := Attached(&pb.Attach{
		Worker: "w", Session: 7, Slots: 3,
		Leases:   []*pb.HeldLease{{Fence: &pb.Fence{Log: 1, Term: 2, Lease: 3}, Kind: pb.LeaseKind_LEASE_KIND_MERGE, Range: where, Slots: 4, Started: true}},
		Outcomes: []*pb.Outcome{{Fence: &pb.Fence{Lease: 9}, Kind: pb.LeaseKind_LEASE_KIND_PROCESS, Range: where}},
	})
	at := plan.Range{Job: 1, Stage: 3, From: 5, To: 9}
	want := plan.HeldLease{Fence: plan.Fence{Log: 1, Term: 2, Lease: 3}, Kind: plan.KindMerge, Range: at, Slots: 4, Started: true}
	if e.Worker != "w" || e.Session != 7 || e.Slots != 3 || e.Leases[0] != want {
		t.Errorf("the attach is %+v", e)
	}
	if o := e.Outcomes[0]; o.Fence.Lease != 9 || o.Kind != plan.KindProcess || o.Range != at {
		t.Errorf("the outcome is %+v", o)
	}
}

// fragments is a plan's fragments, for leases.
type fragments []*pb.Fragment

func (f fragments) Fragment(i int) *pb.Fragment { return f[i] }

func TestALeaseAsItsWorkerGetsIt(t *testing.T) {
	l := &plan.Lease{
		Fence: plan.Fence{Log: 1, Term: 2, Lease: 3}, Kind: plan.KindProcess, Range: plan.Range{Job: 4, Stage: 1, From: 1, To: 8},
		Splits: []plan.Split{{Fragment: 0, From: 0, To: 1}, {Fragment: 1, From: 3, To: 7}},
		Inputs: []plan.Output{{Kind: pb.OutputKind_OUTPUT_KIND_ARROW, Bytes: 5, Records: 6, Count: 7, Object: "o", Length: 8}, {Data: []byte("d")}},
		Batch:  9, Attempt: 10, Timeout: time.Minute, Slots: 11, MaySkip: 12,
	}
	m := Lease(l, "digest", fragments(goodPlan().GetFragments()))
	want := &pb.Lease{
		Fence: &pb.Fence{Log: 1, Term: 2, Lease: 3}, Kind: pb.LeaseKind_LEASE_KIND_PROCESS, Context: "digest",
		Range: &pb.Range{Job: 4, Stage: 1, From: 1, To: 8},
		Splits: []*pb.Split{
			{Fragment: 0, From: 0, To: 1, Source: goodPlan().GetFragments()[0]},
			{Fragment: 1, From: 3, To: 7, Source: goodPlan().GetFragments()[1]},
		},
		Inputs: []*pb.Output{
			{Kind: pb.OutputKind_OUTPUT_KIND_ARROW, Bytes: 5, Records: 6, Count: 7, Object: "o", ObjectBytes: 8}, {Data: []byte("d")},
		},
		Batch: 9, Attempt: 10, Timeout: durationpb.New(time.Minute), Slots: 11, MaySkip: 12,
	}
	if !proto.Equal(m, want) {
		t.Errorf("the lease is\n%v\nwant\n%v", m, want)
	}
}

func TestWhatAnAttemptHasMade(t *testing.T) {
	r, f := &pb.Range{Job: 1, Stage: 1, To: 5}, &pb.Fence{Log: 1, Term: 2, Lease: 3}
	one := output.Append(output.Append(nil, []byte("x")))
	for what, c := range map[string]struct {
		checkedOutput *pb.Output
		want          plan.Output
		good          bool
	}{
		"nothing":            {nil, plan.Output{}, true},
		"an empty one":       {&pb.Output{Kind: 1, Count: 1}, plan.Output{}, true},
		"a small one":        {&pb.Output{Kind: 1, Records: -1, Data: one}, plan.Output{Kind: 1, Count: 1, Data: one}, true},
		"two":                {&pb.Output{Data: append(one, one...)}, plan.Output{Count: 2, Data: append(one, one...)}, true},
		"an object":          {&pb.Output{Object: output.Name(r, f), ObjectBytes: 9}, plan.Output{Count: 1, Object: output.Name(r, f), Length: 9}, true},
		"another's object":   {&pb.Output{Object: output.Name(r, &pb.Fence{})}, plan.Output{}, false},
		"an entry of a log":  {&pb.Output{Object: "log/0000000000000001"}, plan.Output{}, false},
		"what is broken off": {&pb.Output{Data: one[:5]}, plan.Output{}, false},
		"too much":           {&pb.Output{Data: make([]byte, 1<<20)}, plan.Output{}, false},
	} {
		o := Outcome(&pb.Outcome{Fence: f, Range: r, Class: pb.OutcomeClass_OUTCOME_CLASS_DONE, Output: c.checkedOutput})
		if c.good != o.Class.Done() || !reflect.DeepEqual(o.Output, c.want) {
			t.Errorf("%s is %+v of class %d (%s)", what, o.Output, o.Class, o.Reason)
		}
	}
}

func view(change func(*state.Job)) why.Job {
	j := &state.Job{Phase: state.PhaseRunning, Spec: Marshal(&pb.JobSpec{Priority: 3, Name: "n", Labels: map[string]string{"a": "b"}})}
	change(j)
	return why.Job{Job: j}
}

func TestJobView(t *testing.T) {
	skips := Marshal(&pb.Failure{BadRecords: make([]*pb.BadRecord, 15)})
	v := view(func(j *state.Job) {
		j.Phase, j.Skips = state.PhaseFailed, [][]byte{skips, skips}
		j.Fault = &state.Fault{Class: plan.ClassExpired, Reason: "a batch failed 4 times", Detail: Marshal(&pb.Failure{Message: "no such file", ExitStatus: -1})}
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
	unnamed := view(func(j *state.Job) { j.Spec = Marshal(&pb.JobSpec{Priority: 3}) })
	if unnamed := Job(unnamed, "id"); unnamed.GetName() != "" {
		t.Errorf("a job without a name is called %q", unnamed.GetName())
	}
}

// What a worker says is kept, so it must be within its limits.
func TestOutcomesAreHeldToTheirLimits(t *testing.T) {
	long := strings.Repeat("x", 1<<20)
	custom := map[string]int64{long: 1}
	for i := range 1000 {
		custom[strconv.Itoa(i)] = 1
	}
	o := Outcome(&pb.Outcome{
		Class:    pb.OutcomeClass_OUTCOME_CLASS_FATAL,
		Counters: &pb.Counters{RecordsIn: -1, BytesIn: -1, RecordsOut: -1, BytesOut: -1, RecordsSkipped: -1, Custom: custom},
		Failure:  &pb.Failure{Message: long, Detail: long, BadRecords: []*pb.BadRecord{{Record: long, Reason: long}}},
		Output:   &pb.Output{Kind: 256 + 1, Bytes: -1, Records: -1},
	})
	if len(o.Failure) > 32<<10 {
		t.Errorf("the failure has %d bytes", len(o.Failure))
	}
	c := o.Counters
	if min(c.RecordsIn, c.BytesIn, c.RecordsOut, c.BytesOut, c.RecordsSkipped) < 0 || len(c.Custom) != api.MaxCounters {
		t.Errorf("the counters are %+v", c)
	}
	if outputKind(256+1) != pb.OutputKind_OUTPUT_KIND_UNSPECIFIED || leaseKind(256+1) != plan.KindUnspecified {
		t.Error("an enum of a later version is taken for another")
	}
}

func FuzzSaid(f *testing.F) {
	f.Add(Marshal(&pb.SessionRequest{Outcomes: []*pb.Outcome{{Class: 1, Plan: goodPlan()}}}))
	f.Add(Marshal(&pb.SessionRequest{Heartbeat: &pb.Heartbeat{Sequence: 1}, Drain: true}))
	f.Add(Marshal(&pb.SessionRequest{Attach: &pb.Attach{Worker: "w", Leases: []*pb.HeldLease{{}}, Outcomes: []*pb.Outcome{{}}}}))
	f.Fuzz(func(t *testing.T, b []byte) {
		r := &pb.SessionRequest{}
		if proto.Unmarshal(b, r) != nil {
			t.Skip()
		}
		if r.GetAttach() != nil {
			Attached(r.GetAttach())
		}
		for _, e := range Events("w", 1, r) {
			if o, ok := e.(ledger.OutcomeReported); ok && o.Outcome.Plan != nil {
				_ = shown(o.Outcome.Plan) // what was taken can be shown
			}
		}
	})
}

func TestAMergeReportsOneOutputAndNoPlan(t *testing.T) {
	o := Outcome(&pb.Outcome{
		Kind: pb.LeaseKind_LEASE_KIND_MERGE, Class: pb.OutcomeClass_OUTCOME_CLASS_DONE, Plan: goodPlan(),
		Output: &pb.Output{Object: output.Name(nil, nil), Count: 1 << 40},
	})
	if o.Plan != nil || o.Output.Count != 1 {
		t.Errorf("the outcome is %+v", o)
	}
}

func TestAnOlderPlannersUnindexedEndIsKept(t *testing.T) {
	f := &pb.Fragment{Extent: 10}
	f.ProtoReflect().SetUnknown([]byte{12 << 3, 7})
	if got := fragment(f).Unindexed; got != 7 {
		t.Errorf("got %d, want 7", got)
	}
}
