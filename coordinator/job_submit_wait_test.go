package coordinator

import (
	"context"
	"fmt"
	"log/slog"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/tests/must"
)

// promisedHoldTime is the time within which the API promises that a repeated request returns the same result.
const promisedHoldTime = 30 * time.Second

type submitOutcome struct {
	*pb.SubmitJobResponse
	err error
}

func newWaitingRequest(requestID string) *pb.SubmitJobRequest {
	return &pb.SubmitJobRequest{Spec: newSpec(), RequestId: requestID, Wait: durationpb.New(time.Hour)}
}

// submitAsync makes one call of SubmitJob, and returns when that call has ended or waits.
func (w *testCoordinator) submitAsync(ctx context.Context, r *pb.SubmitJobRequest) <-chan submitOutcome {
	done := make(chan submitOutcome, 1)
	go func() {
		response, err := pb.NewJobServiceClient(w.conn).SubmitJob(ctx, r)
		done <- submitOutcome{response, err}
	}()
	synctest.Wait()
	return done
}

// finishNextJob plans the next job, and completes one batch for each output.
func (f *fakeWorker) finishNextJob(outputs ...string) {
	f.Helper()
	f.sendCredit(uint32(len(outputs)) + 1)
	f.reportPlan(newPlan(int64(len(outputs))))
	for range outputs {
		l := f.nextGrant()
		f.completeLease(l, outputs[l.GetRange().GetFrom()])
	}
}

// runWaiting runs a job through a waiting submission, and checks that the response contains its result.
func (f *fakeWorker) runWaiting(r *pb.SubmitJobRequest, result string) *pb.SubmitJobResponse {
	f.Helper()
	done := f.submitAsync(f.ctx, r)
	f.finishNextJob(result)
	return f.wantResult(<-done, result)
}

func (w *testCoordinator) wantResult(got submitOutcome, want string) *pb.SubmitJobResponse {
	w.Helper()
	must.OK(w, got.err)
	if got.GetResultHeader() == nil || string(got.GetResult()) != want || got.GetJob().GetState() != pb.JobState_JOB_STATE_DONE {
		w.Fatalf("got the response %.300v, want a done job with the result %.50q", got.SubmitJobResponse, want)
	}
	return got.SubmitJobResponse
}

func (w *testCoordinator) wantNoResult(got submitOutcome, state pb.JobState) (id string) {
	w.Helper()
	must.OK(w, got.err)
	if got.GetResultHeader() != nil || len(got.GetResult()) > 0 || got.GetJob().GetState() != state {
		w.Fatalf("got the response %.300v, want the state %s and no result", got.SubmitJobResponse, state)
	}
	return got.GetJob().GetId()
}

func TestSubmitWait_ReturnsWhatReadResultSends(t *testing.T) {
	emptyFiles := map[pb.Format]string{pb.Format_FORMAT_ARROW: "only a schema"}
	for name, c := range map[string]struct {
		format  pb.Format
		outputs []string
	}{
		"one batch":             {pb.Format_FORMAT_LINES, []string{"a\n"}},
		"unterminated lines":    {pb.Format_FORMAT_LINES, []string{"a", "", "b"}},
		"no output":             {pb.Format_FORMAT_LINES, []string{""}},
		"CSV":                   {pb.Format_FORMAT_CSV, []string{"1\n", "2\n"}},
		"CSV without records":   {pb.Format_FORMAT_CSV, []string{""}},
		"Arrow without records": {pb.Format_FORMAT_ARROW, []string{""}},
		"the largest result":    {pb.Format_FORMAT_LINES, []string{strings.Repeat("x", ledger.MaxHeldResultBytes)}},
	} {
		t.Run(name, func(t *testing.T) {
			withCoordinator(t, Config{HasDurableLog: true}, func(w *testCoordinator) {
				f := w.attach("w1", 1)
				done := w.submitAsync(w.ctx, newWaitingRequest("r"))
				plan := newPlan(int64(len(c.outputs)))
				plan.ResultFormat = c.format
				plan.EmptyResult = []byte(emptyFiles[c.format])
				f.sendCredit(10)
				f.reportPlan(plan)
				for _, l := range f.nextGrants(len(c.outputs)) {
					f.completeLease(l, c.outputs[l.GetRange().GetFrom()])
				}

				got := <-done
				must.OK(w, got.err)
				w.wantResult(got, w.readResult(got.GetJob().GetId()))
				read := must.Get(w.client.Result(w.ctx, got.GetJob().GetId()))
				defer read.Close()
				if !proto.Equal(got.GetResultHeader(), read.Header()) {
					t.Errorf("got the header %v, want %v", got.GetResultHeader(), read.Header())
				}
			})
		})
	}
}

