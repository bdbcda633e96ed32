package coordinator

import (
	"bytes"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
	"github.com/millrace/millrace/internal/tests/must"
)

// reportDeadLetters reports a lease as done, with the given records as dead letters. The letters' offsets start at n.
func (f *fakeWorker) reportDeadLetters(l *workpb.Lease, n int, records ...string) {
	f.Helper()
	o := newOutcome(l, "")
	o.Class, o.Counters.RecordsSkipped = pb.OutcomeClass_OUTCOME_CLASS_DONE_WITH_SKIPS, int64(len(records))
	var letters [][]byte
	for i, record := range records {
		b, err := proto.Marshal(&pb.DeadLetter{File: "a.csv", Offset: int64(n + i), Content: &pb.DeadLetter_Record{Record: record}, Failure: &pb.Failure{Message: "bad"}})
		must.OK(f, err)
		letters = append(letters, b)
	}
	frames, size := f.compressFrames(letters...), len(slices.Concat(letters...))
	o.DeadLetters = &workpb.Output{Kind: workpb.OutputKind_OUTPUT_KIND_BYTES, Records: int64(len(records)), BatchCount: 1, Bytes: int64(size), InlineData: frames}
	if size > 64<<10 {
		name := jobdata.OutputName(jobdata.DeadLetterRange(l.GetRange()), l.GetFence())
		must.OK(f, f.store.Create(f.ctx, name, bytes.NewReader(frames)))
		o.DeadLetters.Object, o.DeadLetters.ObjectBytes, o.DeadLetters.InlineData = name, int64(len(frames)), nil
	}
	f.report(o)
	if a := f.nextAck(); a.GetRefusalReason() != "" {
		f.Fatalf("the outcome with dead letters was refused: %s", a.GetRefusalReason())
	}
}

// formatDeadLetters lists the offset and the first bytes of each dead letter of a job.
func (w *testCoordinator) formatDeadLetters(client *api.Client, id string) string {
	w.Helper()
	var list strings.Builder
	for letter, err := range client.DeadLetters(w.ctx, id) {
		must.OK(w, err)
		fmt.Fprintf(&list, "%d:%.5s ", letter.GetOffset(), letter.GetRecord())
	}
	return list.String()
}

func allowBadRecords(s *pb.JobSpec) { s.Limits = &pb.Limits{MaxBad: jobspec.NewBadRecordCountLimit(9)} }

// Dead letters can be read while the job runs, and after it has ended in any state. Small letters are kept in the
// ledger, and large letters in the store.
func TestDeadLetters_AreReadableDuringAndAfterJob(t *testing.T) {
	long := strings.Repeat("x", 600_000)
	for _, ends := range []pb.JobState{pb.JobState_JOB_STATE_PARTIAL, pb.JobState_JOB_STATE_FAILED, pb.JobState_JOB_STATE_CANCELLED} {
		t.Run(ends.String(), func(t *testing.T) {
			withCoordinator(t, Config{}, func(w *testCoordinator) {
				f := w.attach("w1", 1)
				id := w.submitReadOnce("", allowBadRecords).GetId()
				if got := w.formatDeadLetters(w.client, id); got != "" {
					t.Errorf("before the first batch: got the dead letters %q, want none", got)
				}
				f.sendCredit(5)
				f.reportPlan(newPlan(4))
				leases := f.nextGrants(4)
				f.reportDeadLetters(leases[0], 1, "one", "two")
				f.reportDeadLetters(leases[1], 3, long, long, long)
				f.reportDeadLetters(leases[2], 6, "six")
				const want = "1:one 2:two 3:xxxxx 4:xxxxx 5:xxxxx 6:six "
				if got := w.formatDeadLetters(w.client, id); got != want {
					t.Errorf("while the job runs: got %q, want %q", got, want)
				}
				w.endJobAs(f, leases[3], id, ends)
				synctest.Wait()
				if got := w.formatDeadLetters(w.client, id); got != want {
					t.Errorf("after the job's end: got %q, want %q", got, want)
				}
				must.OK(w, w.client.DropDeadLetters(w.ctx, id))
				synctest.Wait()
				if got := w.formatDeadLetters(w.client, id); got != "" || len(w.listJobObjects()) > 0 {
					t.Errorf("after the drop: got the dead letters %q and the objects %v, want none", got, w.listJobObjects())
				}
			})
		})
	}
}

// endJobAs makes a job end in the given state, either by cancelling the job or by reporting its last lease.
func (w *testCoordinator) endJobAs(f *fakeWorker, last *workpb.Lease, id string, how pb.JobState) {
	w.Helper()
	switch o := newOutcome(last, ""); how {
	case pb.JobState_JOB_STATE_CANCELLED:
		_, err := w.client.Cancel(w.ctx, id, "")
		must.OK(w, err)
		return
	case pb.JobState_JOB_STATE_FAILED:
		o.Class = pb.OutcomeClass_OUTCOME_CLASS_FATAL
		fallthrough
	default:
		f.report(o)
		w.waitForState(id, how)
	}
}

