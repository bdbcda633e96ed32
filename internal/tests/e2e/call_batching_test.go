//go:build unix

package e2e

import (
	"strings"
	"sync"
	"testing"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/tests/must"
)

// standInModel replaces examples/docsvc/model.py, which downloads a model.
const standInModel = `import numpy as np

class Embed:
    def __call__(self, texts: list[str]):
        if not all(text.strip() for text in texts):
            raise ValueError("the text is empty")
        return [{"text": text, "vector": np.full(384, len(text), np.float32)} for text in texts]
`

// batchReporter returns each item with the process and the batch in which it ran.
const batchReporter = `import os, time

class Report:
    def __call__(self, items):
        time.sleep(0.005)
        return [{"Item": item, "PID": os.getpid(), "Batch": items} for item in items]
`

// The backfill's items wait for a file that appears only at the end, so it fills every slot throughout.
func TestCall_BatchesConcurrentCallersBesideBackfill(t *testing.T) {
	c := newDeployedCluster(t)
	c.write("code/reporter.py", batchReporter)
	c.write("data/gates.txt", strings.Repeat(c.path("data/open")+"\n", 20))
	p := c.startDeployedWorker(c.binary, "--slots", "2", "--sandbox", "off",
		"--function", "report=reporter:Report?python-batches&processes=2", "--function", "shout=svc.model:shout?processes=2")
	backfill := c.submitAsync("--function", "shout", "--batch", "1", "data/gates.txt")
	c.eventually("the backfill fills every slot", func() bool { return c.worker("w1").GetRunning() == 2 })

	type report struct {
		Item  int
		PID   int
		Batch []int
	}
	client := must.Get(api.Dial(c.serverAddress()))
	defer client.Close()
	reportsByCaller := make([][]report, 50)
	var callers sync.WaitGroup
	for caller := range reportsByCaller {
		callers.Go(func() {
			for range 10 {
				results, err := api.Call[int, report](t.Context(), client, "report", []int{caller})
				if err != nil || results[0].Value.Item != caller {
					t.Errorf("caller %d got %+v and the error %v", caller, results, err)
					return
				}
				reportsByCaller[caller] = append(reportsByCaller[caller], results[0].Value)
			}
		})
	}
	callers.Wait()

	// A caller has one item under way at a time, so each item of a batch belongs to another caller.
	pids, largestBatch := map[int]bool{}, 0
	for _, reports := range reportsByCaller {
		for _, r := range reports {
			pids[r.PID] = true
			largestBatch = max(largestBatch, len(r.Batch))
		}
	}
	if len(pids) != 2 || largestBatch < 5 {
		t.Errorf("the calls ran in the processes %v, in batches of up to %d callers", pids, largestBatch)
	}
	c.write("data/open", "")
	c.awaitJobEnd(backfill, "done")
	c.wantLoads(p, 4)
}
