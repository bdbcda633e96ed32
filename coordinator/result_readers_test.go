package coordinator

import (
	"bytes"
	"context"
	"io"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/rpc"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
	"github.com/millrace/millrace/internal/tests/must"
)

// largeOutput is larger than the buffers of a narrow connection (see dialWithSmallWindow).
var largeOutput = strings.Repeat("x", 399_999) + "\n"

const largeBatches = 4

// dialWithSmallWindow returns a client that knows both coordinators. Its connections have small buffers, which hold
// little unread data.
func (w *testCoordinator) dialWithSmallWindow(net *fakeNetwork) *api.Client {
	client, err := api.Dial(firstAddress+","+secondAddress, api.WithGRPC(net.options()...), api.WithGRPC(grpc.WithStaticStreamWindowSize(64<<10)))
	must.OK(w, err)
	return client
}

// runLargeJob runs a job that expires two seconds after its end. Its result and its dead letters
// are objects in the store, and its last batch can be retried.
func (w *testCoordinator) runLargeJob(f *fakeWorker) (id string) {
	job, err := w.client.Submit(w.ctx, newSpec(func(s *pb.JobSpec) { s.Limits = &pb.Limits{MaxBad: jobspec.NewBadRecordCountLimit(99)} }), "", api.KeepFor(2*time.Second))
	must.OK(w, err)
	f.sendCredit(20)
	f.reportPlan(newPlan(2*largeBatches + 1))
	leases := f.nextGrants(2*largeBatches + 1)
	for i := range largeBatches {
		f.report(f.storedOutcome(leases[2*i], largeOutput))
		f.nextAck()
		f.reportDeadLetters(leases[2*i+1], 2*i, largeOutput, largeOutput)
	}
	broken := newOutcome(leases[2*largeBatches], "")
	broken.Class = pb.OutcomeClass_OUTCOME_CLASS_BAD_DATA
	f.report(broken)
	f.nextAck()
	// Answer the lease for bisection without any cuts, so the batch can't be split.
	f.completeLease(f.nextGrant(), "")
	f.reportDeadLetters(f.nextGrant(), 2*largeBatches, "breaks the stage")
	w.waitForState(job.GetId(), pb.JobState_JOB_STATE_PARTIAL)
	return job.GetId()
}

// slowReads has a function for each way of reading a large job's data. Each function calls the callback pause
// after it has received the first data. It returns an error unless it then gets all of the remaining data.
var slowReads = map[string]func(ctx context.Context, client *api.Client, id string, pause func()) error{
	"result": func(ctx context.Context, client *api.Client, id string, pause func()) error {
		r, err := client.Result(ctx, id)
		if err != nil {
			return err
		}
		defer r.Close()
		pause()
		_, err = io.CopyN(io.Discard, r, int64(largeBatches*len(largeOutput)))
		return err
	},
	"dead letters": func(ctx context.Context, client *api.Client, id string, pause func()) error {
		n := 0
		for _, err := range client.DeadLetters(ctx, id) {
			if err != nil {
				return err
			}
			if n++; n == 1 {
				pause()
			}
		}
		if n != 2*largeBatches+1 {
			return io.ErrUnexpectedEOF
		}
		return nil
	},
}

func TestReadResult_SlowReaderGetsDataOrClearError(t *testing.T) {
	type cluster struct {
		first, second *testCoordinator
		worker        *fakeWorker
		id            string
	}
	retry := func(c cluster) {
		_, err := c.first.client.Retry(c.first.ctx, c.id)
		must.OK(c.first, err)
		c.worker.completeLease(c.worker.nextGrant(), "mended")
	}
	for name, test := range map[string]struct {
		meanwhile func(cluster)
		want      string // text expected in the error; empty if there must be no error
	}{
		"the keep time ends":     {func(cluster) { time.Sleep(30 * time.Minute) }, ""},
		"a failover":             {func(c cluster) { time.Sleep(30 * time.Minute); c.first.kill(); time.Sleep(10 * time.Minute) }, ""},
		"a retry and a failover": {func(c cluster) { retry(c); c.first.kill() }, "while you were reading"},
		"a removal":              {func(c cluster) { must.OK(c.first, c.first.client.Remove(c.first.ctx, c.id)) }, "it was removed"},
	} {
		for way, read := range slowReads {
			t.Run(name+"/"+way, func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					s, net := store.NewMemory(), &fakeNetwork{}
					c := cluster{first: newTestCoordinator(t, net, durableConfig(s, firstAddress))}
					defer c.first.close()
					c.worker = c.first.attach("w1", 1)
					c.id = c.first.runLargeJob(c.worker)
					c.second = newTestCoordinator(t, net, durableConfig(s, secondAddress))
					defer c.second.close()
					client := c.first.dialWithSmallWindow(net)
					defer client.Close()
					err := read(c.first.ctx, client, c.id, func() { synctest.Wait(); test.meanwhile(c); synctest.Wait() })
					if (err == nil) != (test.want == "") || err != nil && !strings.Contains(err.Error(), test.want) {
						t.Errorf("got the error %v, want %q", err, test.want)
					}
					time.Sleep(16 * time.Minute)
					if left := c.second.listJobObjects(); len(left) > 0 {
						t.Errorf("long after the read, the store has %v", left)
					}
				})
			})
		}
	}
}

