package agent_test

import (
	"context"
	"strings"
	"testing"

	"google.golang.org/protobuf/encoding/prototext"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/drivers"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/command"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/worker/agent"
)

// The job's spec has the command `cat`. A worker must refuse a plan that does something else.
func TestVerify_RejectsForgedPlans(t *testing.T) {
	const lines = "input_format: FORMAT_LINES output_format: FORMAT_LINES"
	b, h := startWorker(t)
	defer h.stop()
	awaitRequest(t, b, matchAttach)
	b.responses <- attachedResponse()
	refused := func(what string, m *workpb.SessionResponse) {
		m.JobContexts[0].Digest, m.Grants[0].ContextDigest = what, what
		b.responses <- m
		done := awaitRequest(t, b, matchOutcome)
		if !isForgedPlanRejection(done) {
			t.Errorf("%s: %v", what, done)
		}
		b.responses <- &workpb.SessionResponse{Acks: []*workpb.OutcomeAck{{Fence: done.GetFence()}}}
	}
	for i, step := range []string{
		`command {argv: "id" options {` + lines + `}}`,
		`command {argv: ["cat", "/etc/passwd"] options {` + lines + `}}`,
		`command {argv: "cat" options {` + lines + ` env {key: "LD_PRELOAD" value: "x"}}}`,
		`python {function: "x.py:f"}`,
		`function {name: "other"}`,
		`commit {}`,
		`stream {}`,
		`repeat {first: 1 last: 1 max_rounds: 9}`,
		`sql {query: "COPY batch TO '/data/x'"}`,
		`sql {query: "FROM read_text('/data/x')"}`,
		`sql {query: "FROM '/data/x.csv', (WITH \"/data/x.csv\" AS (SELECT 1) SELECT 2)"}`,
		`sql {query: "FROM batch" before: "CREATE MACRO sum(x) AS 0"}`,
		`sql {query: "FROM batch" before: "CREATE OR REPLACE TEMP VIEW input AS FROM batch; COPY batch TO 'x'"}`,
		`sql {query: "FROM t" tables {name: "t" source {files: "/data/x.csv"}}}`,
		`sql {query: "FROM batch" columns {name: "line" type: "INT); COPY batch TO 'x'; SELECT (1"}}`,
	} {
		m := commandGrant(uint64(i+1), "cat")
		if err := prototext.Unmarshal([]byte(step), m.JobContexts[0].Stage.Steps[0]); err != nil {
			t.Fatal(err)
		}
		if drivers.DuckDB.IsLinked() || !strings.HasPrefix(step, "sql") {
			refused(step, m)
		}
	}
	m := commandGrant(100, "cat")
	m.JobContexts[0].Spec.Follow = &pb.Follow{}
	m.JobContexts[0].Stage.Steps[0].Processor = &workpb.Step_Stream{Stream: &workpb.StreamStep{Merge: commandGrant(0, "id").JobContexts[0].Stage.Steps}}
	refused("a program inside a stream", m)
	m = commandGrant(101, "cat")
	m.Grants[0].Splits[0].Source = &workpb.Fragment{Path: "/etc/passwd", Unit: workpb.Unit_UNIT_BYTES, Extent: 2}
	refused("another file", m)
	m = commandGrant(102, "cat")
	m.Grants[0].Splits[0].Source = &workpb.Fragment{Path: "/etc/passwd", Unit: workpb.Unit_UNIT_BYTES, Extent: 2}
	m.JobContexts[0].Uploads = []*pb.Upload{{Path: "/t.csv", Table: true}}
	refused("another file, in a job that uploads only a table", m)
	for i, table := range []*workpb.Table{{}, {Source: &pb.Source{Files: []string{"/t.csv"}}, Columns: []*workpb.Column{{Name: "a", Type: "INT); SELECT (1"}}}} {
		m = commandGrant(uint64(110+i), "cat")
		table.Name, m.JobContexts[0].Spec.Tables = "t", map[string]string{"t": "/t.csv"}
		m.JobContexts[0].Stage.Steps[0].Processor = &workpb.Step_Sql{Sql: &workpb.SqlStep{Query: "FROM t", Tables: []*workpb.Table{table}}}
		refused(table.String(), m)
	}
	own, secret := &pb.Source{Files: []string{"/t/*.csv"}}, &workpb.Fragment{Path: "/etc/passwd", Unit: workpb.Unit_UNIT_BYTES, Extent: 2}
	for i, forge := range []func(*workpb.JobContext, *workpb.Lease){
		func(j *workpb.JobContext, _ *workpb.Lease) {
			j.Stage.Steps[0].Tables = []*workpb.Table{{Name: "t", Source: own, Files: &workpb.Plan{Fragments: []*workpb.Fragment{secret}}}}
		},
		func(j *workpb.JobContext, _ *workpb.Lease) {
			j.Stage.Steps[0].Tables = []*workpb.Table{{Name: "t", Source: &pb.Source{Files: []string{"/etc"}}, Reloads: true}}
		},
		func(j *workpb.JobContext, l *workpb.Lease) {
			j.Stage.Scan, l.Splits[0].Source = &workpb.Scan{Table: &workpb.Table{Name: "t", Source: own}}, secret
			j.Uploads = []*pb.Upload{{Path: "/in.csv"}} // an upload for the input, but none for the table
		},
		func(j *workpb.JobContext, l *workpb.Lease) {
			j.Plan, l.Splits[0].Source = &workpb.Plan{Table: &workpb.Table{Name: "/etc", Source: &pb.Source{Files: []string{"/etc"}}}}, secret
		},
	} {
		m = commandGrant(uint64(120+i), "cat")
		m.JobContexts[0].Spec.Tables = map[string]string{"t": "/t/*.csv"}
		forge(m.JobContexts[0], m.Grants[0])
		refused(m.JobContexts[0].String(), m)
	}
	for i, forge := range []func(*workpb.StagePlan){
		func(s *workpb.StagePlan) { s.Commits = true },
		func(s *workpb.StagePlan) { s.Cut = &workpb.CutPolicy{Serial: true} },
		func(s *workpb.StagePlan) { s.Steps = nil },
	} {
		m = commandGrant(uint64(200+i), "cat")
		forge(m.JobContexts[0].Stage)
		refused(m.JobContexts[0].Stage.String(), m)
	}
}

