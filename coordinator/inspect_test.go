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
	"github.com/millrace/millrace/internal/contract/protocol"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/tests/must"
)

// inspect calls Inspect. It asks for the list of all jobs, and for the details of the given jobs.
func (w *testCoordinator) inspect(jobs ...string) *pb.InspectResponse {
	w.Helper()
	answer, err := w.client.Inspect(w.ctx, &pb.InspectRequest{Jobs: jobs, JobLists: []*pb.ListJobsRequest{{}}})
	must.OK(w, err)
	return answer
}

func (w *testCoordinator) countLogEntries() (n int) {
	synctest.Wait()
	for _, err := range w.store.List(w.ctx, "log/", "") {
		must.OK(w, err)
		n++
	}
	return n
}

func TestInspect_OverviewHasCountsAndUsageHistory(t *testing.T) {
	withCoordinator(t, Config{LeaseDuration: time.Hour}, func(w *testCoordinator) {
		f := w.attach("w", 1)
		w.submitReadOnce("")
		f.sendCredit(4)
		f.reportPlan(newPlan(3))
		f.nextGrants(3)
		waits := w.submitReadOnce("", func(s *pb.JobSpec) { s.WorkerLabels = map[string]string{"disk": "fast"} })
		w.attach("idle", 1)
		time.Sleep(11 * time.Minute)
		o := w.inspect().Overview
		got := fmt.Sprint(o.Workers, o.Slots, o.BusySlots, o.RunningJobs, o.WaitingJobs, len(o.History), o.History[0].BusySlots)
		if want := "2 8192 3 1 1 120 3"; got != want {
			t.Errorf("got %s, want %s", got, want)
		}
		if a := o.Attention; len(a) != 1 || a[0].Job != waits.Id || !strings.Contains(a[0].Text, "disk") {
			t.Errorf("got %v, want the job that waits for a label", a)
		}
		_, err := w.client.Inspect(w.ctx, &pb.InspectRequest{Jobs: make([]string, protocol.MaxInspectListEntries+1)})
		w.wantError("too many questions", err, api.Invalid)
	})
}

func TestInspect_FlagsLaggingStream(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		f := w.attach("w", 1)
		id := w.submitReadOnce("", func(s *pb.JobSpec) {
			s.Source, s.Follow, s.Sink = &pb.Source{Files: []string{"/in"}}, &pb.Follow{}, &pb.Sink{Files: &pb.FileSink{Folder: "/out"}}
		}).Id
		p := newPlan(9)
		p.Stages[0].Cut = &workpb.CutPolicy{Rule: workpb.CutRule_CUT_RULE_RECORDS, Size: 1, Serial: true}
		f.sendCredit(2)
		f.reportPlan(p)
		lease := f.nextGrant()
		check := func(when string, want int) {
			time.Sleep(time.Second)
			answer := w.inspect(id)
			o, reasons := answer.Overview, answer.Jobs[0].Job.Stats.Reasons
			if int(o.StreamsBehind) != want || strings.Count(fmt.Sprint(o.Attention), "9s behind") != want || len(reasons) != want {
				t.Errorf("%s: got %v and %v", when, o, reasons)
			}
		}
		for late, lag := range []time.Duration{time.Second, 9 * time.Second} {
			status := &pb.StreamStatus{Lag: durationpb.New(lag), Target: durationpb.New(time.Second)}
			f.send(&workpb.SessionRequest{Heartbeat: &workpb.Heartbeat{Progress: []*workpb.Progress{{Fence: lease.Fence, Stream: status}}}})
			check(lag.String(), late)
		}
		f.report(&workpb.Outcome{Fence: lease.Fence, Kind: lease.Kind, Range: lease.Range, Class: pb.OutcomeClass_OUTCOME_CLASS_RETURNED})
		check("without a worker, the lag is unknown", 0)
	})
}

func TestInspect_StreamFiguresDescribeBatchesNotCheckpoints(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		f := w.attach("w", 1)
		id := w.submitReadOnce("", func(s *pb.JobSpec) {
			s.Source = &pb.Source{Files: []string{"/in"}}
			s.Follow = &pb.Follow{}
			s.Sink = &pb.Sink{Files: &pb.FileSink{Folder: "/out"}}
		}).Id
		p := newPlan(9)
		p.Stages[0].Cut = &workpb.CutPolicy{Rule: workpb.CutRule_CUT_RULE_RECORDS, Size: 1, Serial: true}
		f.sendCredit(3)
		f.reportPlan(p)
		check := func(when, want string) {
			t.Helper()
			time.Sleep(time.Second) // in virtual time
			s := w.inspect(id).Jobs[0].Job.Stats
			got := fmt.Sprintf("%v records in %v, %v/s, delay %v",
				s.BatchRecords, s.BatchTime.AsDuration(), s.RecordsPerSecond, s.DelayTime.AsDuration())
			if got != want || s.BatchesDone != 1 {
				t.Errorf("%s: got %s after %d checkpoints, want %s", when, got, s.BatchesDone, want)
			}
		}

		lease := f.nextGrant()
		f.report(&workpb.Outcome{
			Fence: lease.Fence, Kind: lease.Kind, Range: lease.Range, Class: pb.OutcomeClass_OUTCOME_CLASS_DONE,
			Counters: &pb.Counters{RecordsIn: 2000}, Elapsed: durationpb.New(16 * time.Second),
		})
		lease = f.nextGrant()
		check("after a checkpoint", "0 records in 0s, 0/s, delay 0s")

		report := func(batches *workpb.StreamBatches) {
			progress := &workpb.Progress{Fence: lease.Fence, Stream: &pb.StreamStatus{}, StreamBatches: batches}
			f.send(&workpb.SessionRequest{Heartbeat: &workpb.Heartbeat{Progress: []*workpb.Progress{progress}}})
		}
		report(&workpb.StreamBatches{Records: 4, Time: durationpb.New(80 * time.Millisecond), Delay: durationpb.New(22 * time.Millisecond)})
		check("after a report", "4 records in 80ms, 50/s, delay 22ms")
		report(nil)
		check("after a report without batches", "4 records in 80ms, 50/s, delay 22ms")
	})
}

