//go:build unix

package e2e

import (
	"context"
	"fmt"
	"io"
	"sync"
	"testing"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/tests/must"
)

// A service queues five times as many jobs as --keep-jobs, and reads nothing until all of them have ended. The leader
// is killed halfway. The coordinators have their default limits.
func TestClient_ReadsAllQueuedResultsAfterFailover(t *testing.T) {
	const jobs, callers = 5_000, 20
	w := newParallelEnv(t, nil)
	w.binary = functionsBinary
	c := w.newCluster(0, "--log", "error")
	standby := c.startCoordinator("127.0.0.1:0", "127.0.0.1:0", "--join", c.gossipAddress())
	client := must.Get(api.Dial(c.serverAddress() + "," + standby.startupFields["listen"]))
	defer client.Close()
	ctx, cancel := context.WithTimeout(api.WithRetryTimeout(t.Context(), api.RetryForever), 15*time.Minute)
	defer cancel()

	forEachJob := func(call func(i int) error) {
		var calls sync.WaitGroup
		for first := range callers {
			calls.Go(func() {
				for i := first; i < jobs && !t.Failed(); i += callers {
					if err := call(i); err != nil {
						t.Errorf("job %d: %v", i, err)
					}
				}
			})
		}
		calls.Wait()
		if t.Failed() {
			t.FailNow()
		}
	}
	ids := make([]string, jobs)
	awaitEnd := func(i int) (err error) {
		for _, err = range client.Watch(ctx, ids[i]) {
		}
		return err
	}

	forEachJob(func(i int) error {
		job, err := client.Submit(ctx, &pb.JobSpec{
			Source: &pb.Source{Records: []string{fmt.Sprint("record ", i)}},
			Stages: []*pb.Stage{{Processor: &pb.Stage_Function{Function: "same"}}},
		}, "")
		ids[i] = job.GetId()
		return err
	})
	c.startWorker("w1", "--log", "error", "--slots", "4")
	must.OK(t, awaitEnd(jobs/2))
	c.coordinator.kill()
	forEachJob(awaitEnd)

	forEachJob(func(i int) error {
		result, err := client.Result(ctx, ids[i])
		if err != nil {
			return err
		}
		defer result.Close()
		got, err := io.ReadAll(result)
		if want := fmt.Sprintln("record", i); err == nil && string(got) != want {
			return fmt.Errorf("got %q, want %q", got, want)
		}
		return err
	})
}
