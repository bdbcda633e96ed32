//go:build unix

package e2e

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/tests/harness"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
)

// The coordinator is killed twice while many submissions wait. It keeps so few ended jobs that a client whose response
// was lost usually finds its job forgotten.
func TestFailover_WaitingSubmissionsRunEachJobOnce(t *testing.T) {
	const clients, kills = 64, 2
	jobs := longtest.Size(600, 2_500)
	c, _ := newQuickEnv(t).newGatedCluster(2, "--keep-jobs", "2")
	client := c.dialAPI()
	ctx, cancel := context.WithTimeout(t.Context(), harness.HangTimeout)
	defer cancel()
	newSpec := func(record string) *pb.JobSpec {
		return &pb.JobSpec{
			Source: &pb.Source{Records: []string{record}, Format: pb.Format_FORMAT_LINES},
			Stages: []*pb.Stage{{Processor: &pb.Stage_Function{Function: "same"}}},
		}
	}

	var started, finished atomic.Int64
	var running sync.WaitGroup
	timeToKill := make(chan struct{}, kills)
	for range clients {
		running.Go(func() {
			for i := started.Add(1); i <= int64(jobs); i = started.Add(1) {
				record, key := fmt.Sprint("record ", i), ""
				if i%2 == 0 {
					key = record
				}
				if got, err := client.Run(ctx, newSpec(record), key); err != nil || string(got) != record+"\n" {
					t.Errorf("job %d: got %q, %v", i, got, err)
				}
				if n := int(finished.Add(1)); n%(jobs/(kills+1)) == 0 && n <= jobs*kills/(kills+1) {
					timeToKill <- struct{}{}
				}
			}
		})
	}
	for range kills {
		<-timeToKill
		c.coordinator.kill()
		c.coordinator = c.startCoordinator(c.serverAddress(), c.gossipAddress())
	}
	running.Wait()

	// Jobs are numbered without gaps, so the next number shows how many have ever existed.
	next := must.Get(client.Submit(ctx, newSpec("next"), "", api.ReadOnce())).GetId()
	if want := fmt.Sprint("-", jobs+1); next[len(next)-len(want):] != want {
		t.Errorf("the job after %d others has the ID %s", jobs, next)
	}
}