// Each outcome but a small success gives an ordinary response, and Run then returns what Result returns.
func TestSubmitWait_LeavesOtherOutcomesToReadResult(t *testing.T) {
	large := strings.Repeat("x", ledger.MaxHeldResultBytes+1)
	for name, c := range map[string]struct {
		end    func(f *fakeWorker, l *workpb.Lease)
		state  pb.JobState
		code   api.Code
		result string
	}{
		"a large result": {
			func(f *fakeWorker, l *workpb.Lease) { f.report(newOutcome(l, large)) }, pb.JobState_JOB_STATE_DONE, api.OK, large,
		},
		"a result in the store": {
			func(f *fakeWorker, l *workpb.Lease) { f.report(f.storedOutcome(l, "a\n")) }, pb.JobState_JOB_STATE_DONE, api.OK, "a\n",
		},
		"a failure": {
			func(f *fakeWorker, l *workpb.Lease) {
				o := newOutcome(l, "")
				o.Class, o.Failure = pb.OutcomeClass_OUTCOME_CLASS_FATAL, &pb.Failure{Message: "no"}
				f.report(o)
			},
			pb.JobState_JOB_STATE_FAILED, api.Failed, "",
		},
		"a cancellation": {
			func(f *fakeWorker, _ *workpb.Lease) {
				must.Get(f.client.Cancel(f.ctx, must.Get(f.client.GetByKey(f.ctx, "k", "")).GetId(), ""))
			},
			pb.JobState_JOB_STATE_CANCELLED, api.Cancelled, "",
		},
	} {
		t.Run(name, func(t *testing.T) {
			withCoordinator(t, Config{HasDurableLog: true}, func(w *testCoordinator) {
				f := w.attach("w1", 1)
				ran := make(chan readOutcome, 1)
				go func() {
					data, err := w.client.Run(w.ctx, newSpec(), "k")
					ran <- readOutcome{string(data), err}
				}()
				f.sendCredit(2)
				f.reportPlan(newPlan(1))
				l := f.nextGrant()
				request := newWaitingRequest("")
				request.Key = "k"
				done := w.submitAsync(w.ctx, request)
				time.Sleep(time.Second) // fake time
				c.end(f, l)

				w.wantNoResult(<-done, c.state)
				if got := <-ran; api.CodeOf(got.err) != c.code || got != (readOutcome{c.result, got.err}) {
					t.Errorf("Run returned %.100v, want the code %s and the result %.20q", got, c.code, c.result)
				}
			})
		})
	}
}

// A call that has timed out or broken off leaves its job unread, so later jobs don't push the job out.
func TestSubmitWait_AbandonedWaitKeepsJobForItsReader(t *testing.T) {
	withCoordinator(t, Config{HasDurableLog: true, MaxEndedJobs: 1}, func(w *testCoordinator) {
		f := w.attach("w1", 1)
		request := newWaitingRequest("times out")
		request.Wait = durationpb.New(time.Second)
		timedOut := w.wantNoResult(<-w.submitAsync(w.ctx, request), pb.JobState_JOB_STATE_PLANNING)
		f.finishNextJob("a\n")

		ctx, cancel := context.WithTimeout(w.ctx, time.Second)
		defer cancel()
		request = newWaitingRequest("")
		request.Key = "breaks off"
		w.wantError("the call", (<-w.submitAsync(ctx, request)).err, api.Timeout)
		synctest.Wait()
		f.finishNextJob("b\n")

		for i := range 3 {
			f.runWaiting(newWaitingRequest(fmt.Sprint(i)), "later\n")
		}
		brokenOff := must.Get(w.client.GetByKey(w.ctx, request.Key, "")).GetId()
		if got := w.readResult(timedOut) + w.readResult(brokenOff); got != "a\nb\n" {
			t.Errorf("got the results %q", got)
		}
	})
}

