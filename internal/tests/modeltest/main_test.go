//go:build linux && cgo

package modeltest

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"

	"github.com/millrace/millrace/internal/cluster/supervisor"

	"pgregory.net/rapid"

	"github.com/millrace/millrace/internal/client/cli"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/worker"
)

var parallelClusters = flag.Int("lanes", 1, "run this many clusters side by side, each with -rapid.checks sequences")

// processRoleEnvVar is the environment variable that makes the test's binary act as the millrace binary, or as a shell
// that runs many millrace commands.
const processRoleEnvVar = "SEQUENCES_ROLE"

// TestMain runs the tests, unless processRoleEnvVar makes this process one of their helper processes.
func TestMain(m *testing.M) {
	functions := []worker.Function{worker.Map("gate", failIfLocked), worker.Map("charge", makePaidCall)}
	switch os.Getenv(processRoleEnvVar) {
	case "program":
		// Exit when standard input closes, so that this process ends with the test even if the test is killed.
		if !supervisor.IsChild() {
			go func() { io.Copy(io.Discard, os.Stdin); os.Exit(1) }()
		}
		if host := os.Getenv(hostnameEnvVar); host != "" {
			must.Do(syscall.Sethostname([]byte(host)))
		}
		cli.Main(functions...)
	case "shell":
		serveCommands(functions)
	}

	// By default, run the same few sequences each time. This seed produces kills and a retry. The command line is
	// parsed afterwards, so it can override these values.
	must.Do(errors.Join(flag.Set("rapid.checks", "4"), flag.Set("rapid.seed", "500"), flag.Set("rapid.nofailfile", "true"),
		flag.Set("test.parallel", "8")))
	os.Exit(m.Run())
}

// lockableRecord is an input record for the function "gate".
type lockableRecord struct {
	ID       int64  `json:"id"`
	LockPath string `json:"lock"`
}

// failIfLocked fails on a record for as long as the record's lock file exists.
func failIfLocked(_ context.Context, r lockableRecord, emit func(lockableRecord)) error {
	if _, err := os.Stat(r.LockPath); err == nil {
		return fmt.Errorf("record %d is locked", r.ID)
	}
	emit(r)
	return nil
}

func TestWrites_MatchModelInFolder(t *testing.T) {
	runWriteSequences(t, setUpDiskFolders, (*writeSequence).runRandomSteps)
}

func TestWrites_MatchModelInBucket(t *testing.T) {
	runWriteSequences(t, setUpBucketFolders, (*writeSequence).runRandomSteps)
}

func TestWrites_MatchModelInPostgres(t *testing.T) {
	runWriteSequences(t, setUpPostgresTables, (*writeSequence).runRandomSteps)
}

// These sequences consist of concurrent jobs, which the sequences above reach only now and then.
func TestWrites_ConcurrentJobsMatchSerialOrder(t *testing.T) {
	for name, prepare := range map[string]destinationSetup{"folder": setUpDiskFolders, "bucket": setUpBucketFolders} {
		t.Run(name, func(t *testing.T) { runWriteSequences(t, prepare, (*writeSequence).runConcurrentSteps) })
	}
}

// destinationSetup starts the servers for one kind of destination. It returns a function that makes an empty
// destination for a sequence, with a unique name.
type destinationSetup func(*testEnvironment) func(t *rapid.T, name string) destination

func runWriteSequences(t *testing.T, prepare destinationSetup, run func(*writeSequence)) {
	checkInParallel(t, func(env *testEnvironment, counts *outcomeCounter) func(*rapid.T, string) {
		create := prepare(env)
		env.startCluster()
		return func(t *rapid.T, dir string) {
			s := &writeSequence{T: t, env: env, dir: dir, outcomeCounts: counts, destination: create(t, filepath.Base(dir))}
			s.start()
			run(s)
		}
	})
}

// checkInParallel runs random sequences in several parallel subtests (see the flag -lanes). Each subtest has its own
// testEnvironment, and each sequence gets a new directory.
func checkInParallel(t *testing.T, prepare func(*testEnvironment, *outcomeCounter) func(t *rapid.T, dir string)) {
	longtest.Skip(t)
	t.Parallel()
	counts := newOutcomeCounter(t)
	for lane := range *parallelClusters {
		t.Run(fmt.Sprint(lane), func(t *testing.T) {
			t.Parallel()
			env := newTestEnvironment(t)
			run := prepare(env, counts)
			rapid.Check(t, func(t *rapid.T) {
				dir := env.newFolder()
				defer os.RemoveAll(dir)
				run(t, dir)
				counts.increment("sequences")
			})
		})
	}
}

// outcomeCounter counts outcomes, and logs them when the test ends.
type outcomeCounter struct {
	mu     sync.Mutex
	counts map[string]int
}

func newOutcomeCounter(t *testing.T) *outcomeCounter {
	c := &outcomeCounter{counts: map[string]int{}}
	t.Cleanup(func() {
		for _, outcome := range slices.Sorted(maps.Keys(c.counts)) {
			t.Logf("%6d %s", c.counts[outcome], outcome)
		}
	})
	return c
}

func (c *outcomeCounter) increment(words ...string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.counts[strings.Join(words, ": ")]++
}

func writeFile(path, content string) {
	must.Do(os.MkdirAll(filepath.Dir(path), 0o755))
	must.Do(os.WriteFile(path, []byte(content), 0o644))
}
