//go:build unix

package e2e

import (
	"context"
	"flag"
	"fmt"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
)

var frozenWorkers = flag.Int("frozen-workers", 0, "the number of workers in TestWorker_FrozenFleetRecoversWithinAMinute")

// All workers are frozen in the middle of a batch, for so long that their sessions end and gossip reports them dead.
// Then they wake at the same moment. They must all be ready within a minute, and their job must be exact.
func TestWorker_FrozenFleetRecoversWithinAMinute(t *testing.T) {
	workers := *frozenWorkers
	if workers == 0 {
		t.Skip("SKIPPED: it runs in make fleet")
	}
	c, g := newGatedCluster(t, 0)
	for i := range workers {
		c.startWorker(fmt.Sprint("w", i), "--log", "info")
	}
	allReady := func() bool { return c.countReadyWorkers() == workers }
	c.eventually("all workers are ready", allReady)
	id := c.submitGatedJob("line", 10*workers)
	var held []*gatedCall
	for range workers {
		held = append(held, g.nextCall())
	}

	for name := range c.members {
		c.signalWorker(name, syscall.SIGSTOP)
	}
	time.Sleep(time.Minute)
	if ready := c.countReadyWorkers(); ready > 0 {
		t.Errorf("%d frozen workers are still ready", ready)
	}
	woken := time.Now()
	for name := range c.members {
		c.signalWorker(name, syscall.SIGCONT)
	}
	c.waitTimeout = time.Minute - time.Since(woken)
	c.eventually("all workers are ready within a minute", allReady)
	t.Logf("%d workers were ready after %v", workers, time.Since(woken).Round(100*time.Millisecond))

	c.waitTimeout = defaultWaitTimeout
	for _, q := range held {
		q.pass()
	}
	g.open()
	c.wantNumberedResult(id, "line", 10*workers)
	lines := 0
	for _, p := range c.members {
		lines += strings.Count(p.log.String(), "\n")
	}
	t.Logf("their logs have %d lines", lines)
}

// countReadyWorkers returns the number of workers that can take batches.
func (c *cluster) countReadyWorkers() (ready int) {
	c.Helper()
	fleet := callCoordinator(c, func(ctx context.Context, client *api.Client) (*pb.ListWorkersResponse, error) {
		return client.Fleet(ctx)
	})
	for _, w := range fleet.GetWorkers() {
		if w.GetState() == pb.WorkerState_WORKER_STATE_READY {
			ready++
		}
	}
	return ready
}
