package coordinator

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/contract/rpc"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/filelist"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
	"github.com/millrace/millrace/internal/tests/must"
)

// attachWithOutcomes attaches a worker with outcomes that it has not reported yet.
func (w *testCoordinator) attachWithOutcomes(name string, session uint64, outcomes ...*workpb.Outcome) *fakeWorker {
	f := w.openSession()
	f.handshake(&workpb.Attach{
		ProtocolVersion: protocol.Version, Worker: name, Session: session, Slots: 4, Processors: []string{"command:*"}, Outcomes: outcomes,
	})
	return f
}

// reportFileListPlan answers a planning lease with a plan that uses a file list. The list has 1,500 files of 10 bytes
// each, which make three batches.
func (f *fakeWorker) reportFileListPlan(change ...func(*workpb.FileList)) (object string) {
	f.Helper()
	return f.reportPlanWithFileList(newPlan(3), change...)
}

// reportPlanWithFileList is like reportFileListPlan, but uses the stages of the plan p.
func (f *fakeWorker) reportPlanWithFileList(p *workpb.Plan, change ...func(*workpb.FileList)) (object string) {
	f.Helper()
	f.sendCredit(1)
	l := f.nextGrant()
	if !f.contexts[l.GetContextDigest()].GetMayUseFileList() {
		f.Fatal("the planner may not list its files")
	}
	var files []*workpb.Fragment
	for i := range 1500 {
		files = append(files, &workpb.Fragment{Path: fmt.Sprint("/in/", i), Name: fmt.Sprint(i), Unit: workpb.Unit_UNIT_BYTES, Extent: 10})
	}
	list, err := filelist.Write(f.ctx, f.store, jobdata.FileListName(l.GetRange(), l.GetFence()), files)
	must.OK(f, err)
	for _, c := range change {
		c(list)
	}
	o := newOutcome(l, "")
	o.Plan = p
	o.Plan.Fragments, o.Plan.FileList = nil, list
	f.report(o)
	f.nextAck()
	return list.GetObject()
}

func formatSplits(l *workpb.Lease) (text string) {
	for _, s := range l.GetSplits() {
		text += fmt.Sprintf("[%d %s %d-%d]", s.GetFragment(), s.GetSource().GetPath(), s.GetFrom(), s.GetTo())
	}
	return text
}

func TestFileList_SurvivesCoordinatorRestart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, net := store.NewMemory(), &fakeNetwork{}
		w := newTestCoordinator(t, net, durableConfig(s, firstAddress))
		job, err := w.client.Submit(w.ctx, newSpec(), "")
		must.OK(w, err)
		f := w.attach("w1", 1)
		object := f.reportFileListPlan()
		f.sendCredit(2)
		leases := f.nextGrants(2)
		f.completeLease(leases[0], "a")
		if running, err := rpc.ListRunningBatches(w.ctx, w.client, job.GetId()); len(running) != 1 || running[0].GetPlace().GetFile() != "500" || running[0].GetFiles() != 500 {
			t.Errorf("got the running batches %v, %v, want one of 500 files from file 500", running, err)
		}
		w.kill()
		w.close()

		w = newTestCoordinator(t, net, durableConfig(s, firstAddress))
		defer w.close()
		f = w.attachWithOutcomes("w1", 2, newOutcome(leases[1], "b"))
		f.nextAck()
		f.sendCredit(1)
		last := f.nextGrant()
		if list := f.contexts[last.GetContextDigest()].GetFileList(); formatSplits(last) != "[1000  0-10][1499  0-10]" || list.GetObject() != object || list.GetLayout() != nil {
			t.Errorf("the last batch reads %s of %v", formatSplits(last), list)
		}
		f.completeLease(last, "c")
		if got := w.readResult(job.GetId()); got != "a\nb\nc" {
			t.Errorf("got the result %q, want abc", got)
		}
		explained, err := rpc.ExplainJob(w.ctx, w.client, job.GetId())
		if shown := explained.GetPlan().GetFragments(); explained.GetFragments() != 1500 || len(shown) != 100 || shown[99].GetPath() != "/in/99" {
			t.Errorf("got the explanation %v, %v, want 100 of 1,500 files", explained, err)
		}
		for want, request := range map[string]*workpb.GetBatchRequest{
			"[1400 /in/1400 2-10]":                {Id: job.GetId(), Place: &pb.Place{File: "/in/1400", From: 2}},
			"[511 /in/511 5-10][512 /in/512 0-3]": {Id: job.GetId(), Range: &pb.Range{From: 5115, To: 5123}},
		} {
			if batch, err := rpc.GetBatch(w.ctx, w.client, request); formatSplits(batch.GetLease()) != want {
				t.Errorf("%v: got the splits %s, %v, want %s", request, formatSplits(batch.GetLease()), err, want)
			}
		}
		must.OK(w, w.client.Remove(w.ctx, job.GetId()))
		synctest.Wait()
		if left := w.listJobObjects(); len(left) > 0 {
			t.Errorf("objects of the removed job remain: %v", left)
		}
	})
}

func TestFileList_OfAnotherJobIsRejected(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		job := w.submitReadOnce("")
		w.attach("w1", 1).reportFileListPlan(func(l *workpb.FileList) { l.Object = "jobs/7/files/x" })
		if got := w.waitForState(job.GetId(), pb.JobState_JOB_STATE_FAILED).GetFailure().GetMessage(); !strings.Contains(got, "listed in the object jobs/7/files/x") {
			t.Errorf("got the failure %q, want it to name the list", got)
		}
	})
}

