package e2e

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/fieldmaskpb"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
)

const pacedItemCount = 400

// loggingModel is a Python class that logs to a file when it is loaded, and to another for each call.
const loggingModel = `import os
def log(name, text):
    with open(os.path.join(os.environ["DIR"], name), "a") as f:
        f.write(text + "\n")
class Model:
    def __init__(self): log("loads", "loaded")
    def __call__(self, line):
        log("starts", line)
        return line
`

// newPacedCluster starts a cluster whose worker can read the numbers up to pacedItemCount, and returns their text.
func newPacedCluster(t *testing.T) (c *cluster, numbers string) {
	for i := range pacedItemCount {
		numbers += fmt.Sprintf("%d\n", i)
	}
	c = newParallelEnv(t, map[string]string{"n.txt": numbers, "f.py": loggingModel, "starts": ""}).newCluster(0)
	c.startWorker("w1", "--sandbox", "off", "--python-env", "default="+realPython(t))
	return c, numbers
}

func (c *cluster) update(id string, flags ...string) {
	c.Helper()
	c.wantSuccess(c.run(append([]string{"update", id}, flags...)...), id+"\n")
}

func (c *cluster) awaitBatchesDone(id string, count int64) *pb.JobStats {
	c.Helper()
	var stats *pb.JobStats
	c.eventually(fmt.Sprintf("%d batches are done", count), func() bool {
		stats = c.job(id).GetStats()
		return stats.GetBatchesDone() >= count
	})
	return stats
}

func (c *cluster) killAndRestartCoordinator() {
	c.Helper()
	c.coordinator.kill()
	c.coordinator = c.startCoordinator(c.serverAddress(), c.gossipAddress())
	c.awaitWorkerReady("w1")
}

func (c *cluster) wantEachItemStartedOnce(numbers string) {
	c.Helper()
	if got := slices.Sorted(strings.Lines(c.read("starts"))); !slices.Equal(got, slices.Sorted(strings.Lines(numbers))) {
		c.Errorf("%d items were started, want each of %d once", len(got), pacedItemCount)
	}
}

// The test asserts only lower bounds on times, so a slow machine can't fail it.
func TestUpdate_PaceFollowsTheDelay(t *testing.T) {
	needSQL(t)
	for kind, step := range map[string][]string{
		"query":    {"--sql", "SELECT line FROM input", "--format", "lines", "--output-format", "lines"},
		"program":  {"--shell", "--command", `tee -a "$DIR/starts"`},
		"function": {"--python", "f.py:Model", "--output-format", "lines"},
	} {
		t.Run(kind, func(t *testing.T) {
			c, numbers := newPacedCluster(t)
			if kind != "query" {
				step = append(step, "--env", "DIR="+c.dir)
			}
			id := c.submitAsync(append(step, "--batch", "2", "--delay", "500ms", "n.txt")...)
			if delay := c.awaitBatchesDone(id, 3).GetDelayTime().AsDuration(); delay < 500*time.Millisecond {
				t.Errorf("batches start %v apart, want at least 500ms", delay)
			}

			// Slow the job down, so that it stands still, even under a new coordinator.
			c.update(id, "--delay", "1h")
			c.eventually("no batch runs", func() bool { return c.job(id).GetStats().GetBatchesRunning() == 0 })
			done := c.job(id).GetStats().GetBatchesDone()
			c.killAndRestartCoordinator()
			if reasons := c.waitReasons(id); !strings.Contains(reasons, "(--delay)") {
				t.Errorf("the job waits because %q, want its delay", reasons)
			}
			if now := c.job(id).GetStats().GetBatchesDone(); now != done {
				t.Errorf("%d batches ran during the delay", now-done)
			}

			// Speed it up.
			c.update(id, "--delay", "300ms")
			if delay := c.awaitBatchesDone(id, done+3).GetDelayTime().AsDuration(); delay < 300*time.Millisecond {
				t.Errorf("batches start %v apart, want at least 300ms", delay)
			}

			// Slow it down again, so that it ends only if the API removes the delay.
			c.update(id, "--delay", "1h")
			callCoordinator(c, func(ctx context.Context, client *api.Client) (*pb.Job, error) {
				return client.Update(ctx, &pb.UpdateJobRequest{Id: id, UpdateMask: &fieldmaskpb.FieldMask{Paths: []string{"batch.delay"}}})
			})
			c.wantSuccess(c.run("result", "-q", "--output-format", "lines", id), numbers)
			if stats := c.job(id).GetStats(); stats.GetRetries() != 0 || stats.GetWasted() != 0 {
				t.Errorf("batches were repeated: %v", stats)
			}
			if kind != "query" {
				c.wantEachItemStartedOnce(numbers)
			}
		})
	}
}

