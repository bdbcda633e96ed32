package coordinator

import (
	"io"
	"testing"
	"testing/synctest"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/cluster/relay"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/must"
)

func newLeaseProof(worker string, l *workpb.Lease) *workpb.LeaseProof {
	return &workpb.LeaseProof{Worker: worker, Fence: l.GetFence(), Kind: l.GetKind(), Range: l.GetRange()}
}

func TestRelay_RequiresLiveStreamLease(t *testing.T) {
	withCoordinator(t, Config{LeaseSigningKeys: staticLeaseKeys("key")}, func(w *testCoordinator) {
		f := w.attach("w", 1)
		f.sendCredit(9)
		w.submitReadOnce("")
		f.reportPlan(newPlan(1))
		_, err := relay.Connect(w.ctx, w.conn, newLeaseProof("w", f.nextGrant()))
		w.wantError("a batch's lease", err, api.NotFound)

		w.submitReadOnce("", func(s *pb.JobSpec) {
			s.Source, s.Follow, s.Sink = &pb.Source{Files: []string{"/in"}}, &pb.Follow{}, &pb.Sink{Files: &pb.FileSink{Folder: "/out"}}
		})
		p := newPlan(9)
		p.Stages[0].Cut = &workpb.CutPolicy{Rule: workpb.CutRule_CUT_RULE_RECORDS, Size: 1, Serial: true}
		f.reportPlan(p)
		drives := f.nextGrant()
		f.send(&workpb.SessionRequest{Heartbeat: &workpb.Heartbeat{Progress: []*workpb.Progress{{Fence: drives.Fence, Stream: &pb.StreamStatus{WantedSlots: 2}}}}})
		executes := f.nextGrant()
		_, err = relay.Connect(w.ctx, w.conn, newLeaseProof("thief", executes))
		w.wantError("another worker's lease", err, api.Forbidden)

		go func() {
			if driver, err := relay.Connect(w.ctx, w.conn, newLeaseProof("w", drives)); err == nil {
				io.WriteString(driver, "a bundle")
				io.ReadAll(driver)
				driver.Close()
			}
		}()
		executor, err := relay.Connect(w.ctx, w.conn, newLeaseProof("w", executes))
		must.OK(w, err)
		defer executor.Close()
		synctest.Wait()
		all := w.c.config.MaxMemoryBytes / memoryBudgetCount
		if w.c.dataTransferMemory.TryAcquire("test", all) {
			w.Error("the connection is not charged")
		}
		f.completeLease(executes, "")
		got, err := io.ReadAll(executor)
		if w.wantError("a connection that outlives its lease", err, api.NotFound); string(got) != "a bundle" {
			w.Errorf("got %q", got)
		}
		if !w.c.dataTransferMemory.TryAcquire("test", all) {
			w.Error("the connection is still charged")
		}
	})
}
