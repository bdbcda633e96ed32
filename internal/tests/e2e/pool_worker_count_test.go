//go:build unix

package e2e

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
)

// slowReducers is a job with a mapper that takes 10 s, and 20 keys whose reducers take 10 s each.
const slowReducers = `
source: {files: [in]}
batch: {partitions: 10}
stages:
  - command: sh -c 'xargs sleep; seq 20'
  - command: sh -c 'while read key; do sleep 10; done'
    exchange: sort
`

// TestPool_RequestsExpectedWorkerCount runs jobs on pools of real processes. Each pool starts and ends with no workers.
// This test only logs how long things take. The ledger's tests check those times, on a virtual clock.
func TestPool_RequestsExpectedWorkerCount(t *testing.T) {
	if os.Getenv("POOL_TESTS") != "full" {
		t.Skip("SKIPPED: runs in make pools")
	}
	t.Parallel()
	const sleep = "--command=xargs sleep"
	// Run all jobs at once. They only sleep, so they don't slow each other down.
	var running sync.WaitGroup
	defer running.Wait()
	for _, row := range []struct {
		name                      string
		files, seconds, max, most int
		job                       []string
	}{
		{"12 files by 60s", 12, 40, 50, 12, []string{"--finish-by=60s", sleep, "in"}},
		{"3 files by 45s", 3, 30, 50, 3, []string{"--finish-by=45s", sleep, "in"}},
		{"reducers by 100s", 1, 10, 6, 6, []string{"--finish-by=100s", "job.yaml"}},
		{"three minutes", 72, 10, 4, 4, []string{sleep, "in"}},
	} {
		running.Go(func() {
			t.Run(row.name, func(t *testing.T) {
				c := &cluster{testEnv: newLongEnv(t, map[string]string{"job.yaml": slowReducers})}
				for i := range row.files {
					c.write(fmt.Sprintf("in/%d.txt", i), fmt.Sprintln(row.seconds))
				}
				c.startProcessPool(row.max)
				c.awaitPoolEmpty(c.submitAsync(row.job...), row.most)
			})
		})
	}
}

// startProcessPool starts a cluster with a pool of local worker processes, each with one slot.
func (c *cluster) startProcessPool(maxWorkers int) {
	launcher, err := filepath.Abs("../../../examples/launcher/local")
	if err != nil {
		c.Fatal(err)
	}
	c.testEnv.extraEnv = append(c.testEnv.extraEnv, "XDG_STATE_HOME="+c.TempDir())
	c.coordinator = c.spawn(millraceBinary, "up", "script", launcher, fmt.Sprint("--max=", maxWorkers), "--slots=1", "--data-root=.", "--listen=127.0.0.1:0")
	c.Cleanup(func() {
		c.coordinator.cmd.Process.Signal(syscall.SIGINT)
		c.awaitExit(c.coordinator, 0)
	})
	c.eventually("the pool is listed", func() bool { return strings.Contains(c.run("workers").stdout, "POOL") })
}

// awaitPoolEmpty waits until a job has ended and all workers have left. It checks the peak number of wanted workers.
func (c *cluster) awaitPoolEmpty(id string, want int) {
	began, lives := time.Now(), map[string]time.Duration{}
	var peakWanted int
	var peakAfter, paid time.Duration
	for range time.Tick(time.Second) {
		list := &pb.ListWorkersResponse{}
		c.runAndDecode(list, "workers")
		pool := list.Pools[0]
		if int(pool.Wanted) > peakWanted {
			peakWanted, peakAfter = int(pool.Wanted), time.Since(began)
		}
		for _, w := range list.Workers {
			if w.State == pb.WorkerState_WORKER_STATE_READY {
				lives[w.Name] = time.Since(w.Attached.AsTime())
			}
		}
		if pool.Wanted+pool.Attached == 0 && api.Ended(c.job(id).State) {
			break
		}
		if time.Since(began) > 10*defaultWaitTimeout || len(lives) == 0 && time.Since(began) > defaultWaitTimeout {
			c.Fatalf("the pool starts no worker, or never gets back to none: %v\n%s", list, c.logs())
		}
	}
	c.awaitJobEnd(id, "done")
	stats := c.job(id).Stats
	if peakWanted != want || stats.Counters.GetRecordsRepeated() > 0 {
		c.Errorf("up to %d workers were wanted, want %d and no repeated record: %v\n%s", peakWanted, want, stats, c.logs())
	}
	for _, life := range lives {
		// Add half a polling interval, because on average a worker has left halfway between two polls.
		paid += life + time.Second/2
	}
	c.Logf("%d workers wanted after %.1f s; done after %.1f s; %.1f %% of the workers' time unused",
		peakWanted, peakAfter.Seconds(), stats.Elapsed.AsDuration().Seconds(), 100-100*stats.SlotTime.Useful.AsDuration().Seconds()/paid.Seconds())
}
