package coordinator

import (
	"bytes"
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/wire"
	"github.com/millrace/millrace/internal/contract/note"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
	"github.com/millrace/millrace/internal/storage/store/overflow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/tests/must"
)

// The outputs of a cancelled job are kept until the job is removed. That applies to outputs in the store and in
// the job's sink.
func TestRetryJob_OutputsAreKeptUntilJobIsRemoved(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		f := w.attach("w1", 1)
		job, err := w.client.Submit(w.ctx, newSpec(func(s *pb.JobSpec) { s.Sink = &pb.Sink{Files: &pb.FileSink{Folder: "/out"}} }), "")
		must.OK(w, err)
		id := job.GetId()
		f.sendCredit(10)
		f.reportPlan(newPlan(2))
		f.report(f.storedOutcome(f.nextGrant(), "x"))
		f.nextAck()
		_, err = w.client.Cancel(w.ctx, id, "")
		must.OK(w, err)
		f.receiveUntil(func() bool { return len(f.received.StoppedJobs) == 1 })
		synctest.Wait()
		if len(f.received.EndedJobs) > 0 || len(w.listJobObjects()) != 1 {
			t.Errorf("ended jobs: %v; objects: %v", f.received.EndedJobs, w.listJobObjects())
		}
		must.OK(w, w.client.Remove(w.ctx, id))
		f.receiveUntil(func() bool { return len(f.received.EndedJobs) == 1 })
		synctest.Wait()
		if left := w.listJobObjects(); len(left) > 0 {
			t.Errorf("objects remain in the store: %v", left)
		}
	})
}

// withTokenProgram returns a change to a job's spec. The changed job runs a program with an environment variable, and
// appends to a folder.
func withTokenProgram(token string) func(*pb.JobSpec) {
	return func(s *pb.JobSpec) {
		s.Stages = []*pb.Stage{{Processor: &pb.Stage_Command{Command: "cat"}, CommandOptions: &pb.CommandOptions{Env: map[string]string{"TOKEN": token}}}}
		s.Sink = &pb.Sink{Files: &pb.FileSink{Folder: "/out", IfExists: pb.IfExists_IF_EXISTS_APPEND}}
	}
}

func (w *testCoordinator) submitKept(key string, change ...func(*pb.JobSpec)) *pb.Job {
	job, err := w.client.Submit(w.ctx, newSpec(change...), key)
	must.OK(w, err)
	return job
}

func (w *testCoordinator) cancelJob(job *pb.Job) string {
	_, err := w.client.Cancel(w.ctx, job.GetId(), "")
	must.OK(w, err)
	return job.GetId()
}

// runJobToEnd runs the given job to its end. It must be the only live job.
func (w *testCoordinator) runJobToEnd(id string) {
	f := w.attach("w1", 1)
	f.sendCredit(10)
	f.reportPlan(newPlan(1))
	f.completeLease(f.nextGrant(), "x")
	w.waitForState(id, pb.JobState_JOB_STATE_DONE)
}