// The whole input is one batch, which therefore runs across all changes.
func TestUpdate_RunningBatchFollowsTheRate(t *testing.T) {
	c, numbers := newPacedCluster(t)
	id := c.submitAsync("--python", "f.py:Model", "--env", "DIR="+c.dir, "--batch", "1/1", "--rate", "1/h", "n.txt")
	startedItems := func() int { return strings.Count(c.read("starts"), "\n") }
	c.eventually("the first item starts", func() bool { return startedItems() == 1 })

	c.update(id, "--rate", "5/s")
	c.eventually("more items start", func() bool { return startedItems() > 3 })
	c.update(id, "--rate", "1/h")
	c.killAndRestartCoordinator()
	c.update(id, "--rate", "0")

	c.wantSuccess(c.run("result", "-q", "--output-format", "lines", id), numbers)
	c.wantEachItemStartedOnce(numbers)
}

func TestUpdate_NewLimitsReachLoadedModel(t *testing.T) {
	c, _ := newPacedCluster(t)
	id := c.submitAsync("--python", "f.py:Model", "--env", "DIR="+c.dir, "--batch", "2", "--delay", "1h", "n.txt")
	c.awaitBatchesDone(id, 1)

	// The next batch makes one call, and waits an hour for the second.
	callCoordinator(c, func(ctx context.Context, client *api.Client) (*pb.Job, error) {
		return client.Update(ctx, &pb.UpdateJobRequest{Id: id, Changes: &pb.JobSpec{
			Priority: -1,
			Batch:    &pb.Batching{Delay: durationpb.New(0)},
			Limits:   &pb.Limits{Concurrency: 1, BatchTimeout: durationpb.New(time.Hour), Rate: &pb.Rate{Calls: 1, Per: durationpb.New(time.Hour)}},
		}})
	})
	c.eventually("the third item starts", func() bool { return strings.Count(c.read("starts"), "\n") >= 3 })
	c.wantExit(c.run("update", id, "--batch", "10"), 2, "", "the batch size is part of the job's plan")
	if starts := c.read("starts"); starts != "0\n1\n2\n" {
		t.Errorf("the new rate has allowed the items %q", starts)
	}

	c.update(id, "--rate", "0", "--timeout", "0", "-j", "0")
	c.awaitJobEnd(id, "done")
	if loads := c.read("loads"); loads != "loaded\n" {
		t.Errorf("the model was loaded %d times, want once", strings.Count(loads, "\n"))
	}
}

// A retry of dead letters plans the job again, and must arrive at the same stages as the first plan.
func TestUpdate_DeadLettersStayRetriable(t *testing.T) {
	needPython(t, "pyarrow")
	c, _ := newPacedCluster(t)
	c.write("g.py", "import os\ndef check(t):\n    assert 'OK' in os.environ or '399' not in t.column(0).to_pylist()\n    return t\n"+
		"def same(r): return r\n")
	id := c.submitAsync("--delay", "1h", "--batch", "100", "--retries", "0", "--max-bad", "10",
		"--python", "g.py:check", "--python-batches", "--python", "g.py:same", "n.txt", "-o", "out/")
	c.awaitBatchesDone(id, 1)
	c.update(id, "--step", "2", "--rate", "100000/s", "--delay", "0")
	c.awaitJobEnd(id, "partial")

	c.run("retry", id, "--env", "OK=1")
	c.awaitJobEnd(id, "done")
}