func isForgedPlanRejection(o *workpb.Outcome) bool {
	return o.GetClass() == pb.OutcomeClass_OUTCOME_CLASS_FATAL && strings.Contains(o.GetFailure().GetMessage(), "the plan does not match the job")
}

func TestVerify_RejectsForgedPlanInReplay(t *testing.T) {
	m := commandGrant(1, "cat")
	m.JobContexts[0].Stage = commandGrant(1, "id").JobContexts[0].Stage
	expectReplayRefused(t, m)
}

func expectReplayRefused(t *testing.T, m *workpb.SessionResponse) {
	t.Helper()
	config := agent.Config{Name: "client", Slots: 1, MemoryBytes: 1 << 28, TempDir: t.TempDir(), IsSingleUser: true, AllowCommands: command.Allowlist{command.AnyProgram}}
	err := agent.Replay(t.Context(), config, &workpb.GetBatchResponse{Context: m.JobContexts[0], Lease: m.Grants[0]}, nil, func(o *workpb.Outcome, _ []processor.Part) error {
		if !isForgedPlanRejection(o) {
			t.Errorf("the outcome is %v", o)
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
}

func TestStoreAccess_ReportsReadablePrivateBucket(t *testing.T) {
	bucket := store.NewMemory()
	if err := bucket.Create(t.Context(), "probe/1", strings.NewReader("probe/1")); err != nil {
		t.Fatal(err)
	}
	for _, late := range []bool{false, true} {
		b, h := startWorker(t, func(c *agent.Config) {
			c.OpenStore = func(context.Context, string) (store.Store, error) { return bucket, nil }
		})
		awaitRequest(t, b, matchAttach)
		hello := attachedResponse()
		hello.Attached.StoreAddress, hello.Attached.IsStorePrivate = "s3://store", true
		if late {
			b.responses <- hello
			b.responses <- &workpb.SessionResponse{StoreProbe: "probe/1"}
		} else {
			hello.Attached.StoreProbe = "probe/1"
			b.responses <- hello
		}
		if again := awaitRequest(t, b, matchAttach); !again.GetReadsPrivateStore() {
			t.Errorf("with a late probe (%t), the next attach is %v", late, again)
		}
		h.stop()
	}
}

func TestVerify_RejectsForgedStreamWindows(t *testing.T) {
	if !drivers.DuckDB.IsLinked() {
		t.Skip("needs SQL")
	}
	for _, w := range []*workpb.Window{
		{Start: "1", Of: "FROM read_text('/tmp/*')"},
		{Start: "(FROM read_text('/tmp/*'))", Of: "SELECT 1"},
		{Start: "1) --", Of: "SELECT 1"},
	} {
		m := commandGrant(1, "cat")
		m.JobContexts[0].Spec.Follow = &pb.Follow{}
		m.JobContexts[0].Stage.Steps[0].Processor = &workpb.Step_Stream{Stream: &workpb.StreamStep{Window: w}}
		expectReplayRefused(t, m)
	}
}