func TestSubmitWait_AnswersOnlyWhenJobEndIsDurable(t *testing.T) {
	s := &gatedStore{Store: store.NewMemory()}
	withCoordinator(t, durableConfig(s, firstAddress), func(w *testCoordinator) {
		f := w.attach("w1", 1)
		done := w.submitAsync(w.ctx, newWaitingRequest("r"))
		f.sendCredit(2)
		f.reportPlan(newPlan(1))
		l := f.nextGrant()

		s.isBlocked.Store(true)
		f.report(newOutcome(l, "a\n"))
		w.wantError("a submission whose job's end can't be logged", (<-done).err, api.Unavailable)

		// Not even a wait that runs out may show a job that the log lacks.
		s.isBlocked.Store(false)
		time.Sleep(time.Minute)
		w.wantResult(<-w.submitAsync(w.ctx, newWaitingRequest("r")), "a\n")
		s.isBlocked.Store(true)
		request := newWaitingRequest("short")
		request.Wait = durationpb.New(time.Millisecond)
		w.wantError("a submission that can't be logged", (<-w.submitAsync(w.ctx, request)).err, api.Unavailable)
		s.isBlocked.Store(false)
	})
}

func TestSubmitWait_RepeatedRequestGetsResultOfPrunedJob(t *testing.T) {
	for name, request := range map[string]*pb.SubmitJobRequest{
		"request ID": newWaitingRequest("r"),
		"key":        {Spec: newSpec(), Key: "k", Wait: durationpb.New(time.Hour)},
		"short keep": {Spec: newSpec(), RequestId: "r", Wait: durationpb.New(time.Hour), KeepFor: durationpb.New(time.Nanosecond)},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				config := durableConfig(store.NewMemory(), firstAddress)
				config.MaxEndedJobs = 1
				first := newTestCoordinator(t, &fakeNetwork{}, config)
				defer first.close()
				f := first.attach("w1", 1)
				id := f.runWaiting(request, "a\n").GetJob().GetId()
				f.runWaiting(newWaitingRequest("later"), "b\n")
				repeat := func(w *testCoordinator) {
					t.Helper()
					time.Sleep(promisedHoldTime)
					got := w.wantResult(<-w.submitAsync(w.ctx, request), "a\n")
					if got.GetJob().GetId() != id || !got.GetExisted() || !got.GetForgotten() {
						t.Errorf("got %v, want the forgotten job %s", got, id)
					}
				}
				repeat(first)

				// The time starts again with a new leader.
				first.kill()
				time.Sleep(time.Minute)
				second := newTestCoordinator(t, &fakeNetwork{}, config)
				defer second.close()
				must.Get(second.client.List(second.ctx, 1))
				repeat(second)

				other := proto.CloneOf(request)
				other.Spec.Source.Range.To++
				second.wantError("another job under the same name", (<-second.submitAsync(second.ctx, other)).err, api.Invalid)
				time.Sleep(promisedHoldTime)
				second.wantNoResult(<-second.submitAsync(second.ctx, request), pb.JobState_JOB_STATE_DONE)
			})
		})
	}
}

// The limit on submission keys can drop a request ID at any time, but that must not run a held result's job again.
func TestSubmitWait_HeldResultOutlivesRequestID(t *testing.T) {
	withCoordinator(t, Config{MaxEndedJobs: 1}, func(w *testCoordinator) {
		f := w.attach("w1", 1)
		id := f.runWaiting(newWaitingRequest("r"), "a\n").GetJob().GetId()
		f.runWaiting(newWaitingRequest("later"), "b\n")
		must.Get(runOnEventLoopAsLeader(w.ctx, w.c, func(l *leader) (any, error) {
			return nil, l.ledger.State().Apply(&facts.KeysDropped{Jobs: []uint64{1}})
		}))

		if got := w.wantResult(<-w.submitAsync(w.ctx, newWaitingRequest("r")), "a\n"); got.GetJob().GetId() != id {
			t.Errorf("got job %s, want %s", got.GetJob().GetId(), id)
		}
	})
}

// A submission may begin to wait after its job has ended. These jobs have results in Arrow.
func TestSubmitWait_JoinsArrowOutputsOfEndedJob(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		f := w.attach("w1", 1)
		repeatSubmission := func(id string) submitOutcome {
			requestID := must.Get(runOnEventLoopAsLeader(w.ctx, w.c, func(l *leader) (string, error) {
				return l.ledger.State().Job(must.Get(l.idCodec.parse(id))).SubmissionKey, nil
			}))
			return <-w.submitAsync(w.ctx, newWaitingRequest(requestID))
		}

		id := w.runArrowJob(f, "columns", "columns").GetId()
		w.wantResult(repeatSubmission(id), w.readResult(id))

		id = w.runArrowJob(f, "columns", "other columns").GetId()
		w.wantNoResult(repeatSubmission(id), pb.JobState_JOB_STATE_DONE)
		w.wantError("a result that can't be joined", (<-w.readResultAsync(id)).err, api.Conflict)
	})
}

