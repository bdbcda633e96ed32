package coordinator

import (
	"fmt"
	"io"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/rpc"
	"github.com/millrace/millrace/internal/tests/must"
)

func TestSubmitJob_RunsToCompletion(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		f := w.attach("w1", 1)
		job := w.runJob(f, 10, func(i int64) string { return fmt.Sprintf("batch %d\n", i) })
		r, err := w.client.Result(w.ctx, job.GetId())
		must.OK(w, err)
		defer r.Close()
		got, err := io.ReadAll(r)
		must.OK(w, err)
		var want strings.Builder
		for i := range 10 {
			fmt.Fprintf(&want, "batch %d\n", i)
		}
		if string(got) != want.String() {
			t.Errorf("got the result %q, want %q", got, want.String())
		}
		if h := r.Header(); h.GetFormat() != pb.Format_FORMAT_LINES || len(h.GetColumns()) != 1 {
			t.Errorf("the header is %v", h)
		}
		done := w.waitForState(job.GetId(), pb.JobState_JOB_STATE_DONE)
		if s := done.GetStats(); s.GetBatchesDone() != 10 || s.GetCounters().GetRecordsIn() != 10 || s.GetCounters().GetRecordsOut() != 10 {
			t.Errorf("the stats are %v", s)
		}
		if done.GetName() != "test" || !slices.Contains(note.Texts(done.GetNotes()), "planned by a test") || done.GetEnded() == nil {
			t.Errorf("the job is %v", done)
		}
	})
}

func TestGrant_CarriesContextSplitsAndLimits(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		f := w.attach("w1", 1)
		job := w.submitReadOnce("", func(s *pb.JobSpec) {
			s.Limits = &pb.Limits{BatchTimeout: durationpb.New(time.Minute), MaxBad: jobspec.NewBadRecordCountLimit(7)}
		})
		f.sendCredit(10)
		p := newPlan(3)
		p.Fragments[0].Path, p.Fragments[0].Cuts = "/data/a", []int64{1, 2}
		f.reportPlan(p)
		for i, l := range f.nextGrants(3) {
			c, s := f.contexts[l.GetContextDigest()], l.GetSplits()
			if c.GetJobId() != job.GetId() || c.GetStage().GetName() != "cat" || c.GetSpec().GetName() != "test" ||
				c.GetPlan().GetResultFormat() != pb.Format_FORMAT_LINES || len(c.GetPlan().GetFragments()) > 0 {
				t.Errorf("lease %d: the context is %v", i, c)
			}
			if len(s) != 1 || s[0].GetFrom() != int64(i) || s[0].GetTo() != int64(i)+1 ||
				s[0].GetSource().GetPath() != "/data/a" || len(s[0].GetSource().GetCuts()) > 0 {
				t.Errorf("lease %d: the splits are %v", i, s)
			}
			if l.GetTimeout().AsDuration() != time.Minute || l.GetDeadLetterBudget() != 7 || l.GetRange().GetFrom() != int64(i) || l.GetRange().GetTo() != int64(i)+1 || l.GetSlots() != 1 {
				t.Errorf("lease %d is %v", i, l)
			}
		}
		if len(f.contexts) != 2 {
			t.Errorf("got %d contexts, want 2: one for planning and one for the stage", len(f.contexts))
		}
	})
}

