package coordinator

import (
	"fmt"
	"io"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
)

// startKeptJob submits and plans a job with default options, and returns its ID and the leases of its batches.
func (w *testCoordinator) startKeptJob(f *fakeWorker, batches int) (string, []*workpb.Lease) {
	id := must.Get(w.client.Submit(w.ctx, newSpec(), "")).GetId()
	f.sendCredit(uint32(batches) + 1)
	f.reportPlan(newPlan(int64(batches)))
	return id, f.nextGrants(batches)
}

func wantNextBytes(t testing.TB, r io.Reader, want string) {
	t.Helper()
	got := make([]byte, len(want))
	if _, err := io.ReadFull(r, got); err != nil || string(got) != want {
		t.Fatalf("got %q, %v; want %q", got, err, want)
	}
}

// The ledger joins the small outputs of a kept result, so each new output extends a part that was already sent.
func TestFollowResult_SendsEachOutputOnceAcrossFailover(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, net := store.NewMemory(), &fakeNetwork{}
		first := newTestCoordinator(t, net, durableConfig(s, firstAddress))
		defer first.close()
		f := first.attach("w1", 1)
		id, leases := first.startKeptJob(f, 6)
		second := newTestCoordinator(t, net, durableConfig(s, secondAddress))
		defer second.close()
		client := net.dialBoth(t)
		defer client.Close()
		result := must.Get(client.Result(second.ctx, id, api.Following()))
		defer result.Close()

		f.completeLease(leases[0], "a\n")
		wantNextBytes(t, result, "a\n")
		f.completeLease(leases[2], "c\n")
		f.completeLease(leases[1], "b\n")
		wantNextBytes(t, result, "b\nc\n")
		f.report(f.storedOutcome(leases[3], "d\n"))
		f.nextAck()
		f.completeLease(leases[4], "e\n")
		wantNextBytes(t, result, "d\ne\n")

		first.kill()
		must.Get(client.Get(second.ctx, id)) // waits for the takeover
		f = second.attach("w1", 2)
		f.sendCredit(1)
		f.completeLease(f.nextGrant(), "f\n")
		if rest := must.Get(io.ReadAll(result)); string(rest) != "f\n" {
			t.Errorf("got the rest %q, want f", rest)
		}
	})
}

// However late a client starts to follow a failed job, it gets the finished outputs first. A plain read gets none.
func TestFollowResult_SendsFinishedOutputsBeforeFailure(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		f := w.attach("w1", 1)
		id, leases := w.startKeptJob(f, 3)
		f.completeLease(leases[0], "a\n")
		f.completeLease(leases[2], "c\n")
		f.failLease(leases[1])

		got, err := io.ReadAll(must.Get(w.client.Result(w.ctx, id, api.Following())))
		if w.wantError("the followed result", err, api.Failed); string(got) != "a\n" {
			t.Errorf("got %q before the error, want the first output", got)
		}
		chunks, err := w.readChunks(id, nil)
		if w.wantError("the plain read", err, api.Failed); len(chunks) > 0 {
			t.Errorf("a plain read got %v before the error", chunks)
		}
	})
}

// failLease fails a batch in a way that ends its job.
func (f *fakeWorker) failLease(l *workpb.Lease) {
	f.report(&workpb.Outcome{
		Fence: l.GetFence(), Kind: l.GetKind(), Range: l.GetRange(),
		Class: pb.OutcomeClass_OUTCOME_CLASS_FATAL, Failure: &pb.Failure{Message: "broken"},
	})
	f.nextAck()
}

// A query may restart with wider types, even if its submitter could read the result again.
func TestFollowResult_WaitsWhileTypesMayChange(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		f := w.attachWithCredit()
		canReread := jobspec.WithClientOptions(&workpb.ClientOptions{CanReread: true})
		id := must.Get(w.client.Submit(w.ctx, newSpec(withSQLOnly), "", canReread)).GetId()
		read := w.readResultAsync(id, api.Following())
		f.reportPlan(planWithColumnType("BIGINT"))
		leases := f.nextGrants(2)
		f.completeLease(leases[0], "narrow\n")
		synctest.Wait()

		f.requestWidening(leases[1], zipToTextWidening)
		f.reportPlan(planWithColumnType("VARCHAR"))
		for _, lease := range f.nextGrants(2) {
			f.completeLease(lease, "wide\n")
		}
		if got := <-read; got.err != nil || got.data != "wide\nwide\n" {
			t.Errorf("got %q, %v; want only the rows of the second run", got.data, got.err)
		}
	})
}

