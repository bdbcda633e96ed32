//go:build unix

package e2e

import (
	"context"
	"fmt"
	"io"
	"sync"
	"sync/atomic"
	"syscall"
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

// A frozen coordinator finds thousands of reads in its socket when it wakes up, as a new leader does. The reads use the
// generated stub, which repeats nothing.
func TestFailover_BurstOfReadsIsNotRefused(t *testing.T) {
	const reads = 3_000
	c, g := newQuickEnv(t).newGatedCluster(1, "--max-memory", "2GiB", "--lease", "10m")
	id := c.submitGatedJob("line", 1)
	held := g.nextCall()
	client := c.dialAPI()
	must.Get(client.Get(t.Context(), id))

	must.OK(t, c.coordinator.cmd.Process.Signal(syscall.SIGSTOP))
	var streams []pb.JobService_ReadResultClient
	for range reads {
		streams = append(streams, must.Get(pb.NewJobServiceClient(client.Conn()).ReadResult(t.Context(), &pb.ReadResultRequest{Id: id})))
	}
	must.OK(t, c.coordinator.cmd.Process.Signal(syscall.SIGCONT))
	must.Get(client.Get(t.Context(), id)) // this call follows the reads, so they arrive before the job ends
	held.pass()

	outcomes := map[string]int{}
	for _, stream := range streams {
		result := ""
		chunk, err := stream.Recv()
		for ; err == nil; chunk, err = stream.Recv() {
			result += string(chunk.GetData())
		}
		if err != io.EOF {
			result = err.Error()
		}
		outcomes[result]++
	}
	if outcomes[numberedLines("line", 1)[0]+"\n"] != reads {
		t.Errorf("got the outcomes %v, want only results", outcomes)
	}
}