func TestInspect_FlagsWorkerUnderDiskPressure(t *testing.T) {
	in := inspectCall{workers: []*pb.Worker{
		{Name: "a", State: pb.WorkerState_WORKER_STATE_CORDONED}, {Name: "b", State: pb.WorkerState_WORKER_STATE_DISK_PRESSURE, Reason: "it fails"},
	}}
	if got := in.workerAttentionItems(pb.WorkerState_WORKER_STATE_DISK_PRESSURE); len(got) != 1 || got[0].Worker != "b" || got[0].Text != "It is under disk pressure: it fails." {
		t.Errorf("got %v", got)
	}
}

func TestListJobs_AppliesFilters(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		f := w.attach("w", 1)
		bad := w.submitReadOnce("", allowBadRecords).Id
		f.sendCredit(2)
		f.reportPlan(newPlan(1))
		f.reportDeadLetters(f.nextGrant(), 1, "one")
		unnamed := func(s *pb.JobSpec) { s.Name = "" }
		_, err := w.client.Cancel(w.ctx, w.submitReadOnce("", unnamed).Id, "")
		must.OK(w, err)
		w.submitReadOnce("", unnamed, withSQLOnly)
		for filter, want := range map[*pb.ListJobsRequest]string{
			{Ended: true}:                            "2, cat, test",
			{State: pb.JobState_JOB_STATE_CANCELLED}: "1, cat",
			{Search: "from IN"}:                      "1, FROM input",
			{Search: "Waiting"}:                      "1, FROM input",
			{Search: bad}:                            "1, test",
			{WithBadRecords: true}:                   "1, test",
			{Skip: 1, PageSize: 1}:                   "3, cat",
			{Skip: 9}:                                "3",
		} {
			list, err := pb.NewJobServiceClient(w.conn).ListJobs(w.ctx, filter)
			must.OK(w, err)
			got := fmt.Sprint(list.Matching)
			for _, j := range list.Jobs {
				got += ", " + j.Title
			}
			if got != want {
				t.Errorf("%v: got %q, want %q", filter, got, want)
			}
		}
	})
}

func TestInspect_FiltersAndSortsWorkers(t *testing.T) {
	const ready, cordoned = pb.WorkerState_WORKER_STATE_READY, pb.WorkerState_WORKER_STATE_CORDONED
	all := []*pb.Worker{{Name: "a", State: ready, Zone: "North"}, {Name: "b", State: ready, Labels: map[string]string{"gpu": "t4"}}, {Name: "c", State: cordoned}}
	for i, name := range []string{"y", "z"} {
		all = append(all, &pb.Worker{Name: name, State: pb.WorkerState_WORKER_STATE_DEAD, Died: &timestamppb.Timestamp{Seconds: int64(i)}})
	}
	for filter, want := range map[*pb.WorkerFilter]string{{}: "5cabzy", {Skip: 2}: "5bzy", {Skip: 9}: "5", {State: ready}: "2ab", {Search: "north"}: "1a", {Search: "gpu=T4"}: "1b"} {
		list := buildWorkerList(all, filter)
		got := fmt.Sprint(list.Matching)
		for _, w := range list.Workers {
			got += w.Name
		}
		if got != want {
			t.Errorf("%v: got %q, want %q", filter, got, want)
		}
	}
}

func TestInspect_SortsWorkersNaturallyAndCountsAllStates(t *testing.T) {
	const ready, suspected = pb.WorkerState_WORKER_STATE_READY, pb.WorkerState_WORKER_STATE_SUSPECTED
	want := strings.Fields("w w1 w2 w2-9 w2-10 w003 w10 w99999999999999999999 wa")
	all := []*pb.Worker{{Name: "w5", State: suspected}, {Name: "other", State: ready}}
	for _, name := range slices.Sorted(slices.Values(want)) {
		all = append(all, &pb.Worker{Name: name, State: ready})
	}

	list := buildWorkerList(all, &pb.WorkerFilter{Search: "w", State: ready})
	if !slices.EqualFunc(list.Workers, want, func(w *pb.Worker, name string) bool { return w.Name == name }) {
		t.Errorf("got %v, want the order %v", list.Workers, want)
	}
	if c := list.StateCounts; len(c) != 2 || c[0].State != ready || c[0].Count != 9 || c[1].State != suspected || c[1].Count != 1 {
		t.Errorf("got the counts %v, want 9 ready and 1 suspected", c)
	}
}