func TestJobKey_MakesSubmissionIdempotent(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		labels := func(s *pb.JobSpec) { s.WorkerLabels = map[string]string{"a": "1", "b": "2", "c": "3"} }
		first, again, other := w.submitReadOnce("k", labels), w.submitReadOnce("k", labels), w.submitReadOnce("", labels)
		if first.GetId() != again.GetId() || first.GetId() == other.GetId() {
			t.Errorf("got the jobs %s, %s and %s, want only the first two to be equal", first.GetId(), again.GetId(), other.GetId())
		}
		_, err := w.client.Submit(w.ctx, newSpec(withTokenProgram("")), "k")
		if e := w.wantError("another job with the same key", err, api.Invalid); !strings.Contains(e.Message, first.GetId()) {
			t.Errorf("the refusal does not name the job: %v", e)
		}
		jobs, err := w.client.List(w.ctx, 0)
		must.OK(w, err)
		if len(jobs) != 2 || jobs[0].GetId() != other.GetId() {
			t.Errorf("got the jobs %v, want 2, newest first", jobs)
		}
		one, err := w.client.List(w.ctx, 1)
		must.OK(w, err)
		if len(one) != 1 {
			t.Errorf("got %d jobs, want 1", len(one))
		}
	})
}

func TestJobService_RefusesBadRequests(t *testing.T) {
	withCoordinator(t, Config{MaxJobs: 1}, func(w *testCoordinator) {
		faulty := func(s *pb.JobSpec) { s.Stages, s.Source = nil, nil }
		_, err := w.client.Submit(w.ctx, newSpec(faulty), "")
		e := w.wantError("a job without stages and source", err, api.Invalid)
		if !strings.Contains(e.Message, "stages") || !strings.Contains(e.Message, "source") {
			t.Errorf("got %v, want it to name stages and source", e)
		}
		_, err = w.client.Submit(w.ctx, nil, "")
		w.wantError("no job", err, api.Invalid)
		_, err = w.client.Submit(w.ctx, newSpec(), strings.Repeat("k", 201))
		w.wantError("a long key", err, api.Invalid)
		_, err = w.client.Submit(w.ctx, newSpec(func(s *pb.JobSpec) { s.Source = &pb.Source{Stdin: true} }), "")
		w.wantError("standard input", err, api.Invalid)

		job := w.submitReadOnce("")
		_, err = w.client.Submit(w.ctx, newSpec(), "")
		w.wantError("a job over the limit", err, api.Full)

		for _, id := range []string{"", "nonsense", "1", job.GetId() + "1", "0" + job.GetId(), strings.ToUpper(job.GetId())} {
			_, err := w.client.Get(w.ctx, id)
			w.wantError("Get of "+id, err, api.NotFound)
			_, err = w.client.Cancel(w.ctx, id, "")
			w.wantError("Cancel of "+id, err, api.NotFound)
			_, err = rpc.ExplainJob(w.ctx, w.client, id)
			w.wantError("Explain of "+id, err, api.NotFound)
			_, err = w.client.Result(w.ctx, id)
			w.wantError("Result of "+id, err, api.NotFound)
			for _, err := range w.client.Watch(w.ctx, id) {
				w.wantError("Watch of "+id, err, api.NotFound)
			}
		}
	})
}

func TestJobService_CancelRevokesLeasesAndEndsJob(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		f := w.attach("w1", 1)
		job := w.submitReadOnce("")
		f.sendCredit(10)
		f.reportPlan(newPlan(5))
		leases := f.nextGrants(5)
		f.completeLease(leases[0], "x")
		r, err := w.client.Result(w.ctx, job.GetId())
		must.OK(w, err)
		defer r.Close()
		cancelled, err := w.client.Cancel(w.ctx, job.GetId(), "changed my mind")
		must.OK(w, err)
		if cancelled.GetState() != pb.JobState_JOB_STATE_CANCELLED || note.Cancelled.FindIn(cancelled.GetNotes()).GetValues()["reason"] != "changed my mind" {
			t.Errorf("the job is %v", cancelled)
		}
		f.receiveUntil(func() bool { return len(f.received.Revokes) == 4 && len(f.received.EndedJobs) == 1 })
		_, err = io.ReadAll(r)
		w.wantError("the result of a cancelled job", err, api.Cancelled)
		_, err = w.client.Result(w.ctx, job.GetId())
		w.wantError("the result of a cancelled job", err, api.Cancelled)
		_, err = w.client.Cancel(w.ctx, job.GetId(), "")
		must.OK(w, err) // cancelling twice is no error
		_, err = w.client.Pause(w.ctx, job.GetId())
		w.wantError("a pause after the end", err, api.Conflict)
		f.report(newOutcome(leases[1], ""))
		if a := f.nextAck(); a.GetRefusalReason() == "" {
			t.Error("an outcome of a cancelled job was accepted")
		}
	})
}