func TestSubmitWait_RemoveJobDeletesHeldResult(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		id := w.attach("w1", 1).runWaiting(newWaitingRequest("r"), "a\n").GetJob().GetId()
		must.OK(w, w.client.Remove(w.ctx, id))
		w.wantNoResult(<-w.submitAsync(w.ctx, newWaitingRequest("r")), pb.JobState_JOB_STATE_DONE)
	})
}

func TestSubmitWait_FullMemoryDelaysOnlyNewWaitingSubmissions(t *testing.T) {
	withCoordinator(t, Config{MaxMemoryBytes: minMemoryBytes, MaxEndedJobs: 1, LeaseDuration: time.Hour}, func(w *testCoordinator) {
		f := w.attach("w1", 1)
		result := strings.Repeat("x", ledger.MaxHeldResultBytes)
		const share = minMemoryBytes / 8 / 2
		accepted := 0
		for ; ; accepted++ {
			done := w.submitAsync(w.ctx, newWaitingRequest(fmt.Sprint(accepted)))
			if live := must.Get(w.client.Find(w.ctx, &pb.ListJobsRequest{Live: true})); len(live) == 0 {
				if e := w.wantError("a submission without room", (<-done).err, api.Full); e.RetryAfter == 0 {
					t.Errorf("the refusal doesn't ask for a retry: %v", e)
				}
				break
			}
			f.finishNextJob(result)
			w.wantResult(<-done, result)
			if accepted*len(result) > share {
				t.Fatalf("%d results are held, which exceeds the user's share", accepted)
			}
		}
		if accepted*len(result) < share*9/10 {
			t.Errorf("only %d results are held", accepted)
		}

		w.wantResult(<-w.submitAsync(w.ctx, newWaitingRequest("0")), result)
		otherUser := newWaitingRequest("0")
		otherUser.User = "ben"
		f.runWaiting(otherUser, "b\n")
		w.runJob(f, 1, func(int64) string { return "a job that doesn't wait\n" })

		// Run repeats its submission until the oldest results have expired.
		ran := make(chan readOutcome, 1)
		go func() {
			data, err := w.client.Run(w.ctx, newSpec(), "")
			ran <- readOutcome{string(data), err}
		}()
		f.finishNextJob("c\n")
		if got := <-ran; got != (readOutcome{"c\n", nil}) {
			t.Errorf("Run returned %v", got)
		}
	})
}

// A job continues if its call breaks or its leader dies, so its audit line can't wait for the end of the call.
func TestSubmitWait_IsAuditedOnceJobIsDurable(t *testing.T) {
	var lines syncedLog
	withCoordinator(t, Config{HasDurableLog: true, Logger: slog.New(slog.NewTextHandler(&lines, nil))}, func(w *testCoordinator) {
		wantAudited := func(when string, ids ...string) {
			t.Helper()
			synctest.Wait()
			var got []string
			for _, match := range regexp.MustCompile(`call=SubmitJob what=(\S+) .*result=(\S+)`).FindAllStringSubmatch(lines.String(), -1) {
				got = append(got, strings.TrimSuffix(match[1]+" "+match[2], " OK"))
			}
			if !slices.Equal(got, ids) {
				t.Errorf("%s, the audit log has the submissions %q, want %q", when, got, ids)
			}
		}
		f := w.attach("w1", 1)
		request := newWaitingRequest("")
		request.Key = "k"

		ctx, cancel := context.WithCancel(w.ctx)
		w.submitAsync(ctx, request)
		wantAudited("before the job is durable")
		time.Sleep(time.Second)
		id := must.Get(w.client.GetByKey(w.ctx, request.Key, "")).GetId()
		wantAudited("while the call waits", id)
		cancel()
		wantAudited("after the call has broken off", id)

		must.Get(w.client.Cancel(w.ctx, id, ""))
		done := w.submitAsync(w.ctx, request)
		time.Sleep(time.Second)
		wantAudited("while a call waits for the retry that it has started", id, id)
		f.finishNextJob("a\n")
		w.wantResult(<-done, "a\n")

		quick := f.runWaiting(newWaitingRequest("r"), "b\n").GetJob().GetId()
		wantAudited("after a job that shares a log entry with its end", id, id, quick)
	})
}

