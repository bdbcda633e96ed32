//go:build unix

package combos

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
	"github.com/millrace/millrace/internal/tests/combos/procs"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// fleet runs jobs on a cluster of separate processes.
type fleet struct {
	*procs.Fleet
	chance        *rand.Rand
	workers, jobs int
	// readersKilled counts the workers that were killed while they had a batch of an exchange.
	readersKilled int
}

// newFleet starts a coordinator with flags, and workers of one slot. All end with the test.
func newFleet(t *testing.T, workers int, flags ...string) *fleet {
	if err := os.MkdirAll(*keepIn, 0o755); err != nil {
		t.Fatal(err)
	}
	return &fleet{Fleet: procs.Start(t, workers, *keepIn, flags...), workers: workers, chance: rand.New(rand.NewPCG(*firstSeed, 1))}
}

// strikeReader waits until a worker runs a batch that reads an exchange, and kills that worker. It returns early
// if the job has no exchange left. It polls, because such batches are too short for Watch to show them.
func (f *fleet) strikeReader(ctx context.Context, id string) bool {
	for poll := time.Tick(2 * time.Millisecond); ; <-poll {
		explained, err := rpc.Explain(ctx, f.Client, id)
		stages := explained.GetPlan().GetStages()
		if err != nil || !slices.ContainsFunc(stages, func(s *workpb.StagePlan) bool { return readsExchange(s) || s.GetReplans() }) {
			return false
		}
		running, err := rpc.Running(ctx, f.Client, id)
		for _, batch := range running {
			var number int
			if fmt.Sscan(batch.GetStage(), &number); number == 0 || number > len(stages) || !readsExchange(stages[number-1]) || batch.GetWaiting() {
				continue
			}
			if at := f.Find(batch.GetWorker()); at >= 0 {
				f.Strike(at)
				f.readersKilled++
				return true
			}
		}
		if job, failed := f.Client.Get(ctx, id); err != nil || failed != nil || api.Ended(job.GetState()) {
			return false
		}
	}
}

func readsExchange(stage *workpb.StagePlan) bool {
	return stage.GetInput() == workpb.StageInput_STAGE_INPUT_PARTITIONS
}

// run runs a job, and may kill a worker meanwhile. If the job has an exchange, it kills a worker that reads the
// exchange. Otherwise it kills a random worker in every third job.
func (f *fleet) run(ctx context.Context, _ int, file []byte) (*output, error) {
	// Allow one retry. Otherwise a job with a program would fail when its worker is killed.
	file = regexp.MustCompile(`("?retries"?: ?)0`).ReplaceAll(file, []byte("${1}1"))
	f.jobs++
	struck := false
	return run(ctx, f.Client, file, func(job *pb.Job) {
		if struck || job.GetState() != pb.JobState_JOB_STATE_RUNNING {
			return
		}
		struck = true
		if !f.strikeReader(ctx, job.GetId()) && f.jobs%3 == 0 {
			f.Strike(f.chance.IntN(f.workers))
		}
	})
}

// TestFleet runs some jobs on a cluster of separate processes, and kills workers meanwhile. The answers must still
// be right.
func TestFleet(t *testing.T) {
	if !longtest.Full() {
		t.Skip("SKIPPED: fleets of processes run in make long")
	}
	jobs := cmp.Or(*manySeeds, 30)
	f := newFleet(t, 3)
	c, all := newChecker(t, f.run), &finds{T: t, dir: f.Dir, seeds: map[string][]uint64{}}
	for i := range uint64(jobs) {
		all.try(c, *firstSeed+i)
	}
	all.tell()
	t.Logf("%d workers were killed while they read an exchange", f.readersKilled)
	if f.readersKilled == 0 {
		t.Error("no worker was killed while it read an exchange")
	}
}

// TestKilledMerges repeats each job until a worker has died during one of its merges.
func TestKilledMerges(t *testing.T) {
	if *manySeeds == 0 {
		t.Skip("SKIPPED: it runs in make combos")
	}
	const mostRuns = 20
	f := newFleet(t, 2)
	c := newChecker(t, func(ctx context.Context, _ int, file []byte) (*output, error) {
		return run(ctx, f.Client, file, func(job *pb.Job) {
			if f.MergersKilled == 0 {
				f.StrikeMerger(ctx, job.GetId())
			}
		})
	})
	for name, step := range map[string]Step{
		"join": sql("SELECT a.id, word, b.h FROM input a FULL JOIN input b USING (word)", Loses),
		"sort": sql("SELECT * FROM input ORDER BY word, h, id", Sets),
	} {
		f.MergersKilled = 0
		for i := 0; f.MergersKilled == 0; i++ {
			if i == mostRuns {
				t.Fatalf("%s: no worker was killed during a merge", name)
			}
			o := &oracle{c.db, t.Context(), f.Folder(fmt.Sprint(name, i))}
			job := &Job{
				Dialect: Dialect{Format: "csv", Named: "folder", Ends: "\n"}, Sink: Sink{Format: "arrow"},
				Steps: []Step{step}, Partitions: 7, Cut: map[string]int{"batches": 24},
			}
			if err := errors.Join(o.makeLarge("csv", 2), o.apply(step), c.judge(job, o)); err != nil {
				t.Fatalf("%s: %v", name, err)
			}
		}
	}
}