func TestRetryJob_AppliesChangesToUnfinishedBatches(t *testing.T) {
	for _, token := range []string{"new-token", strings.Repeat("x", wire.MaxInlineSpecBytes)} {
		objects := store.NewMemory()
		withCoordinator(t, Config{Store: objects}, func(w *testCoordinator) {
			f, job, p := w.attach("w1", 1), w.submitKept("k", withTokenProgram("old-token")), newPlan(2)
			p.Stages[0].Calls = &workpb.CallTraits{Positions: 1, Retries: 3}
			f.sendCredit(2)
			f.reportPlan(p)
			f.completeLease(f.nextGrant(), "x")
			id := w.cancelJob(job)
			_, err := w.client.Submit(w.ctx, newSpec(withTokenProgram(token), func(s *pb.JobSpec) { s.Stages[0].Gpus = 1 }), "k")
			w.wantError("a change of the plan", err, api.Invalid)
			_, err = w.client.RetryWith(w.ctx, &pb.RetryJobRequest{
				Id: id, Env: map[string]string{"TOKEN": token},
				Changes: &pb.JobSpec{Retries: new(uint32(7)), Limits: &pb.Limits{BatchTimeout: durationpb.New(time.Hour)}},
			})
			must.OK(w, err)
			f.sendCredit(1)
			lease := f.nextGrant()
			c, err := overflow.NewReader(objects).RestoreJobContext(w.ctx, f.contexts[lease.GetContextDigest()])
			must.OK(w, err)
			if lease.Range.From == 0 || lease.Timeout.AsDuration() != time.Hour || c.Stage.Calls.Retries != 7 || c.Spec.Stages[0].CommandOptions.Env["TOKEN"] != token {
				t.Errorf("the retry has the lease %v in the stage %v, or the old token", lease, c.Stage)
			}
			_, err = w.client.RetryWith(w.ctx, &pb.RetryJobRequest{Id: id, Fields: []string{"retries"}})
			w.wantError("a change of a running job", err, api.Conflict)
		})
	}
}

func TestRetryJob_ChangesResourcesUnlessSlotsAreShared(t *testing.T) {
	for _, sharesSlots := range []bool{false, true} {
		withCoordinator(t, Config{}, func(w *testCoordinator) {
			f, job, p := w.attach("w1", 2), w.submitKept("", withTokenProgram("token")), newPlan(3)
			p.Stages[0].Steps = []*workpb.Step{{JobStage: 1, Processor: &workpb.Step_Command{Command: &workpb.CommandStep{}}}}
			p.Stages[0].Calls = &workpb.CallTraits{Positions: 1, Shared: sharesSlots}
			f.sendCredit(2)
			f.reportPlan(p)
			f.completeLease(f.nextGrant(), "x")

			request := &pb.RetryJobRequest{Id: w.cancelJob(job), Cpus: new(uint32(2)), MemoryBytes: new(int64(1 << 20))}
			_, err := w.client.RetryWith(w.ctx, request)
			if sharesSlots {
				w.wantError("a change of a stage that shares slots", err, api.Invalid)
				return
			}
			must.OK(w, err)
			f.sendCredit(1)
			lease := f.nextGrant()
			needs := f.contexts[lease.GetContextDigest()].GetStage().GetSteps()[0].GetNeeds()
			if lease.Range.From == 0 || needs.GetCpus() != 2 || needs.GetMemoryBytes() != 1<<20 {
				t.Errorf("the retry has the lease %v, and needs %v", lease, needs)
			}
		})
	}
}

func TestSecrets_ReplacedByRetryStayMasked(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		id := w.cancelJob(w.submitKept("", withTokenProgram("old-token"), func(s *pb.JobSpec) { s.Name = "with old-token" }))
		_, err := w.client.RetryWith(w.ctx, &pb.RetryJobRequest{Id: id, Env: map[string]string{"TOKEN": "new-token"}})
		must.OK(w, err)
		if page := w.inspect(id).String(); strings.Contains(page, "-token") {
			t.Errorf("got %s", page)
		}
	})
}

func TestJobKey_DuplicateSubmissionStoresNoSecondSpec(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		for _, letter := range []string{"a", "b"} {
			w.submitKept("k", withTokenProgram(strings.Repeat(letter, wire.MaxInlineSpecBytes)))
		}
		if got := w.listJobObjects(); len(got) != 1 {
			t.Errorf("the store has %v", got)
		}
	})
}

func TestJobKey_DoesNotStartJobWithMissingPrograms(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		_, err := w.client.Submit(w.ctx, newSpec(), "k", api.With([]*pb.Upload{{Path: "/a", Name: "a", Program: true, Sha256: make([]byte, 32)}}))
		must.OK(w, err)
		_, err = w.client.Submit(w.ctx, newSpec(), "k")
		w.wantError("the key without the program", err, api.Conflict)
	})
}

