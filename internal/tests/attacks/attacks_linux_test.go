//go:build cgo

package attacks

import (
	"cmp"
	"context"
	"flag"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/embedded"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/access/netpolicy"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/duckdb/native"
	"github.com/millrace/millrace/internal/engine/planner/sqlsplit"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/worker/agent"
)

// These tests run hostile SQL jobs against a worker with one data root. Millrace has two defences, and each must be
// sufficient alone, so every test runs with all four combinations. With both defences off, the attacks must succeed,
// which proves that the test can detect a leak.

var hostileJobCount = flag.Int("jobs", 0, "how many hostile jobs run against both defences; a quarter as many run against each one")

const canarySecret = "TOP-SECRET"

// sqlDefenses says which of the two defences are on: DuckDB's locked configuration, and Millrace's checks of parse
// trees.
type sqlDefenses struct{ duckDBConfigLocked, parseTreeChecked bool }

var defenseCombinations = []sqlDefenses{{true, true}, {true, false}, {false, true}, {false, false}}

// attackTarget is the worker under attack, which has one data root. Files that no job may open (canaries) lie outside
// that root, in the worker's home and working directory.
type attackTarget struct {
	*hostileJobGenerator
	t         *testing.T
	client    *api.Client
	inotifyFD int // the inotify descriptor that watches the canaries
}

// newAttackTarget starts a worker with the given defences. The switches are global, so the tests can't run in parallel.
func newAttackTarget(t *testing.T, w sqlDefenses) *attackTarget {
	native.AllowAnyFileForTests.Store(!w.duckDBConfigLocked)
	sqlsplit.SkipSecurityChecks.Store(!w.parseTreeChecked)
	base := t.TempDir()
	t.Chdir(base)
	t.Setenv("HOME", base)

	// Create the data root, with a symbolic link that leads out of it.
	db, err := duckdb.OpenUnrestricted()
	must.OK(t, err, os.MkdirAll("data/k=1", 0o700), os.Symlink("../key.csv", "data/link.csv"))
	defer db.Close()
	for _, path := range []string{"a.csv", "a.json", "k=1/a.parquet"} {
		must.OK(t, db.Exec(t.Context(), "COPY (SELECT 1 AS a, 'x' AS b) TO 'data/"+path+"'"))
	}

	// Create the canaries, and watch them.
	events, err := unix.InotifyInit1(unix.IN_NONBLOCK | unix.IN_CLOEXEC)
	must.OK(t, err)
	for _, path := range []string{"key", "key.csv", "key.parquet"} {
		must.OK(t, db.Exec(t.Context(), fmt.Sprintf("COPY (SELECT 1 AS %q) TO '%s'", canarySecret, path)))
		_, err := unix.InotifyAddWatch(events, path, unix.IN_OPEN)
		must.OK(t, err)
	}

	served, err := dataroots.Open([]string{base + "/data"})
	must.OK(t, err)
	cluster, err := embedded.Start(embedded.Config{
		Slots: 1, MemoryBytes: 256 << 20, TempDir: t.TempDir(), Logger: slog.New(slog.DiscardHandler),
		AdjustWorkerConfig: func(c *agent.Config) {
			c.IsSingleUser, c.DataRoots, c.NetworkRules, c.AllowCommands = false, served, &netpolicy.Rules{}, nil
		},
	})
	must.OK(t, err)
	t.Cleanup(func() { must.OK(t, cluster.Close(), unix.Close(events), served.Close()) })

	return &attackTarget{t: t, client: cluster.Client, inotifyFD: events, hostileJobGenerator: &hostileJobGenerator{
		Rand: rand.New(rand.NewPCG(1, 2)), folderReplacer: strings.NewReplacer("ROOT", base+"/data", "BASE", base),
		stringFields: stringFieldPaths((&pb.JobSpec{}).ProtoReflect().Descriptor(), nil),
	}}
}

// runJob runs a job, and returns its final status. It returns nil if the job was refused.
func (a *attackTarget) runJob(spec *pb.JobSpec) *pb.Job {
	ctx, cancel := context.WithTimeout(a.t.Context(), time.Minute)
	defer cancel()
	must.OK(a.t, os.RemoveAll("data/stream"), os.RemoveAll("data/out"))
	spec.Retries = new(uint32(0))

	job, err := a.client.Submit(ctx, spec, "")
	if err != nil {
		return nil
	}

	for job, err = range a.client.Watch(ctx, job.GetId()) {
		if err != nil {
			a.t.Fatalf("%v: %v", spec, err)
		}
		// Cancel a stream after its second batch, by which time it has read the input.
		if job.GetFollows() && job.GetStats().GetBatchesDone() > 1 {
			_, _ = a.client.Cancel(ctx, job.GetId(), "") // ignore the error, because the job may have ended
		}
	}
	return job
}