// If no worker has reported the file names of a failed batch, the coordinator looks them up. If it can't read the
// file list, it shows the files' numbers instead.
func TestFileList_FailureMessageNamesFiles(t *testing.T) {
	for damaged, want := range map[bool]string{
		false: "(input: /in/500, bytes 0 to 10; /in/501, bytes 0 to 10; /in/502, bytes 0 to 10)",
		true:  "(input: files 501 to 1000 of the job)",
	} {
		withCoordinator(t, Config{}, func(w *testCoordinator) {
			job, err := w.client.Submit(w.ctx, newSpec(), "")
			must.OK(w, err)
			f := w.attach("w1", 1)
			if object := f.reportFileListPlan(); damaged {
				must.OK(w, w.store.Delete(w.ctx, object))
			}
			f.sendCredit(2)
			o := newOutcome(f.nextGrants(2)[1], "")
			o.Class = pb.OutcomeClass_OUTCOME_CLASS_FATAL
			f.report(o)
			watched := w.waitForState(job.GetId(), pb.JobState_JOB_STATE_FAILED)
			got, err := w.client.Get(w.ctx, job.GetId())
			must.OK(w, err)
			messages := []string{watched.GetFailure().GetMessage(), got.GetFailure().GetMessage(), fmt.Sprint((<-w.readResultAsync(job.GetId())).err)}
			if slices.ContainsFunc(messages, func(m string) bool { return !strings.Contains(m, want) }) {
				t.Errorf("got %q, want %q in each", messages, want)
			}
			batch, err := rpc.GetBatch(w.ctx, w.client, &workpb.GetBatchRequest{Id: job.GetId()})
			if splits := batch.GetLease().GetSplits(); damaged {
				w.wantError("a replay without the list", err, api.Conflict)
			} else if len(splits) != 500 || splits[499].GetSource().GetPath() != "/in/999" {
				t.Errorf("the replay has %d splits, %v", len(splits), err)
			}
		})
	}
}

// A later stage scans only a part of the file list. Its positions start at 0, but its splits and failures refer to
// files by their numbers in the whole list. A new leader cuts the stage in the same way.
func TestFileList_LaterStageReadsOnlyItsOwnFiles(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, net := store.NewMemory(), &fakeNetwork{}
		w := newTestCoordinator(t, net, durableConfig(s, firstAddress))
		job, err := w.client.Submit(w.ctx, newSpec(), "")
		must.OK(w, err)
		p := newPlan(1)
		p.Stages = append(p.Stages, newPlan(2).Stages...)
		p.Stages[0].Scan, p.Stages[1].Scan = &workpb.Scan{Count: 300}, &workpb.Scan{First: 300, Count: 1200}
		f := w.attach("w1", 1)
		object := f.reportPlanWithFileList(p)
		next := func(want string) *workpb.Lease {
			t.Helper()
			f.sendCredit(1)
			l := f.nextGrant()
			got := fmt.Sprint(l.GetRange().GetStage(), l.GetRange().GetFrom(), " ", formatSplits(l))
			if list := f.contexts[l.GetContextDigest()].GetFileList(); got != want || list.GetObject() != object {
				t.Errorf("the batch is %s of %v, want %s", got, list, want)
			}
			return l
		}
		f.completeLease(next("1 0 [0  0-10][299  0-10]"), "a")
		second := next("2 0 [300  0-10][899  0-10]")
		if running, err := rpc.ListRunningBatches(w.ctx, w.client, job.GetId()); len(running) != 1 || running[0].GetPlace().GetFile() != "300" || running[0].GetFiles() != 600 {
			t.Errorf("got the running batches %v, %v, want one of 600 files from file 300", running, err)
		}
		w.kill()
		w.close()

		w = newTestCoordinator(t, net, durableConfig(s, firstAddress))
		defer w.close()
		f = w.attachWithOutcomes("w1", 2, newOutcome(second, "b"))
		f.nextAck()
		o := newOutcome(next("2 6000 [900  0-10][1499  0-10]"), "")
		o.Class = pb.OutcomeClass_OUTCOME_CLASS_FATAL
		f.report(o)
		if got := w.waitForState(job.GetId(), pb.JobState_JOB_STATE_FAILED).GetFailure().GetMessage(); !strings.Contains(got, "(input: /in/900, bytes 0 to 10; /in/901,") {
			t.Errorf("got the failure %q, want it to name the files from /in/900", got)
		}
		for want, request := range map[string]*workpb.GetBatchRequest{
			"2 [1400 /in/1400 2-10]":                {Id: job.GetId(), Place: &pb.Place{File: "/in/1400", From: 2}},
			"2 [311 /in/311 5-10][312 /in/312 0-3]": {Id: job.GetId(), Range: &pb.Range{Stage: 2, From: 115, To: 123}},
		} {
			batch, err := rpc.GetBatch(w.ctx, w.client, request)
			if got := fmt.Sprint(batch.GetLease().GetRange().GetStage(), " ", formatSplits(batch.GetLease())); got != want {
				t.Errorf("%v: got %s, %v, want %s", request, got, err, want)
			}
		}
	})
}
