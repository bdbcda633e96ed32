package differential

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/cmd/cli"
	"github.com/millrace/millrace/internal/contract/drivers"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/tests/harness"
	"github.com/millrace/millrace/internal/tests/longtest"
)

var (
	firstSeed     = flag.Uint64("seed", 1, "the first seed")
	seedCount     = flag.Int("seeds", 0, "how many seeds; 8 when 0, or 100 in make long")
	savedJobDir   = flag.String("job", "", "the folder of a job that failed, to be run again")
	skipShrinking = flag.Bool("as-it-is", false, "don't make jobs that fail smaller")
	failedJobsDir = flag.String("keep", filepath.Join(os.TempDir(), "millrace-combos"), "the folder that failed jobs are kept in")
)

func TestMain(m *testing.M) {
	if harness.IsRunningAsMillrace() {
		cli.Main(Functions()...)
	}
	os.Setenv("XDG_STATE_HOME", os.DevNull) // keep runs from leaving journals
	os.Exit(m.Run())
}

// newJobChecker makes a checker with its own DuckDB instance.
func newJobChecker(t *testing.T, run runJobFunc) *jobChecker {
	t.Helper()
	if !drivers.DuckDB.IsLinked() {
		t.Skip("this build has no SQL")
	}

	db, err := duckdb.OpenUnrestricted()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { db.Close() })
	return &jobChecker{db: db, runJob: run}
}

// newEmbeddedRunner returns a runner that runs jobs in this process, until the test ends.
func newEmbeddedRunner(t *testing.T) runJobFunc {
	pool := &embeddedClusterPool{tempDir: t.TempDir()}
	var merged atomic.Int64
	t.Cleanup(func() {
		t.Logf("%d jobs merged outputs", merged.Load())
		if err := pool.Close(); err != nil {
			t.Error(err)
		}
	})

	return func(ctx context.Context, slots int, file []byte) (*clientResult, error) {
		client, err := pool.ensureCluster(slots)
		if err != nil {
			return nil, err
		}
		return runJob(ctx, client, file, func(job *pb.Job) {
			if job.GetState() == pb.JobState_JOB_STATE_DONE && job.GetStats().GetMerges() > 0 {
				merged.Add(1)
			}
		})
	}
}

// failureCollector collects the failures that a test finds, grouped by their errorSignature. It is safe for concurrent
// use.
type failureCollector struct {
	*testing.T
	dir              string // the folder for the jobs' input and output
	lock             sync.Mutex
	seedsBySignature map[string][]uint64
}

// recordFailure records a failure, and reports whether it is the first with its signature.
func (f *failureCollector) recordFailure(seed uint64, failure error) bool {
	f.lock.Lock()
	defer f.lock.Unlock()
	f.seedsBySignature[errorSignature(failure)] = append(f.seedsBySignature[errorSignature(failure)], seed)
	return len(f.seedsBySignature[errorSignature(failure)]) == 1
}

// logFailureGroups logs the first seeds that have failed with each signature.
func (f *failureCollector) logFailureGroups() {
	for _, signature := range slices.Sorted(maps.Keys(f.seedsBySignature)) {
		seeds := f.seedsBySignature[signature]
		f.Logf("%d jobs failed alike: %s: seeds %v", len(seeds), signature, seeds[:min(len(seeds), 10)])
	}
}

// checkSeed runs the job of a seed. If the job fails in a way that no earlier job has, it is shrunk and saved.
func (f *failureCollector) checkSeed(c *jobChecker, seed uint64) {
	dir := filepath.Join(f.dir, fmt.Sprint(seed))
	defer os.RemoveAll(dir)

	job, o, err := c.generateJob(f.Context(), seed, dir)
	if err == nil {
		err = c.runAndCompare(job, o)
	}
	if err == nil && slices.ContainsFunc(job.Steps, hasQuery) {
		confineToOneSlot(job)
		err = c.runAndCompare(job, o)
	}
	if err == nil || !f.recordFailure(seed, err) {
		return
	}

	var failure *JobFailure
	if !errors.As(err, &failure) {
		f.Errorf("seed %d: the test itself is wrong: %v", seed, err)
		return
	}

	kept := filepath.Join(*failedJobsDir, fmt.Sprint(seed))
	if *skipShrinking {
		err = errors.Join(c.rerunAndCompare(f.Context(), job, kept), c.saveReproduction(f.Context(), job, kept))
	} else {
		_, err = c.shrinkFailingJob(f.Context(), job, err, kept)
	}
	f.Errorf("seed %d: %v\nagain: go test ./internal/tests/differential -run TestSavedJob_MatchesDuckDB -job=%s", seed, err, kept)
}