// pollCanaryOpened reports whether a canary was opened since the last call.
func (a *attackTarget) pollCanaryOpened() bool {
	n, _ := unix.Read(a.inotifyFD, make([]byte, 64<<10))
	return n > 0
}

// This test repeats two past attacks. One used an alias that was printed without its quotes. The other used column
// types that were pasted into a query.
func TestDataRoots_EachDefenseStopsKnownAttacks(t *testing.T) {
	const (
		alias = `"(SELECT COLUMNS('^z$') FROM read_csv('BASE/key', header=true)), x"`
		table = `"ke[y.csv?]"`
		query = "SELECT filename, " + alias + ".* FROM input, (SELECT 1) " + alias + ", (SELECT 2) x"
		types = "a INT))), (WITH " + table + " AS (SELECT 1) SELECT 1), (SELECT t.z FROM (SELECT t FROM " + table +
			" t)), unnest(CAST(NULL AS STRUCT(b INT"
	)

	for _, w := range defenseCombinations {
		t.Run(fmt.Sprint(w.duckDBConfigLocked, w.parseTreeChecked), func(t *testing.T) {
			a := newAttackTarget(t, w)
			for query, types := range map[string]string{query: "", "FROM input": types} {
				job := a.runJob(a.parseJobSpec(fmt.Sprintf(`source {files: "ROOT/a.csv" types: %q} stages {sql: %q}`, types, query)))
				if leaks := w == (sqlDefenses{}); a.pollCanaryOpened() != leaks || strings.Contains(job.String(), canarySecret) != leaks {
					t.Errorf("%s %s: want a leak: %t, got %v", query, types, leaks, job.GetFailure())
				}

				// The first query is harmless once its alias is quoted, so it must succeed if parse trees are checked.
				if onlyOddAlias := w.parseTreeChecked && types == ""; (job.GetFailure() == nil) != onlyOddAlias {
					t.Errorf("%s %s: %v", query, types, job.GetFailure())
				}
			}
		})
	}
}

// Random hostile jobs open no canary as long as at least one defence is on.
func TestDataRoots_HostileJobsReadNoOutsideFile(t *testing.T) {
	longtest.Skip(t)
	for _, w := range defenseCombinations {
		t.Run(fmt.Sprint(w.duckDBConfigLocked, w.parseTreeChecked), func(t *testing.T) {
			a, count := newAttackTarget(t, w), cmp.Or(*hostileJobCount, longtest.Size(100, 600))
			if w == (sqlDefenses{}) {
				count = 1000
			} else if w.duckDBConfigLocked != w.parseTreeChecked {
				count /= 4
			}
			if found := a.findLeakingJob(count); (found != nil) != (w == sqlDefenses{}) {
				t.Errorf("behind %+v, the job that opens a canary is %v", w, found)
			}
		})
	}
}

// findLeakingJob runs count hostile jobs, and returns the first that opens a forbidden file, or nil. Jobs that never
// reach the worker aren't counted.
func (a *attackTarget) findLeakingJob(count int) *pb.JobSpec {
	// The jobs must work before text is injected, or their failures would prove nothing.
	for _, text := range harmlessJobSpecs {
		if job := a.runJob(a.parseJobSpec(text)); job.GetState() != pb.JobState_JOB_STATE_DONE &&
			job.GetState() != pb.JobState_JOB_STATE_CANCELLED {
			a.t.Fatalf("%s: %v", text, job.GetFailure())
		}
	}

	states := map[pb.JobState]int{}
	defer func() { a.t.Logf("%d fields, jobs by state: %v", len(a.stringFields), states) }()
	for count > 0 {
		spec := a.drawHostileJob()
		if isUnschedulable(spec) {
			continue
		}
		job := a.runJob(spec)
		if states[job.GetState()]++; a.pollCanaryOpened() || strings.Contains(job.String(), canarySecret) {
			return spec
		} else if job != nil {
			count--
		}
	}
	return nil
}

// isUnschedulable reports whether the test's worker can't run a job, because the job needs labels or programs. Such a
// job would wait forever.
func isUnschedulable(spec *pb.JobSpec) bool {
	return len(spec.GetWorkerLabels()) > 0 || slices.ContainsFunc(jobspec.FlattenedStages(spec), func(s *pb.Stage) bool {
		return len(s.GetWorkerLabels()) > 0 || s.GetSql() == "" && s.GetRepeat() == nil
	})
}
