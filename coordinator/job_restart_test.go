package coordinator

import (
	"io"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/must"
)

func withSQLOnly(s *pb.JobSpec) { s.Stages[0].Processor = &pb.Stage_Sql{Sql: "FROM input"} }

func (w *testCoordinator) attachWithCredit() *fakeWorker {
	f := w.attach("w1", 1)
	f.sendCredit(20)
	return f
}

// planWithColumnType returns a plan with two batches, whose result has one column of the given type.
func planWithColumnType(typ string) *workpb.Plan {
	p := newPlan(2)
	p.ResultColumns[0].Type = typ
	return p
}

var zipToTextWidening = &pb.Widening{Column: "zip", Guessed: "BIGINT", Wider: "VARCHAR", Value: "01220", File: "z.csv"}

func (f *fakeWorker) requestWidening(l *workpb.Lease, list ...*pb.Widening) {
	f.Helper()
	o := newOutcome(l, "")
	o.Class, o.Failure = pb.OutcomeClass_OUTCOME_CLASS_FATAL, &pb.Failure{Message: "misfit", Widenings: list}
	f.report(o)
	f.nextAck()
}

// A client waits for the result while the job restarts. It sees only the second run, both in the header and in the
// data.
func TestJobRestart_ReaderSeesOnlySecondRun(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		f, id := w.attachWithCredit(), w.submitReadOnce("", withSQLOnly).GetId()
		plan := func(typ string) []*workpb.Lease {
			p := planWithColumnType(typ)
			p.Stages = append(p.Stages, &workpb.StagePlan{Input: workpb.StageInput_STAGE_INPUT_COLLECT, Output: workpb.OutputKind_OUTPUT_KIND_BYTES})
			f.reportPlan(p)
			return f.nextGrants(2)
		}
		first := plan("BIGINT")
		header := make(chan *pb.ResultHeader, 1)
		go func() {
			r, err := w.client.Result(w.ctx, id)
			must.OK(w, err)
			defer r.Close()
			header <- r.Header()
		}()
		synctest.Wait()
		f.report(f.storedOutcome(first[0], "old"))
		f.nextAck()
		f.requestWidening(first[1], zipToTextWidening)
		f.receiveUntil(func() bool { return len(f.received.Grants) > 0 })
		if got := f.contexts[f.received.Grants[0].GetContextDigest()].GetWidenings(); len(got) != 1 || got[0].GetWider() != "VARCHAR" {
			t.Errorf("the planner got the widenings %v, want one to VARCHAR", got)
		}
		for _, l := range plan("VARCHAR") {
			if typ := f.contexts[l.GetContextDigest()].GetPlan().GetResultColumns()[0].GetType(); typ != "VARCHAR" || l.GetMayRestart() {
				t.Errorf("a lease of the second run has the type %s, and may_restart %v", typ, l.GetMayRestart())
			}
			f.completeLease(l, "partial")
		}
		f.completeLease(f.nextGrant(), "new")
		if typ := (<-header).GetColumns()[0].GetType(); typ != "VARCHAR" || w.readResult(id) != "new" {
			t.Errorf("the header has the type %s", typ)
		}
		const note = `started again: column zip has "01220" in z.csv, so it is VARCHAR, not BIGINT; --types 'zip VARCHAR' avoids the second run`
		if notes := w.waitForState(id, pb.JobState_JOB_STATE_DONE).GetNotes(); notes[0].GetText() != note {
			t.Errorf("got the notes %q, want %q among them", notes, note)
		}
		synctest.Wait()
		if left := w.listJobObjects(); len(left) > 0 {
			t.Errorf("objects remain in the store: %v", left)
		}
	})
}

func TestJobRestart_OngoingResultReadFailsAsStale(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		f := w.attachWithCredit()
		job, err := w.client.Submit(w.ctx, newSpec(withSQLOnly), "", api.ReadOnce(), jobspec.WithClientOptions(&workpb.ClientOptions{CanReread: true}))
		must.OK(w, err)
		f.reportPlan(planWithColumnType("BIGINT"))
		first := f.nextGrants(2)
		f.completeLease(first[0], "old")
		r, err := w.client.Result(w.ctx, job.GetId())
		must.OK(w, err)
		defer r.Close()
		f.requestWidening(first[1], zipToTextWidening)
		_, err = io.ReadAll(r)
		w.wantError("the first run's result", err, api.Stale)
		f.reportPlan(planWithColumnType("VARCHAR"))
		for _, l := range f.nextGrants(2) {
			f.completeLease(l, "new")
		}
		if got := w.readResult(job.GetId()); got != "new\nnew" {
			t.Errorf("got the result %q, want newnew", got)
		}
	})
}

func TestJobRestart_JobFailsIfColumnTypeCannotBeWidened(t *testing.T) {
	withProgram := func(s *pb.JobSpec) {
		s.Stages = append([]*pb.Stage{{Processor: &pb.Stage_Sql{Sql: "FROM input"}}}, s.Stages...)
	}
	for name, c := range map[string]struct {
		change  func(*pb.JobSpec)
		options []api.SubmitOption
		wider   string
	}{
		"a program":     {withProgram, nil, "VARCHAR"},
		"streamed rows": {withSQLOnly, []api.SubmitOption{api.ReadOnce()}, "VARCHAR"},
		"a huge type":   {withSQLOnly, nil, strings.Repeat("x", 1<<20)},
	} {
		t.Run(name, func(t *testing.T) {
			withCoordinator(t, Config{}, func(w *testCoordinator) {
				f := w.attachWithCredit()
				job, err := w.client.Submit(w.ctx, newSpec(c.change), "", c.options...)
				must.OK(w, err)
				f.reportPlan(planWithColumnType("BIGINT"))
				f.requestWidening(f.nextGrant(), &pb.Widening{Column: "zip", Wider: c.wider})
				job, err = w.client.Get(w.ctx, job.GetId())
				if err != nil || job.GetState() != pb.JobState_JOB_STATE_FAILED {
					t.Errorf("got the state %s, %v, want FAILED", job.GetState(), err)
				}
			})
		})
	}
}