// With default limits, one user may have 256 readers, and 512 calls of the usual size.
func TestReadResult_WaitingCallsAreNoReaders(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		f := w.attach("w1", 1)
		finished := w.runJob(f, 1, func(int64) string { return "finished" }).GetId()
		id, leases := w.startKeptJob(f, 2)

		var reads []<-chan readOutcome
		for i := range longtest.Size(200, 600) {
			reads = append(reads, w.readResultAsync(id), w.readResultAsync(id, api.Following()))
			must.Get(pb.NewJobServiceClient(w.conn).ReadLogs(w.ctx, &pb.ReadLogsRequest{Id: id, Follow: true}))
			if i%20 == 19 {
				synctest.Wait() // only so many calls may wait for admission at one time
			}
		}
		f.completeLease(leases[0], "a\n")
		synctest.Wait() // the followers have had their first output, and wait again
		if got := w.readResult(finished); got != "finished" {
			t.Errorf("got %q for the finished job", got)
		}

		f.completeLease(leases[1], "b\n")
		for _, read := range reads {
			if got := <-read; got.err != nil || got.data != "a\nb\n" {
				t.Fatalf("got %q, %v", got.data, got.err)
			}
		}
	})
}

// A client that doesn't read keeps its turn. Another call waits for it, but not forever.
func TestReadResult_WaitsForItsTurn(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := &fakeNetwork{}
		w := newTestCoordinator(t, net, Config{MaxResultReaders: 1})
		defer w.close()
		f, client := w.attach("w1", 1), w.dialWithSmallWindow(net)
		defer client.Close()
		id, leases := w.startKeptJob(f, 1)
		f.report(f.storedOutcome(leases[0], largeOutput))
		f.nextAck()

		stalled := must.Get(client.Result(w.ctx, id))
		w.wantError("a read behind a stalled read", (<-w.readResultAsync(id)).err, api.Full)

		read := w.readResultAsync(id)
		synctest.Wait()
		must.Get(io.ReadAll(stalled))
		if got := <-read; got.err != nil || got.data != largeOutput {
			t.Errorf("got %d bytes, %v, once the other read had ended", len(got.data), got.err)
		}
	})
}

func TestUnreadResult_IsKeptAndRefusesNewJobs(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, net := store.NewMemory(), &fakeNetwork{}
		start := func(address string) *testCoordinator {
			config := durableConfig(s, address)
			config.MaxEndedJobs = 2
			config.MaxJobs = 20 // of which one user may have half
			return newTestCoordinator(t, net, config)
		}
		first := start(firstAddress)
		defer first.close()
		f := first.attach("w1", 1)
		var ids []string
		for i := range 9 {
			ids = append(ids, first.runJob(f, 1, func(int64) string { return fmt.Sprint(i) }).GetId())
		}
		failed, leases := first.startKeptJob(f, 1)
		f.failLease(leases[0])

		// Neither a preview nor a status counts as reading.
		must.Get(io.ReadAll(must.Get(first.client.AllowStale().Result(first.ctx, ids[0]))))
		synctest.Wait()
		first.kill()
		w := start(secondAddress)
		defer w.close()
		client := net.dialBoth(t)
		defer client.Close()
		must.Get(client.Get(w.ctx, ids[0])) // waits for the takeover
		_, err := w.client.Submit(w.ctx, newSpec(), "")
		for _, wayOut := range []string{"ReadResult", "RemoveJob", "keep_for"} {
			if message := w.wantError("one job too many", err, api.Full).Message; !strings.Contains(message, wayOut) {
				t.Errorf("%q doesn't mention %s", message, wayOut)
			}
		}
		toFolder := func(s *pb.JobSpec) { s.Sink = &pb.Sink{Files: &pb.FileSink{Folder: "/out"}} }
		must.Get(w.client.Submit(w.ctx, newSpec(toFolder), ""))

		for i, id := range ids {
			if got := w.readResult(id); got != fmt.Sprint(i) {
				t.Errorf("result %d is %q", i, got)
			}
		}
		w.wantError("the failed job", (<-w.readResultAsync(failed)).err, api.Failed)
		synctest.Wait()
		must.Get(w.client.Submit(w.ctx, newSpec(), ""))
		_, err = w.client.Get(w.ctx, ids[0])
		w.wantError("a job whose result was read", err, api.NotFound)
	})
}

func TestFollowResult_StaleReadGetsOnlyDurableOutputs(t *testing.T) {
	withCoordinator(t, durableConfig(slowWriteStore{store.NewMemory()}, firstAddress), func(w *testCoordinator) {
		f := w.attach("w1", 1)
		id, leases := w.startKeptJob(f, 2)
		f.report(newOutcome(leases[0], "a\n"))
		synctest.Wait() // the leader has the output, and is writing it to the log

		entries := w.countLogEntries()
		wantNextBytes(t, must.Get(w.client.AllowStale().Result(w.ctx, id, api.Following())), "a\n")
		if w.countLogEntries() == entries {
			t.Error("the output arrived before its log entry was written")
		}
	})
}