// The job's program prints a secret in its error and in a bad record, and the page must show neither copy. The
// spec is so large that it is kept in the store.
func TestSecrets_AreMaskedForWebPages(t *testing.T) {
	const secret = "open-sesame"
	for _, s := range []*pb.JobSpec{newSpec(), largeSpec()} {
		withCoordinator(t, Config{}, func(w *testCoordinator) {
			allowBadRecords(s)
			s.Name, s.Stages[0] = "", &pb.Stage{
				Processor: &pb.Stage_Command{Command: "login\n  " + secret}, CommandOptions: &pb.CommandOptions{Env: map[string]string{"K": secret}},
			}
			job, err := w.client.Submit(w.ctx, s, "")
			must.OK(w, err)
			f := w.attach("w", 1)
			f.sendCredit(3)
			f.reportPlan(newPlan(2))
			f.reportDeadLetters(f.nextGrant(), 1, secret)
			o := newOutcome(f.nextGrant(), "")
			o.Class, o.Failure = pb.OutcomeClass_OUTCOME_CLASS_FATAL, &pb.Failure{Message: "wrong key " + secret}
			f.report(o)
			w.waitForState(job.Id, pb.JobState_JOB_STATE_FAILED)
			time.Sleep(time.Minute)
			answer := w.inspect(job.Id)
			if strings.Contains(answer.String(), secret) || !strings.Contains(fmt.Sprint(answer.Overview.Attention), "wrong key (hidden)") {
				t.Errorf("got %v", answer)
			}
			if d := answer.Jobs[0]; d.Job.Title != "login (hidden)" || len(d.Spec.GetStages()) != 1 || d.SpecShortened != (s.Source.Files != nil) {
				t.Errorf("got %v", d)
			}
			if got := w.formatDeadLetters(w.client.AllowStale(), job.Id) + w.formatDeadLetters(w.client, job.Id); got != "1:(hidd 1:open- " {
				t.Errorf("a page's and an exact read of the bad record: got %q", got)
			}
		})
	}
}

func TestStaleRead_DoesNotConsumeResultOrWriteLog(t *testing.T) {
	withCoordinator(t, durableConfig(store.NewMemory(), firstAddress), func(w *testCoordinator) {
		id := w.runJob(w.attach("w", 1), 2, func(int64) string { return "x" }, api.ReadOnce()).Id
		page, before := w.client.AllowStale(), w.countLogEntries()
		w.inspect(id, id+"0", "no ID")
		w.formatDeadLetters(page, id)
		for _, err := range page.Logs(w.ctx, id, false) {
			must.OK(w, err)
		}
		_, err := page.Result(w.ctx, id+"0")
		w.wantError("an unknown job", err, api.NotFound)
		result, err := page.Result(w.ctx, id)
		must.OK(w, err)
		if got, err := io.ReadAll(result); err != nil || string(got) != "x\nx" {
			t.Errorf("got the result %q, %v", got, err)
		}
		if n := w.countLogEntries() - before; n != 0 {
			t.Errorf("the page wrote %d log entries", n)
		}
		time.Sleep(2 * resumeGracePeriod)
		if got := w.readResult(id); got != "x\nx" {
			t.Errorf("the result's own reader got %q", got)
		}
	})
}

// A reader gets pieces only if it asks for them. A secret can't be found in them, so a page gets them only from a job
// without secrets.
func TestReadResult_ParquetRowGroupsNeedOptInAndNoSecrets(t *testing.T) {
	for _, env := range []map[string]string{nil, {"K": "open-sesame"}} {
		withCoordinator(t, Config{}, func(w *testCoordinator) {
			s := newSpec()
			s.Stages[0] = &pb.Stage{Processor: &pb.Stage_Command{Command: "login"}, CommandOptions: &pb.CommandOptions{Env: env}}
			job, err := w.client.Submit(w.ctx, s, "")
			must.OK(w, err)
			f := w.attach("w", 1)
			f.sendCredit(2)
			p := newPlan(1)
			p.Stages[0].Pieces = true
			f.reportPlan(p)
			f.report(newOutcome(f.nextGrant(), "x"))
			w.waitForState(job.Id, pb.JobState_JOB_STATE_DONE)
			_, err = w.client.Result(w.ctx, job.Id)
			w.wantError("a reader that expects no pieces", err, api.Conflict)
			_, err = w.client.AllowStale().Result(w.ctx, job.Id, api.AcceptingPieces())
			if env == nil {
				must.OK(w, err)
			} else {
				w.wantError("a job with a secret", err, api.Forbidden)
			}
		})
	}
}
