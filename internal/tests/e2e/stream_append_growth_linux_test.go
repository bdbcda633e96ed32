package e2e

import (
	"context"
	"flag"
	"os"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/tests/must"
)

var steadyLoad = flag.Bool("steady-load", false, "run a stream under steady load for ten minutes")

// attachedStream is a stream of the function "same", whose results are read and confirmed in the background.
type attachedStream struct {
	client      *api.Client
	jobID       string
	resultBytes atomic.Int64
}

// startAttachedStream starts a cluster and a stream that has no sink.
func startAttachedStream(w *testEnv, jobFile string) (*cluster, *attachedStream) {
	w.binary = functionsBinary
	c := w.newCluster(0, "--log", "info")
	c.startWorker("w1", "--log", "info")
	s := &attachedStream{client: must.Get(api.Dial(c.serverAddress()))}
	job, err := s.client.Submit(w.Context(), must.Get(jobspec.ParseJob([]byte(jobFile), "job.yaml")), "")
	must.OK(w, err)
	s.jobID = job.GetId()

	done := make(chan struct{})
	go func() {
		defer close(done)
		if err := s.readAndConfirm(w.Context()); w.Context().Err() == nil {
			w.Errorf("the results have ended: %v", err)
		}
	}()
	w.Cleanup(func() {
		<-done
		s.client.Close()
	})
	return c, s
}

func (s *attachedStream) readAndConfirm(ctx context.Context) error {
	for commit, err := range s.client.Follow(ctx, s.jobID, nil) {
		if err != nil {
			return err
		}
		if err := s.client.ConfirmUpTo(ctx, s.jobID, commit.Token); err != nil {
			return err
		}
		s.resultBytes.Add(int64(len(commit.Data)))
	}
	return nil
}

// 360 MB pass through each queue, in appends that are alternately inline and objects. The limits are far below what
// would be left if either kind of input or results were kept.
func TestStream_SteadyLoadKeepsStoreAndMemoryBounded(t *testing.T) {
	if !*steadyLoad {
		t.Skip("SKIPPED: it takes ten minutes, and runs in make streams")
	}
	const minutes, appendsPerMinute, maxStoreMiB, maxMemoryGrowthMiB = 10, 600, 70, 40
	c, s := startAttachedStream(newParallelEnv(t, nil), appendedFunctionJob)
	producer, err := s.client.Producer(t.Context(), s.jobID, "steady")
	must.OK(t, err)

	line := strings.Repeat("x", 999) + "\n"
	tick := time.Tick(time.Minute / appendsPerMinute)
	var warmMemoryMiB int
	for minute := 1; minute <= minutes; minute++ {
		var storeMiB int64
		for i := range appendsPerMinute {
			<-tick
			lines := []byte(strings.Repeat(line, 50+i%2*20))
			must.OK(t, producer.Append(t.Context(), lines, producer.Position()+int64(len(lines))))
			if i%10 == 0 {
				storeMiB = max(storeMiB, c.storeBytes()>>20)
			}
		}
		c.eventually("the results have caught up", func() bool { return s.resultBytes.Load() == producer.Position() })

		memoryMiB := c.coordinator.peakMemoryMiB(t)
		if minute <= 2 {
			warmMemoryMiB = memoryMiB
		}
		t.Logf("minute %d: %d MiB sent; at their peaks, the store has %d MiB, and the coordinator %d MiB",
			minute, producer.Position()>>20, storeMiB, memoryMiB)
		if storeMiB > maxStoreMiB || memoryMiB > warmMemoryMiB+maxMemoryGrowthMiB {
			t.Fatalf("want at most %d MiB in the store, and %d MiB of memory", maxStoreMiB, warmMemoryMiB+maxMemoryGrowthMiB)
		}
	}
}

func (c *cluster) storeBytes() (total int64) {
	for _, path := range c.findFiles("store") {
		if info, err := os.Stat(path); err == nil { // it may have been deleted meanwhile
			total += info.Size()
		}
	}
	return total
}

// Both streams have processed one record, and only the appended one has a reader. The test counts the objects, including
// log entries, that appear in each store during the same minute.
func TestStream_IdleAppendedWritesNoMoreThanIdleFile(t *testing.T) {
	appended, s := startAttachedStream(newParallelEnv(t, nil), appendedFunctionJob)
	producer, err := s.client.Producer(t.Context(), s.jobID, "once")
	must.OK(t, err)
	must.OK(t, producer.Append(t.Context(), []byte("a\n"), 1))
	appended.eventually("the appended record is processed", func() bool { return s.resultBytes.Load() > 0 })

	w := newLongEnv(t, map[string]string{"in.txt": "a\n"})
	w.binary = functionsBinary
	file := w.newCluster(1)
	id := file.submitAsync("--follow", "--function", "same", "in.txt", "-o", "out/")
	file.eventually("the file's stream runs", func() bool { return file.job(id).GetStats().GetStream() != nil })

	seen := map[string]bool{}
	countNewObjects := func(c *cluster) (count int) {
		for _, path := range c.findFiles("store") {
			if !seen[path] && !strings.Contains(path, "/.aside/") { // that folder has temporary files
				seen[path] = true
				count++
			}
		}
		return count
	}
	countNewObjects(appended)
	countNewObjects(file)
	var appendedWrites, fileWrites int
	for range 120 {
		time.Sleep(500 * time.Millisecond)
		appendedWrites += countNewObjects(appended)
		fileWrites += countNewObjects(file)
	}

	t.Logf("the appended stream has written %d objects, and the file's stream %d", appendedWrites, fileWrites)
	if appendedWrites > fileWrites {
		t.Error("the appended stream writes more")
	}
}
