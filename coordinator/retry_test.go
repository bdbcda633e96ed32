package coordinator

import (
	"testing"
	"testing/synctest"

	pb "github.com/millrace/millrace/api/millracev1"
)

// The outputs of a cancelled job stay until the job is removed, in the store and in its sink.
func TestOutputsAreKeptForARetry(t *testing.T) {
	inWorld(t, Config{}, func(w *world) {
		f := w.attach("w1", 1)
		job, err := w.client.Submit(w.ctx, spec(func(s *pb.JobSpec) { s.Sink = &pb.Sink{Files: &pb.FileSink{Folder: "/out"}} }), "")
		w.must(err)
		id := job.GetId()
		f.credit(10)
		f.plan(planOf(2))
		f.report(f.stored(f.grant(), "x"))
		f.ack()
		_, err = w.client.Cancel(w.ctx, id, "")
		w.must(err)
		f.receiveUntil(func() bool { return len(f.received.StoppedJobs) == 1 })
		synctest.Wait()
		if len(f.received.EndedJobs) > 0 || len(w.objects()) != 1 {
			t.Errorf("ended jobs: %v; objects: %v", f.received.EndedJobs, w.objects())
		}
		w.must(w.client.Remove(w.ctx, id))
		f.receiveUntil(func() bool { return len(f.received.EndedJobs) == 1 })
		synctest.Wait()
		if left := w.objects(); len(left) > 0 {
			t.Errorf("objects remain in the store: %v", left)
		}
	})
}