// syncedLog collects the lines of a logger, and can be read while the logger is in use.
type syncedLog struct {
	mu   sync.Mutex
	text strings.Builder
}

func (l *syncedLog) Write(p []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.Write(p)
}

func (l *syncedLog) String() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.String()
}

func TestSubmitWait_CountsAsWatcher(t *testing.T) {
	// With the smallest memory, a caller may have only 32 calls that are charged for their windows.
	const share = 100
	withCoordinator(t, Config{MaxMemoryBytes: minMemoryBytes, MaxJobWatchers: 2 * share}, func(w *testCoordinator) {
		for round := range 2 { // twice, to check that ended calls release everything
			ctx, cancel := context.WithCancel(w.ctx)
			for i := range share {
				w.submitAsync(ctx, newWaitingRequest(fmt.Sprint(round, i)))
			}
			e := w.wantError("one call too many", (<-w.submitAsync(ctx, newWaitingRequest("refused"))).err, api.Full)
			jobs := must.Get(w.client.Page(w.ctx, &pb.ListJobsRequest{})).GetMatching()
			if !strings.Contains(e.Message, "watch or wait") || int(jobs) != (round+1)*share {
				t.Errorf("got the refusal %q and %d jobs, want %d jobs", e.Message, jobs, (round+1)*share)
			}
			cancel()
			synctest.Wait()
		}
	})
}

func TestSubmitWait_DoesNotWaitForJobThatNeedsItsClient(t *testing.T) {
	for name, change := range map[string]func(*pb.SubmitJobRequest){
		"a read-once result":  func(r *pb.SubmitJobRequest) { r.KeepFor = durationpb.New(0) },
		"an unordered result": func(r *pb.SubmitJobRequest) { r.Spec.Sink = &pb.Sink{Unordered: true} },
		"a stream":            func(r *pb.SubmitJobRequest) { takesAppends(r.Spec) },
		"an upload": func(r *pb.SubmitJobRequest) {
			r.Spec.Source, r.Uploads = nil, []*pb.Upload{{SizeBytes: 1, Sha256: make([]byte, 32)}}
		},
		"a large request": func(r *pb.SubmitJobRequest) {
			r.Spec.Source = &pb.Source{Records: []string{strings.Repeat("x", 100<<10)}}
		},
	} {
		t.Run(name, func(t *testing.T) {
			withCoordinator(t, Config{}, func(w *testCoordinator) {
				request := newWaitingRequest("r")
				change(request)
				done := w.submitAsync(w.ctx, request)
				if len(done) == 0 {
					t.Fatal("the call waits")
				}
				w.wantNoResult(<-done, pb.JobState_JOB_STATE_PLANNING)
			})
		})
	}
}

func TestSubmitWait_RefusesNegativeTime(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		request := newWaitingRequest("r")
		request.Wait = durationpb.New(-time.Second)
		e := w.wantError("a negative wait", (<-w.submitAsync(w.ctx, request)).err, api.Invalid)
		if len(e.Violations) != 1 || e.Violations[0].Field != "wait" {
			t.Errorf("got the violations %v", e.Violations)
		}
	})
}

func TestRun_FallsBackToReadResultForSlowJob(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		ran := make(chan readOutcome, 1)
		go func() {
			data, err := w.client.Run(w.ctx, newSpec(), "")
			ran <- readOutcome{string(data), err}
		}()
		time.Sleep(time.Minute)
		w.attach("w1", 1).finishNextJob("a\n", "b\n")
		if got := <-ran; got != (readOutcome{"a\nb\n", nil}) {
			t.Errorf("Run returned %v", got)
		}

		_, err := w.client.Run(w.ctx, newSpec(func(s *pb.JobSpec) { s.Sink = &pb.Sink{Files: &pb.FileSink{Folder: "/out"}} }), "")
		w.wantError("a job with a sink", err, api.Invalid)
	})
}

func TestRun_SendsUploads(t *testing.T) {
	files := writeUploadFiles(t, "content")
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		ran := make(chan readOutcome, 1)
		go func() {
			data, err := w.client.Run(w.ctx, newSpec(withoutSource), "", api.With(files))
			ran <- readOutcome{string(data), err}
		}()
		w.attach("w1", 1).finishNextJob("a\n")
		if got := <-ran; got != (readOutcome{"a\n", nil}) {
			t.Errorf("Run returned %v", got)
		}
	})
}