func TestRetryJob_RefusesInvalidOrForbiddenChanges(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		id := w.cancelJob(w.submitKept("", withTokenProgram("old-token")))
		script := func(name string) []*pb.Upload {
			return []*pb.Upload{{Path: "/a", Name: name, Program: true, Sha256: make([]byte, 32)}}
		}
		for r, code := range map[*pb.RetryJobRequest]api.Code{
			{Changes: &pb.JobSpec{Retries: new(uint32(101))}}:                                   api.Invalid,
			{Changes: newSpec()}:                                                                api.Invalid,
			{Fields: []string{"sink.files.if_exists"}}:                                          api.Invalid,
			{Env: map[string]string{"A=B": "1"}}:                                                api.Invalid,
			{Modules: map[string]string{"f.py:f": "pass"}}:                                      api.Invalid,
			{Programs: script("../a")}:                                                          api.Invalid,
			{User: "eve", Env: map[string]string{"A": "1"}}:                                     api.Forbidden,
			{User: "eve", Like: newSpec(withTokenProgram("other"))}:                             api.Forbidden,
			{User: "eve", Programs: script("a")}:                                                api.Forbidden,
			{User: "eve", Changes: &pb.JobSpec{WorkerLabels: map[string]string{"host": "eve"}}}: api.Forbidden,
		} {
			r.Id = id
			_, err := w.client.RetryWith(w.ctx, r)
			w.wantError(r.String(), err, code)
		}
		_, err := w.client.RetryWith(w.ctx, &pb.RetryJobRequest{Id: id, User: "eve", Changes: &pb.JobSpec{Limits: &pb.Limits{Concurrency: 1}}})
		must.OK(w, err)
	})
}

func TestJobKey_ContinuesJobAndSurvivesItsRemoval(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		id := w.cancelJob(w.submitKept("k", withTokenProgram("old-token")))
		repeat := func(token string) *pb.SubmitJobResponse {
			r, err := w.client.Ensure(w.ctx, newSpec(withTokenProgram(token)), "k")
			must.OK(w, err)
			return r
		}
		if r := repeat("new-token"); r.Retry == nil || r.Job.Id != id || repeat("new-token").ChangesIgnored || !repeat("third").ChangesIgnored {
			t.Fatalf("the key didn't continue its job once: %v", r)
		}
		w.runJobToEnd(id)
		must.OK(w, w.client.Remove(w.ctx, id))
		if r := repeat("third"); !r.Forgotten || r.Job.State != pb.JobState_JOB_STATE_DONE {
			t.Errorf("after its job's removal, the key gives %v", r)
		}
		_, err := w.client.Submit(w.ctx, newSpec(withTokenProgram(""), func(s *pb.JobSpec) { s.Sink.Files.Folder = "/new" }), "k")
		if n := w.wantError("another job", err, api.Invalid).Note; !note.KeyTaken.Is(n) || n.Values["fields"] != "sink.files.folder" {
			t.Errorf("the refusal is %v", n)
		}
		must.OK(w, w.client.Remove(w.ctx, w.cancelJob(w.submitKept("gone"))))
		if _, err = w.client.Submit(w.ctx, newSpec(), "gone"); !note.KeyExpired.Is(w.wantError("an incomplete job", err, api.Conflict).Note) {
			t.Errorf("the refusal is %v", err)
		}
	})
}

func TestRetryJob_SupersededJobIsRefusedEvenIfNewerJobIsRemoved(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		same := w.cancelJob(w.submitKept("", withTokenProgram("old-token")))
		other := w.cancelJob(w.submitKept("", withTokenProgram("old-token"), func(s *pb.JobSpec) { s.Stages[0].CommandOptions.Warm = true }))
		later := w.submitKept("", withTokenProgram("new-token")).GetId()
		w.runJobToEnd(later)
		must.OK(w, w.client.Remove(w.ctx, later))
		_, err := w.client.Retry(w.ctx, same)
		if n := w.wantError("a stale retry", err, api.Conflict).Note; !note.StaleRetry.Is(n) || n.Values["later"] != later {
			t.Errorf("the refusal is %v", err)
		}
		_, err = w.client.Retry(w.ctx, other)
		must.OK(w, err)
	})
}