func TestDeadLetters_DropFailsOngoingRead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := &fakeNetwork{}
		w := newTestCoordinator(t, net, Config{})
		defer w.close()
		id, client := w.runLargeJob(w.attach("w1", 1)), w.dialWithSmallWindow(net)
		defer client.Close()
		err := slowReads["dead letters"](w.ctx, client, id, func() {
			must.OK(w, w.client.DropDeadLetters(w.ctx, id))
			synctest.Wait()
		})
		w.wantError("the read", err, api.Conflict)
	})
}

func TestJobRestart_FailsResumedRead(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		f := w.attachWithCredit()
		job, err := w.client.Submit(w.ctx, newSpec(withSQLOnly), "", api.ReadOnce(), jobspec.WithClientOptions(&workpb.ClientOptions{CanReread: true}))
		must.OK(w, err)
		f.reportPlan(planWithColumnType("BIGINT"))
		leases := f.nextGrants(2)
		stream, err := pb.NewJobServiceClient(w.conn).ReadResult(w.ctx, &pb.ReadResultRequest{Id: job.GetId()})
		must.OK(w, err)
		header, err := stream.Recv()
		must.OK(w, err)
		f.requestWidening(leases[1], zipToTextWidening)
		_, err = w.readChunks(job.GetId(), header.GetResumeToken())
		w.wantError("the resumed read", err, api.Stale)
	})
}

// A read-once result was sent in full, and its client then reads it again, slowly. The result must stay until the
// second read has ended.
func TestReadOnceResult_IsKeptDuringSecondRead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := &fakeNetwork{}
		w := newTestCoordinator(t, net, Config{})
		defer w.close()
		f, client := w.attachWithCredit(), w.dialWithSmallWindow(net)
		defer client.Close()
		job, err := w.client.Submit(w.ctx, newSpec(), "", api.ReadOnce())
		must.OK(w, err)
		f.runLargeBatches()
		w.readResult(job.GetId())
		must.OK(w, slowReads["result"](w.ctx, client, job.GetId(), func() { time.Sleep(2 * resumeGracePeriod) }))
	})
}

// runLargeBatches plans a job, and finishes each of its batches with a large output.
func (f *fakeWorker) runLargeBatches() {
	f.reportPlan(newPlan(largeBatches))
	for _, lease := range f.nextGrants(largeBatches) {
		f.report(f.storedOutcome(lease, largeOutput))
		f.nextAck()
	}
}

// A client starts to wait for the result, and the job then restarts with wider types. The waiting reader must
// still keep the job from expiring.
func TestJobRestart_WaitingResultReaderKeepsJobFromExpiring(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := &fakeNetwork{}
		w := newTestCoordinator(t, net, Config{})
		defer w.close()
		f, client := w.attachWithCredit(), w.dialWithSmallWindow(net)
		defer client.Close()
		job, err := w.client.Submit(w.ctx, newSpec(withSQLOnly), "", api.KeepFor(2*time.Second))
		must.OK(w, err)
		read := make(chan error, 1)
		go func() { read <- slowReads["result"](w.ctx, client, job.GetId(), func() { time.Sleep(time.Hour) }) }()
		synctest.Wait()
		f.reportPlan(planWithColumnType("BIGINT"))
		f.requestWidening(f.nextGrants(2)[1], zipToTextWidening)
		f.runLargeBatches()
		must.OK(w, <-read)
	})
}

