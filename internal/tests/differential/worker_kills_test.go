//go:build unix

package differential

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"regexp"
	"slices"
	"testing"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/rpc"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/differential/procs"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// workerKillingCluster runs jobs on a cluster of separate processes.
type workerKillingCluster struct {
	*procs.Cluster
	rng                  *rand.Rand
	workerCount, jobsRun int
	// shuffleReadersKilled counts the workers that were killed while they had a batch of an exchange.
	shuffleReadersKilled int
}

// newWorkerKillingCluster starts a coordinator with flags, and workers of one slot. All end with the test.
func newWorkerKillingCluster(t *testing.T, workers int, flags ...string) *workerKillingCluster {
	if err := os.MkdirAll(*failedJobsDir, 0o755); err != nil {
		t.Fatal(err)
	}
	return &workerKillingCluster{
		Cluster: procs.Start(t, workers, *failedJobsDir, flags...), workerCount: workers, rng: rand.New(rand.NewPCG(*firstSeed, 1)),
	}
}

// killShuffleReader waits until a worker runs a batch that reads an exchange, kills that worker, and returns true. It
// returns false if the job has no exchange or ends first. It polls, because such batches are too short for Watch to
// show them.
func (c *workerKillingCluster) killShuffleReader(ctx context.Context, id string) bool {
	for poll := time.Tick(2 * time.Millisecond); ; <-poll {
		explained, err := rpc.ExplainJob(ctx, c.Client, id)
		stages := explained.GetPlan().GetStages()
		if err != nil || !slices.ContainsFunc(stages, func(s *workpb.StagePlan) bool { return readsExchange(s) || s.GetReplans() }) {
			return false
		}

		running, err := rpc.ListRunningBatches(ctx, c.Client, id)
		for _, batch := range running {
			var number int

			// Skip the batches that read no exchange, or are only queued. Stages are numbered from 1.
			if fmt.Sscan(batch.GetStage(), &number); number == 0 || number > len(stages) || !readsExchange(stages[number-1]) ||
				batch.GetWaiting() {
				continue
			}
			if at := c.WorkerIndex(batch.GetWorker()); at >= 0 {
				c.KillAndReplaceWorker(at)
				c.shuffleReadersKilled++
				return true
			}
		}

		if job, failed := c.Client.Get(ctx, id); err != nil || failed != nil || api.Ended(job.GetState()) {
			return false
		}
	}
}

func readsExchange(stage *workpb.StagePlan) bool {
	return stage.GetInput() == workpb.StageInput_STAGE_INPUT_PARTITIONS
}

// runJobWithKill runs a job, and may kill a worker meanwhile. If the job has an exchange, it kills a worker that reads
// the exchange. Otherwise it kills a random worker in every third job.
func (c *workerKillingCluster) runJobWithKill(ctx context.Context, _ int, file []byte) (*clientResult, error) {
	// Allow one retry. Otherwise a job with a program would fail when its worker is killed.
	file = regexp.MustCompile(`("?retries"?: ?)0`).ReplaceAll(file, []byte("${1}1"))
	c.jobsRun++
	hasTriedKill := false
	return runJob(ctx, c.Client, file, func(job *pb.Job) {
		if hasTriedKill || job.GetState() != pb.JobState_JOB_STATE_RUNNING {
			return
		}
		hasTriedKill = true
		if !c.killShuffleReader(ctx, job.GetId()) && c.jobsRun%3 == 0 {
			c.KillAndReplaceWorker(c.rng.IntN(c.workerCount))
		}
	})
}

// TestWorkerKills_RandomJobsMatchDuckDB runs some jobs on a cluster of separate processes, and kills workers meanwhile.
// The results must still be right.
func TestWorkerKills_RandomJobsMatchDuckDB(t *testing.T) {
	longtest.SkipCostly(t)

	jobs := cmp.Or(*seedCount, 30)
	cluster := newWorkerKillingCluster(t, 3)
	c, failures := newJobChecker(t, cluster.runJobWithKill), &failureCollector{
		T: t, dir: cluster.DataDir, seedsBySignature: map[string][]uint64{},
	}
	for i := range uint64(jobs) {
		failures.checkSeed(c, *firstSeed+i)
	}

	failures.logFailureGroups()
	t.Logf("%d workers were killed while they read an exchange", cluster.shuffleReadersKilled)
	if cluster.shuffleReadersKilled == 0 {
		t.Error("no worker was killed while it read an exchange")
	}
}

// TestKilledMerges_JoinAndSortMatchDuckDB repeats each job until a worker has died during one of its merges.
func TestKilledMerges_JoinAndSortMatchDuckDB(t *testing.T) {
	if *seedCount == 0 {
		t.Skip("SKIPPED: it runs in make combos")
	}

	const maxRuns = 20
	cluster := newWorkerKillingCluster(t, 2)
	c := newJobChecker(t, func(ctx context.Context, _ int, file []byte) (*clientResult, error) {
		return runJob(ctx, cluster.Client, file, func(job *pb.Job) {
			if cluster.MergeKillCount == 0 {
				cluster.KillWorkerDuringMerge(ctx, job.GetId())
			}
		})
	})

	for name, step := range map[string]Step{
		"join": newSQLStep("SELECT a.id, word, b.h FROM input a FULL JOIN input b USING (word)", LosesOrder),
		"sort": newSQLStep("SELECT * FROM input ORDER BY word, h, id", SortsRows),
	} {
		cluster.MergeKillCount = 0
		for i := 0; cluster.MergeKillCount == 0; i++ {
			if i == maxRuns {
				t.Fatalf("%s: no worker was killed during a merge", name)
			}
			o := &duckDBOracle{c.db, t.Context(), cluster.MakeFolder(fmt.Sprint(name, i))}
			job := &RandomJob{
				Dialect: FileDialect{Format: "csv", PathStyle: "folder", LineEnding: "\n"}, Sink: Sink{Format: "arrow"},
				Steps: []Step{step}, ShufflePartitions: 7, BatchOptions: map[string]int{"batches": 24},
			}
			if err := errors.Join(o.generateLargeInput("csv", 2), o.applyStep(step), c.runAndCompare(job, o)); err != nil {
				t.Fatalf("%s: %v", name, err)
			}
		}
	}
}