// hasQuery reports whether any stage of the step is SQL.
func hasQuery(s Step) bool {
	return slices.ContainsFunc(s.Stages, func(stage map[string]any) bool { return stage["sql"] != nil })
}

// confineToOneSlot makes a job run several batches in one slot, so that each batch finds the DuckDB instance and the
// prepared statements that the previous batch has left. No job here has retries, which would hide a failure.
func confineToOneSlot(job *RandomJob) {
	job.Slots = 1
	job.ShufflePartitions = 0
	job.BatchOptions = map[string]int{"batches": 4}
}

// TestJoins_MatchDuckDBWhenBatchesShareOneSlot runs every form of join between two tables, including ASOF JOIN, which
// few seeds draw. The input is text, because that lets consecutive batches share a prepared statement.
func TestJoins_MatchDuckDBWhenBatchesShareOneSlot(t *testing.T) {
	c := newJobChecker(t, newEmbeddedRunner(t))
	r := rand.New(rand.NewPCG(1, 0))
	job := newBindingJob(1, r)
	job.Dialect = FileDialect{Format: "json", PathStyle: "folder", LineEnding: "\n", DateLayout: isoDateLayout}
	job.JoinTables = []JoinTable{
		{Name: "offers", Format: "csv", RowCount: 200, FileCount: 1, NumberType: "BIGINT", DateType: "DATE", DistinctKeys: 12},
	}
	job.Sink.Format = "arrow"
	confineToOneSlot(job)

	tables := strings.NewReplacer("<A>", "input", "<B>", "offers", "$B", "offers")
	for _, form := range joinGrammar["pairs"] {
		query := joinGrammar.expand(r, tables.Replace(form))
		job.Steps = []Step{newSQLStep(query, LosesOrder)}
		if err := c.rerunAndCompare(t.Context(), job, t.TempDir()); err != nil {
			t.Errorf("%s: %v", query, err)
		}
	}
}

// TestSeeds runs the jobs of many seeds, several at a time.
func TestSeeds(t *testing.T) {
	seeds := cmp.Or(*seedCount, longtest.Size(8, 100))
	run, f, next := newEmbeddedRunner(t), &failureCollector{
		T: t, dir: t.TempDir(), seedsBySignature: map[string][]uint64{},
	}, make(chan uint64)

	var all sync.WaitGroup
	for range runtime.GOMAXPROCS(0) {
		c := newJobChecker(t, run)
		all.Go(func() {
			for seed := range next {
				f.checkSeed(c, seed)
			}
		})
	}

	for i := range seeds {
		next <- *firstSeed + uint64(i)
	}
	close(next)
	all.Wait()

	f.logFailureGroups()
}

// TestSavedJob_MatchesDuckDB runs a saved job again.
func TestSavedJob_MatchesDuckDB(t *testing.T) {
	if *savedJobDir == "" {
		t.Skip("-job names no folder")
	}
	job, err := loadSavedJob(*savedJobDir)
	if err != nil {
		t.Fatal(err)
	}

	useDiskBackedS3(t)
	c := newJobChecker(t, newEmbeddedRunner(t))
	if err := c.rerunAndCompare(t.Context(), job, *savedJobDir); err != nil {
		t.Error(err)
	}
	if err := c.saveReproduction(t.Context(), job, *savedJobDir); err != nil {
		t.Error(err)
	}
}