// The durations below are exact, because the test's clock advances only while every goroutine is blocked.
func TestReadLogs_FollowEndsAfterWorkersFlush(t *testing.T) {
	for _, c := range []struct {
		name         string
		followsEarly bool
		confirms     string
		want         time.Duration
	}{
		{"follows a running job", true, "w1", 0},
		{"follows an ended job", false, "w1", 0},
		{"only an uninvolved worker confirms", true, "idle", logFlushTimeout},
	} {
		withCoordinator(t, Config{}, func(w *testCoordinator) {
			fleet := map[string]*fakeWorker{"w1": w.attach("w1", 1), "idle": w.attach("idle", 1)}
			f := fleet["w1"]
			id := w.submitReadOnce("").GetId()
			f.sendCredit(2)
			f.reportPlan(newPlan(1))
			read := make(chan int, 1)
			follow := func() {
				pages := 0
				for _, err := range w.client.Logs(w.ctx, id, true) {
					if err != nil {
						w.Errorf("%s: %v", c.name, err)
					}
					pages++
				}
				read <- pages
			}
			if c.followsEarly {
				go follow()
				synctest.Wait()
			}
			f.completeLease(f.nextGrant(), "a")
			w.waitForState(id, pb.JobState_JOB_STATE_DONE)
			ended := time.Now()
			if !c.followsEarly {
				go follow()
			}
			synctest.Wait()
			page := jobdata.EncodeSingleFrame(model.MustMarshal(&pb.LogPage{Entries: []*pb.LogEntry{{Worker: "w1"}}}))
			must.OK(w, w.store.Create(w.ctx, jobdata.ProgramLogPrefix(1)+"page", bytes.NewReader(page)))
			fleet[c.confirms].send(&workpb.SessionRequest{LogFlushedJobs: []uint64{1, 1, 99}})
			if pages := <-read; pages != 1 || time.Since(ended) != c.want {
				w.Errorf("%s: got %d pages after %v, want 1 after %v", c.name, pages, time.Since(ended), c.want)
			}
		})
	}
}

func TestReadLogs_JobRemovalFailsOngoingRead(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		id := w.submitReadOnce("").GetId()
		// This worker never flushes its log, so the read is still open when the job is removed.
		f := w.attach("w1", 1)
		f.sendCredit(1)
		f.nextGrant()
		page := jobdata.EncodeSingleFrame(model.MustMarshal(&pb.LogPage{Entries: []*pb.LogEntry{{Worker: "w1"}}}))
		must.OK(w, w.store.Create(w.ctx, jobdata.ProgramLogPrefix(1)+"page", bytes.NewReader(page)))
		var last error
		for _, last = range w.client.Logs(w.ctx, id, true) {
			if last == nil {
				_, err := w.client.Cancel(w.ctx, id, "")
				must.OK(w, err)
				must.OK(w, w.client.Remove(w.ctx, id))
			}
		}
		w.wantError("the read", last, api.NotFound)
	})
}

func TestStaleRead_WritesNoLogEntry(t *testing.T) {
	withCoordinator(t, durableConfig(store.NewMemory(), firstAddress), func(w *testCoordinator) {
		id := w.submitReadOnce("").GetId()
		for name, read := range map[string]func(*api.Client) (any, error){
			"Get":  func(c *api.Client) (any, error) { return c.Get(w.ctx, id) },
			"List": func(c *api.Client) (any, error) { return c.List(w.ctx, 0) },
			"Explain": func(c *api.Client) (any, error) {
				if c == w.client {
					return rpc.ExplainJob(w.ctx, c, id)
				}
				return rpc.GetWaitReasons(w.ctx, c, id)
			},
			"Fleet": func(c *api.Client) (any, error) { return c.Fleet(w.ctx) },
		} {
			for client, want := range map[*api.Client]int{w.client: 1, w.client.AllowStale(): 0} {
				before := w.countLogEntries()
				_, err := read(client)
				must.OK(w, err)
				if got := w.countLogEntries() - before; got != want {
					t.Errorf("%s wrote %d log entries, want %d", name, got, want)
				}
			}
		}
	})
}