// A retry hides the dead letters that it reruns. Cancelling the retry brings them back.
func TestDeadLetters_AreHiddenWhileRetried(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		f := w.attach("w1", 1)
		job, err := w.client.Submit(w.ctx, newSpec(allowBadRecords), "")
		must.OK(w, err)
		f.sendCredit(9)
		f.reportPlan(newPlan(2))
		leases := f.nextGrants(2)
		f.reportDeadLetters(leases[0], 1, "can't be read")
		broken := newOutcome(leases[1], "")
		broken.Class = pb.OutcomeClass_OUTCOME_CLASS_BAD_DATA
		f.report(broken)
		f.nextAck()
		// Answer the lease for bisection without any cuts, so the batch can't be split.
		f.completeLease(f.nextGrant(), "")
		f.reportDeadLetters(f.nextGrant(), 2, "breaks the stage")
		w.waitForState(job.GetId(), pb.JobState_JOB_STATE_PARTIAL)
		if got := w.formatDeadLetters(w.client, job.GetId()); got != "1:can't 2:break " {
			t.Errorf("before the retry: got the dead letters %q, want both", got)
		}
		first := f.contexts[leases[0].GetContextDigest()]
		// Forget the job's contexts, as a real worker does when a job ends.
		clear(f.contexts)
		begun, err := w.client.Retry(w.ctx, job.GetId())
		must.OK(w, err)
		if got := begun.GetJob(); got.GetState() != pb.JobState_JOB_STATE_RUNNING || begun.GetRecords() != 1 || got.GetStats().GetCounters().GetRecordsSkipped() != 1 {
			t.Errorf("Retry returned %v, want a running job that retries one record", begun)
		}
		again := f.nextGrant()
		if c := f.contexts[again.GetContextDigest()]; c.GetRetryNumber() != 1 || c.GetDigest() == first.GetDigest() {
			t.Errorf("got the context %v, want a new one for retry 1", c)
		}
		// Repeat the call, as a client would after a lost answer.
		repeated, err := w.client.Retry(w.ctx, job.GetId())
		if must.OK(w, err); repeated.GetRecords() != 1 {
			t.Errorf("the repeated Retry returned %v, want one record", repeated)
		}
		if got := w.formatDeadLetters(w.client, job.GetId()); got != "1:can't " {
			t.Errorf("during the retry: got the dead letters %q, want only the first", got)
		}
		_, err = w.client.Cancel(w.ctx, job.GetId(), "enough")
		must.OK(w, err)
		ended := w.waitForState(job.GetId(), pb.JobState_JOB_STATE_CANCELLED)
		if got := w.formatDeadLetters(w.client, job.GetId()); got != "1:can't 2:break " || !api.HasResult(ended) {
			t.Errorf("after the cancelled retry: got the dead letters %q and the job %v", got, ended)
		}
	})
}

func TestDeadLetters_UnknownJobIsNotFound(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		for _, err := range w.client.DeadLetters(w.ctx, "nonsense") {
			w.wantError("reading", err, api.NotFound)
		}
		w.wantError("dropping", w.client.DropDeadLetters(w.ctx, "nonsense"), api.NotFound)
	})
}

// The next leader keeps the dead letters of a failed job, and deletes its other outputs. A standby
// redirects the client to the leader.
func TestDeadLetters_SurviveFailover(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, net := store.NewMemory(), &fakeNetwork{}
		first := newTestCoordinator(t, net, durableConfig(s, firstAddress))
		f := first.attach("w1", 1)
		id := first.submitReadOnce("", allowBadRecords).GetId()
		f.sendCredit(4)
		f.reportPlan(newPlan(3))
		leases := f.nextGrants(3)
		f.reportDeadLetters(leases[0], 1, "one")
		f.reportDeadLetters(leases[1], 2, strings.Repeat("x", 100_000))
		first.endJobAs(f, leases[2], id, pb.JobState_JOB_STATE_FAILED)
		synctest.Wait()
		// This object simulates the output of a lease that the ledger doesn't know.
		leftover := jobdata.StagePrefix(1, 1) + "late"
		must.OK(first, s.Create(first.ctx, leftover, strings.NewReader("x")))

		second := newTestCoordinator(t, net, durableConfig(s, secondAddress))
		defer second.close()
		time.Sleep(10 * time.Second)
		client := net.dialBoth(t)
		defer client.Close()
		const want = "1:one 2:xxxxx "
		if got := second.formatDeadLetters(client, id); got != want {
			t.Errorf("before the failover: got %q, want %q", got, want)
		}
		first.kill()
		first.close()
		if got := second.formatDeadLetters(client, id); got != want {
			t.Errorf("after the failover: got %q, want %q", got, want)
		}
		synctest.Wait()
		if got := second.listJobObjects(); len(got) != 1 || got[0] == leftover {
			t.Errorf("got the objects %v, want only the dead letters", got)
		}
		report, err := CheckStore(second.ctx, s)
		if must.OK(second, err); len(report.Findings) > 0 {
			t.Errorf("Check found %v, want nothing", report.Findings)
		}
		must.OK(second, s.Delete(second.ctx, second.listJobObjects()[0]))
		if report, err = CheckStore(second.ctx, s); err != nil || len(report.Findings) != 1 {
			t.Errorf("with the object deleted: Check found %v, %v, want one finding", report.Findings, err)
		}
		must.OK(second, client.DropDeadLetters(second.ctx, id))
		if report, err = CheckStore(second.ctx, s); err != nil || len(report.Findings) != 0 {
			t.Errorf("after the drop: Check found %v, %v, want nothing", report.Findings, err)
		}
	})
}
