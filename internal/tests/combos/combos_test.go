package combos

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
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/tests/harness"
	"github.com/millrace/millrace/internal/tests/longtest"
)

var (
	firstSeed = flag.Uint64("seed", 1, "the first seed")
	manySeeds = flag.Int("seeds", 0, "how many seeds; 8 when 0, or 100 in make long")
	again     = flag.String("job", "", "the folder of a job that failed, to be run again")
	asItIs    = flag.Bool("as-it-is", false, "don't make jobs that fail smaller")
	keepIn    = flag.String("keep", filepath.Join(os.TempDir(), "millrace-combos"), "the folder that failed jobs are kept in")
)

func TestMain(m *testing.M) {
	if harness.IsProgram() {
		cli.Main(Functions()...)
	}
	os.Setenv("XDG_STATE_HOME", os.DevNull) // keep runs from leaving journals
	os.Exit(m.Run())
}

// newChecker makes a checker with its own DuckDB instance.
func newChecker(t *testing.T, run runner) *checker {
	t.Helper()
	if !duckdb.Built {
		t.Skip("this build has no SQL")
	}
	db, err := duckdb.OpenUnlocked()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { db.Close() })
	return &checker{db: db, run: run}
}

// newMill returns a runner that runs jobs in this process, until the test ends.
func newMill(t *testing.T) runner {
	m := &mill{folder: t.TempDir()}
	var merged atomic.Int64
	t.Cleanup(func() {
		t.Logf("%d jobs merged outputs", merged.Load())
		if err := m.Close(); err != nil {
			t.Error(err)
		}
	})
	return func(ctx context.Context, slots int, file []byte) (*output, error) {
		client, err := m.with(slots)
		if err != nil {
			return nil, err
		}
		return run(ctx, client, file, func(job *pb.Job) {
			if job.GetState() == pb.JobState_JOB_STATE_DONE && job.GetStats().GetMerges() > 0 {
				merged.Add(1)
			}
		})
	}
}

// finds collects the faults that a test finds, grouped by their likely cause.
type finds struct {
	*testing.T
	dir   string // the folder for the jobs' input and output
	lock  sync.Mutex
	seeds map[string][]uint64
}

// first records a fault, and reports whether it is the first of its kind.
func (f *finds) first(seed uint64, why error) bool {
	f.lock.Lock()
	defer f.lock.Unlock()
	f.seeds[alike(why)] = append(f.seeds[alike(why)], seed)
	return len(f.seeds[alike(why)]) == 1
}

// tell logs the seeds of the jobs that have hit each fault.
func (f *finds) tell() {
	for _, like := range slices.Sorted(maps.Keys(f.seeds)) {
		seeds := f.seeds[like]
		f.Logf("%d jobs failed alike: %s: seeds %v", len(seeds), like, seeds[:min(len(seeds), 10)])
	}
}

// try runs the job of a seed. If the job fails in a way that no earlier job has, it is shrunk and saved.
func (f *finds) try(c *checker, seed uint64) {
	dir := filepath.Join(f.dir, fmt.Sprint(seed))
	defer os.RemoveAll(dir)
	job, o, err := c.fresh(f.Context(), seed, dir)
	if err == nil {
		err = c.judge(job, o)
	}
	if err == nil && slices.ContainsFunc(job.Steps, hasQuery) {
		inOneSlot(job)
		err = c.judge(job, o)
	}
	if err == nil || !f.first(seed, err) {
		return
	}
	var wrong *Fault
	if !errors.As(err, &wrong) {
		f.Errorf("seed %d: the test itself is wrong: %v", seed, err)
		return
	}
	kept := filepath.Join(*keepIn, fmt.Sprint(seed))
	if *asItIs {
		err = errors.Join(c.again(f.Context(), job, kept), c.keep(f.Context(), job, kept))
	} else {
		_, err = c.shrink(f.Context(), job, err, kept)
	}
	f.Errorf("seed %d: %v\nagain: go test ./internal/tests/combos -run TestAgain -job=%s", seed, err, kept)
}

func hasQuery(s Step) bool {
	return slices.ContainsFunc(s.Stages, func(stage map[string]any) bool { return stage["sql"] != nil })
}

// inOneSlot makes a job run several batches in one slot, so that each batch finds the DuckDB instance and the
// prepared statements that the previous batch has left. No job here has retries, which would hide a failure.
func inOneSlot(job *Job) {
	job.Slots = 1
	job.Partitions = 0
	job.Cut = map[string]int{"batches": 4}
}

// TestJoinsInOneSlot runs every form of join between two tables, including ASOF JOIN, which few seeds draw. The
// input is text, because that lets consecutive batches share a prepared statement.
func TestJoinsInOneSlot(t *testing.T) {
	c := newChecker(t, newMill(t))
	r := rand.New(rand.NewPCG(1, 0))
	job := newBindingJob(1, r)
	job.Dialect = Dialect{Format: "json", Named: "folder", Ends: "\n", Dates: isoDates}
	job.Tables = []NamedTable{{Name: "offers", Format: "csv", Rows: 200, Files: 1, NumberType: "BIGINT", DateType: "DATE", Keys: 12}}
	job.Sink.Format = "arrow"
	inOneSlot(job)
	tables := strings.NewReplacer("<A>", "input", "<B>", "offers", "$B", "offers")
	for _, form := range joinGrammar["pairs"] {
		query := joinGrammar.expand(r, tables.Replace(form))
		job.Steps = []Step{sql(query, Loses)}
		if err := c.again(t.Context(), job, t.TempDir()); err != nil {
			t.Errorf("%s: %v", query, err)
		}
	}
}

// TestSeeds runs the jobs of many seeds, several at a time.
func TestSeeds(t *testing.T) {
	seeds := cmp.Or(*manySeeds, longtest.Size(8, 100))
	run, f, next := newMill(t), &finds{T: t, dir: t.TempDir(), seeds: map[string][]uint64{}}, make(chan uint64)
	var all sync.WaitGroup
	for range runtime.GOMAXPROCS(0) {
		c := newChecker(t, run)
		all.Go(func() {
			for seed := range next {
				f.try(c, seed)
			}
		})
	}
	for i := range seeds {
		next <- *firstSeed + uint64(i)
	}
	close(next)
	all.Wait()
	f.tell()
}

// TestAgain runs a saved job again.
func TestAgain(t *testing.T) {
	if *again == "" {
		t.Skip("-job names no folder")
	}
	job, err := load(*again)
	if err != nil {
		t.Fatal(err)
	}
	serveDisk(t)
	c := newChecker(t, newMill(t))
	if err := c.again(t.Context(), job, *again); err != nil {
		t.Error(err)
	}
	if err := c.keep(t.Context(), job, *again); err != nil {
		t.Error(err)
	}
}