func TestJobService_PauseStopsGrantsUntilResume(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		f := w.attach("w1", 1)
		job := w.submitReadOnce("")
		f.sendCredit(3)
		f.reportPlan(newPlan(5))
		f.nextGrants(2)
		paused, err := w.client.Pause(w.ctx, job.GetId())
		must.OK(w, err)
		if !paused.GetPaused() {
			t.Error("the job is not paused")
		}
		f.sendCredit(2)
		explained, err := rpc.ExplainJob(w.ctx, w.client, job.GetId())
		must.OK(w, err)
		if len(explained.GetWaiting()) == 0 || !strings.Contains(explained.GetWaiting()[0], "paused") {
			t.Errorf("got the reasons %q, want the pause first", explained.GetWaiting())
		}
		if explained.GetFragments() != 1 || len(explained.GetPlan().GetStages()) != 1 || len(explained.GetCutting()) == 0 {
			t.Errorf("the explanation is %v", explained)
		}
		f.catchUp()
		resumed, err := w.client.Resume(w.ctx, job.GetId())
		must.OK(w, err)
		if resumed.GetPaused() || len(f.received.Grants) != 0 {
			t.Errorf("paused: %v; leases granted meanwhile: %v", resumed.GetPaused(), f.received.Grants)
		}
		f.nextGrants(2)
	})
}

func TestJobService_ReportsFailureDetails(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		f := w.attach("w1", 1)
		job := w.submitReadOnce("")
		f.sendCredit(10)
		f.reportPlan(newPlan(2))
		l := f.nextGrants(2)[0]
		r, err := w.client.Result(w.ctx, job.GetId())
		must.OK(w, err)
		defer r.Close()
		bad := &pb.BadRecord{File: "/data/a", Offset: 17, Record: "x", Reason: "not a number"}
		o := newOutcome(l, "")
		o.Class, o.Failure = pb.OutcomeClass_OUTCOME_CLASS_FATAL, &pb.Failure{Message: "no such column", ExitStatus: 3, BadRecords: []*pb.BadRecord{bad}}
		f.report(o)
		var last *pb.Job
		for view, err := range w.client.Watch(w.ctx, job.GetId()) {
			must.OK(w, err)
			last = view
		}
		if last.GetState() != pb.JobState_JOB_STATE_FAILED || last.GetFailureClass() != pb.OutcomeClass_OUTCOME_CLASS_FATAL ||
			!strings.Contains(last.GetFailure().GetMessage(), "no such column") || last.GetFailure().GetExitStatus() != 3 {
			t.Errorf("the job is %v", last)
		}
		_, err = io.ReadAll(r)
		e := w.wantError("the result of a failed job", err, api.Failed)
		if got := e.Failure.GetBadRecords(); len(got) != 1 || got[0].GetOffset() != 17 {
			t.Errorf("the failure is %v", e.Failure)
		}
	})
}

func TestPlanning_InvalidPlanFailsJob(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		f := w.attach("w1", 1)
		job := w.submitReadOnce("")
		f.sendCredit(1)
		p := newPlan(3)
		p.Fragments[0].Cuts = []int64{2, 1}
		f.reportPlan(p)
		if failed := w.waitForState(job.GetId(), pb.JobState_JOB_STATE_FAILED); !strings.Contains(failed.GetFailure().GetMessage(), "cut") {
			t.Errorf("got the failure %v, want it to name the cut", failed.GetFailure())
		}
	})
}