func TestJobKey_DoesNotRestartAtMostOnceInvocation(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		once := func(s *pb.JobSpec) { s.Retries = new(uint32(0)) }
		f, id, p := w.attach("w1", 1), w.submitKept("k", once).GetId(), newPlan(1)
		p.Stages[0].Requires = []string{"command:cat"}
		f.sendCredit(2)
		f.reportPlan(p)
		f.report(&workpb.Outcome{Fence: f.nextGrant().Fence, Class: model.ClassCancelled, Elapsed: durationpb.New(time.Second)})
		w.waitForState(id, pb.JobState_JOB_STATE_FAILED)
		_, err := w.client.Submit(w.ctx, newSpec(once), "k")
		if !note.StartedOnce.Is(w.wantError("the same key", err, api.Conflict).Note) {
			t.Errorf("the refusal is %v", err)
		}
		_, err = w.client.Retry(w.ctx, id)
		must.OK(w, err)
	})
}

func TestSecrets_AreErasedFromSpecAndLogs(t *testing.T) {
	ctx, objects := t.Context(), store.NewMemory()
	large := newSpec(withTokenProgram("new-token"), func(s *pb.JobSpec) {
		s.Source = &pb.Source{Records: []string{strings.Repeat("x", wire.MaxInlineSpecBytes)}}
	})
	settings := wire.SettingsFromSpec(large)
	settings.FormerSecrets = collectReplacedSecrets(nil, newSpec(withTokenProgram("old-token")), large)
	r, encoded := wire.BuildJobRevision(settings, large, nil)
	j := &state.Job{ID: 1, Settings: r.Settings, EncodedSpec: r.Spec}
	page := jobdata.EncodeSingleFrame(model.MustMarshal(&pb.LogPage{Entries: []*pb.LogEntry{{Text: "got old-token and new-token"}}}))
	_, err := overflow.Write(ctx, objects, jobdata.JobPrefix(1), encoded)
	if err = errors.Join(err, objects.Create(ctx, jobdata.ProgramLogPrefix(1)+"a", bytes.NewReader(page)), eraseEnvVariables(ctx, objects, j)); err != nil {
		t.Fatal(err)
	}
	all := append(model.MustMarshal(j.Settings), j.EncodedSpec...)
	for object := range objects.List(ctx, "", "") {
		content, _ := store.ReadAll(ctx, objects, object.Name, 0, object.Size)
		all = append(all, content...)
	}
	_, err = overflow.NewReader(objects).RestoreJobContext(ctx, jobDefinition(j))
	if err != nil || bytes.Contains(all, []byte("-token")) || !bytes.Contains(all, []byte("got (hidden)")) {
		t.Errorf("a token is left, or the log or the spec is lost: %v", err)
	}
}

// The answer to a request is lost, and the job ends before the client sends the request again.
func TestRequestID_ResendDoesNotRestartEndedJob(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		var id string
		submit := func(requestID string) *pb.Job {
			return must.Get(w.client.Submit(w.ctx, newSpec(), "key", func(r *pb.SubmitJobRequest) { r.RequestId = requestID }))
		}
		retry := func(requestID string) *pb.Job {
			return must.Get(w.client.RetryWith(w.ctx, &pb.RetryJobRequest{Id: id, RequestId: requestID})).GetJob()
		}
		for i, send := range []func(string) *pb.Job{submit, submit, retry, retry} {
			requestID := strings.Repeat("r", i+1)
			job := send(requestID)
			if api.Ended(job.GetState()) {
				t.Errorf("request %d did not start the job", i)
			}
			id = w.cancelJob(job)
			if got := send(requestID).GetState(); got != pb.JobState_JOB_STATE_CANCELLED {
				t.Errorf("after a copy of request %d, the job is %v", i, got)
			}
		}
	})
}
