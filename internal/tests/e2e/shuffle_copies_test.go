//go:build unix

package e2e

import (
	"slices"
	"syscall"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
)

// threeShuffles redistributes its rows by a skewed key with NULLs, by a random key, and by a unique one. Its answer
// changes if any row is lost or doubled.
const threeShuffles = `
WITH ranked AS (SELECT id, v, rank() OVER (PARTITION BY k ORDER BY id) AS place, floor(random() * 1000) AS lot FROM input),
drawn AS (SELECT id, v, place, count(*) OVER (PARTITION BY lot) AS drawn FROM ranked),
counted AS (SELECT id, v, place, drawn, count(*) OVER (PARTITION BY v) AS n FROM drawn)
SELECT count(*) AS rows, sum(hash(id, v, place, n, drawn > 0)) AS checksum FROM counted`

func TestShuffle_LostHostCostsOnlyItsRunningBatches(t *testing.T) {
	t.Parallel()
	const files = 48
	phases := map[string]func(*pb.JobStats) bool{
		"producing": func(s *pb.JobStats) bool { return s.GetBatchesDone() >= files/3 },
		"merging":   func(s *pb.JobStats) bool { return s.GetBatchesDone() >= files },
		"reading":   func(s *pb.JobStats) bool { return s.GetBatchesDone() >= files+4 },
	}
	for fault, signal := range map[string]syscall.Signal{"killed": syscall.SIGKILL, "frozen": syscall.SIGSTOP} {
		for phase, hasBegun := range phases {
			t.Run(fault+" while "+phase, func(t *testing.T) {
				c := newPrivateCluster(t)
				c.run("run", "-o", "in", "--output-format", "parquet", "--partition-by", "file", `SELECT range AS id, md5(range::VARCHAR) AS v,
					CASE range % 5 WHEN 0 THEN NULL WHEN 1 THEN 1 ELSE range % 999 END AS k, range % 48 AS file FROM range(192000)`)
				want := c.run("run", "--batch", "1/1", threeShuffles, "in")
				lost := []string{"a1", "a2"}
				survivors := []string{"b1", "c1"}
				for _, name := range slices.Concat(lost, survivors) {
					c.startPrivateWorker(name, "--host", name[:1])
				}

				id := c.submitAsync("--batch", "1files", "--partitions", "16", threeShuffles, c.path("in"))
				c.eventually("the query is "+phase, func() bool { return hasBegun(c.job(id).GetStats()) })
				for _, name := range lost {
					c.signalWorker(name, signal)
					defer c.members[name].kill()
				}
				if len(c.localOutputFiles("a?")) == 0 {
					t.Fatal("the host has no shuffle data")
				}

				c.awaitJobEnd(id, "done")
				if got := c.run("result", id); got.stdout != want.stdout || want.status != 0 {
					t.Errorf("got %+v, want %+v", got, want)
				}
				job := c.job(id)
				// Each lost worker had one running batch, and may have been granted the next.
				if stats := job.GetStats(); note.LostShuffleServer.FindIn(job.GetNotes()) != nil || stats.GetRetries() > 4 || stats.GetMerges() == 0 {
					t.Errorf("want merges, no restart and few retries, got %v", job)
				}
				c.eventually("the workers' files are deleted", func() bool { return len(c.localOutputFiles("[bc]1")) == 0 })

				// A repair that reached the store after its stage's outputs were deleted stays until the job is forgotten.
				if got := c.run("rm", id); got.status != 0 {
					t.Fatalf("rm: %+v", got)
				}
				c.eventually("the store's files are deleted", func() bool { return len(c.storedOutputs()) == 0 })
			})
		}
	}
}