func TestPlanning_PlanOnlyJobEndsWithoutResult(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		f := w.attach("w1", 1)
		job, err := w.client.Plan(w.ctx, newSpec())
		must.OK(w, err)
		f.sendCredit(1)
		f.reportPlan(newPlan(3))
		w.waitForState(job.GetId(), pb.JobState_JOB_STATE_DONE)
		explained, err := rpc.ExplainJob(w.ctx, w.client, job.GetId())
		must.OK(w, err)
		if len(explained.GetPlan().GetStages()) != 1 {
			t.Errorf("got the explanation %v, want one stage", explained)
		}
		_, err = w.client.Result(w.ctx, job.GetId())
		w.wantError("the result of a plan", err, api.Conflict)
	})
}

func TestWatchJob_CoalescesUpdates(t *testing.T) {
	withCoordinator(t, Config{MaxJobWatchers: 1}, func(w *testCoordinator) {
		const batches = 100
		f := w.attach("w1", 1)
		job := w.submitReadOnce("")
		f.sendCredit(batches + 1)
		f.reportPlan(newPlan(batches))
		leases := f.nextGrants(batches)
		states := make(chan *pb.Job, 1000)
		go func() {
			defer close(states)
			for view, err := range w.client.Watch(w.ctx, job.GetId()) {
				must.OK(w, err)
				states <- view
			}
		}()
		synctest.Wait()
		if len(states) != 1 {
			t.Errorf("got %d updates at the start, want 1", len(states))
		}
		_, err := must.Get(pb.NewJobServiceClient(w.conn).WatchJob(w.ctx, &pb.WatchJobRequest{Id: job.GetId()})).Recv()
		w.wantError("a watcher over the limit", err, api.Full)
		started := time.Now()
		for _, l := range leases[:batches-1] {
			f.completeLease(l, "")
			time.Sleep(10 * time.Millisecond) // fake time
		}
		if n, most := len(states), int(time.Since(started)/minWatchUpdateInterval)+2; n < 5 || n > most {
			t.Errorf("got %d updates in %v, want 5 to %d", n, time.Since(started), most)
		}
		time.Sleep(time.Second)
		f.completeLease(leases[batches-1], "")
		ended := time.Now()
		var last *pb.Job
		for view := range states {
			last = view
		}
		if late := time.Since(ended); late != 0 || last.GetState() != pb.JobState_JOB_STATE_DONE {
			t.Errorf("got the last update %v after %v, want DONE at once", last.GetState(), late)
		}
	})
}

func TestSubmitJob_ErrorNamesInvalidField(t *testing.T) {
	long := strings.Repeat("x", jobspec.MaxKeyBytes+1)
	for field, r := range map[string]*pb.SubmitJobRequest{
		"key":        {Key: long},
		"request_id": {RequestId: long},
		"user":       {User: long},
		"keep_for":   {KeepFor: durationpb.New(-time.Second)},
		"finish_by":  {FinishBy: timestamppb.New(time.Now().AddDate(100, 0, 0))},
		"spec":       {},
	} {
		err := checkSubmission(r)
		if api.CodeOf(err) != api.Invalid || !strings.HasPrefix(err.Error(), field+" ") || strings.Contains(err.Error(), "--") {
			t.Errorf("got %v, want a refusal that names %s and no flag", err, field)
		}
	}
}

func TestJobKey_OnlyGeneratedKeyIsTemporary(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		w.submitReadOnce("")
		w.submitReadOnce("chosen")
		got, err := runOnEventLoopInAnyRole(w.ctx, w.c, func(o *eventLoop) [2]bool {
			keys := o.leader.ledger.State().SubmissionKeys
			return [2]bool{keys[1].IsClientGenerated, keys[2].IsClientGenerated}
		})
		if err != nil || got != [2]bool{true, false} {
			t.Errorf("got %v, %v, want only the first key temporary", got, err)
		}
	})
}
