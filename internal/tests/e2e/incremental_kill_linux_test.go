package e2e

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/millrace/millrace/internal/tests/storetest"
)

// runUntilKilled runs Millrace, and reports whether it was killed. Before Millrace starts, it passes the
// process ID to the function arm, which sets up the kill.
func (w *testEnv) runUntilKilled(args []string, arm func(pid int), env ...string) bool {
	w.Helper()
	cmd := w.command(args...)
	cmd.Path, cmd.Args = "/bin/sh", append([]string{"sh", "-c", `read armed; exec "$@"`, "sh"}, cmd.Args...)
	var said strings.Builder
	cmd.Env, cmd.Stderr = append(cmd.Env, append(env, "TMPDIR="+w.TempDir())...), &said
	gate, err := cmd.StdinPipe()
	if err != nil || cmd.Start() != nil {
		w.Fatalf("%v doesn't start", args)
	}
	arm(cmd.Process.Pid)
	gate.Close()
	if err = cmd.Wait(); cmd.ProcessState.ExitCode() > 0 {
		w.Fatalf("%v: %s", err, &said)
	}
	return err != nil
}

// killAtRequest runs Millrace, and kills it just before its nth write request to a bucket. Only requests whose
// description contains the given text are counted. Writes reach the server one at a time, and no write reaches it
// after the kill.
func (w *testEnv) killAtRequest(b *storetest.Bucket, args []string, text string, n int) bool {
	var turn sync.Mutex
	proxy := storetest.NewProxy(w.T, b.Server.Endpoint())
	return w.runUntilKilled(args, func(pid int) {
		proxy.SetFaultHook(func(r storetest.Request) storetest.Fault {
			if !storetest.MatchOps(storetest.OpWrite, storetest.OpCopy, storetest.OpDelete)(r) {
				return storetest.Fault{}
			}
			turn.Lock()
			// Hold the lock until the request has ended.
			defer func() { context.AfterFunc(r.HTTP.Context(), turn.Unlock) }()
			if strings.Contains(r.String(), text) {
				if n--; n == 0 {
					_ = unix.Kill(pid, unix.SIGKILL)
				}
			}
			return storetest.Fault{DropRequest: n <= 0}
		})
	}, "AWS_ENDPOINT_URL="+proxy.Endpoint)
}

// partitionedJobArgs is a job that writes the column x to a folder for each value of k.
var partitionedJobArgs = []string{"--sql", "SELECT x, x % 3 AS k FROM input", "--partition-by", "k", "--output-format", "json"}

// threeRecords returns the content of input file n, counting from 0. The file has one record for each of the three
// partitions.
func threeRecords(n int) string { return fmt.Sprintf("x\n%d\n%d\n%d\n", 3*n, 3*n+1, 3*n+2) }

// wantedRecords returns the sorted output for the first n files.
func wantedRecords(n int) string {
	var lines []string
	for x := range 3 * n {
		lines = append(lines, fmt.Sprintf(`{"x":%d}`, x))
	}
	slices.Sort(lines)
	return strings.Join(lines, " ")
}

// consumeOutput moves the finished files out of the folder "out", as a consumer of the output might do.
func (w *testEnv) consumeOutput() {
	for name, text := range w.readTree("out") {
		if strings.HasPrefix(name, "k=") {
			w.write(fmt.Sprint("taken/", len(w.listFolder("taken"))), text)
			if err := os.Remove(w.path("out/" + name)); err != nil {
				w.Fatal(err)
			}
		}
	}
}

// The input and the store are in a bucket. A run is killed at each step, and a new input file arrives after each
// kill.
func TestIncremental_SurvivesKillAtEachBucketWrite(t *testing.T) {
	needSQL(t)
	t.Parallel()
	server := storetest.NewBucket(t, "s3").Server
	type step struct {
		text string
		n    int
	}
	// check kills a run at the given step, and reports whether the run has reached that step. Normally it kills
	// the first run. If the flags overwrite the output, it lets the first run finish and kills the second.
	check := func(t *testing.T, toBucket bool, at step, flags ...string) (killed bool) {
		t.Run(fmt.Sprint(at, flags), func(t *testing.T) {
			w, b, out := newLongEnv(t, nil), server.NewBucket(t), "out/"
			if w.extraEnv = b.Env(); toBucket {
				out = b.URL(out)
			}
			args := append([]string{"run", "--incremental", "--store", b.URL("state"), b.URL("in/*.csv"), "-o", out}, partitionedJobArgs...)
			if b.Put("in/0.csv", threeRecords(0)); len(flags) > 0 {
				w.wantSuccess(w.run(args...), "")
			}
			b.Put("in/1.csv", threeRecords(1))
			killed = w.killAtRequest(b, slices.Concat(args, flags), at.text, at.n)
			// At this step no file is being copied, so a consumer can safely take the finished files.
			if at.text == "/state-" {
				for _, key := range b.Keys("out/k=") {
					w.write(key, b.Get(key))
					b.Remove(key)
				}
			}
			if len(flags) == 0 {
				w.consumeOutput()
			}
			b.Put("in/2.csv", threeRecords(2))
			w.wantSuccess(w.run(args...), "")
			// An overwrite that was killed in its commit stays retriable. Its retry must spare the later run's rows.
			if left := b.Keys("state/runs/index/outputs"); len(flags) > 0 && len(left) > 0 {
				if got := w.run("retry", "--store", b.URL("state"), filepath.Base(left[0])); got.status != 0 {
					w.wantFailure(got, "another job has changed the bookmark") // the commit had not taken effect
				}
			}
			for _, key := range b.Keys("out/") {
				w.write(key, b.Get(key))
			}
			w.consumeOutput()
			w.wantOutputLines("taken", wantedRecords(3))
			w.wantOutputLines("out", "")
			if left := b.Keys("state/runs/index/outputs"); len(left) > 0 {
				t.Errorf("left in the store: %v", left)
			}
		})
		return killed
	}
	for _, toBucket := range []bool{false, true} {
		t.Run(fmt.Sprint("output in the bucket=", toBucket), func(t *testing.T) {
			t.Parallel()
			steps := []step{{"/data-", 1}, {"/state-", 1}, {"/state-", 2}, {"/state-", 3}, {"/index/outputs/", 2}}
			if toBucket {
				steps = []step{{"/state-", 1}, {"copy ", 1}, {"copy ", 3}, {"/state-", 2}}
			}
			for _, at := range steps {
				if !check(t, toBucket, at) {
					t.Errorf("the run has no step %v", at)
				}
			}
			for _, flags := range [][]string{nil, {"--overwrite"}} {
				for n := 1; os.Getenv("BUCKET_TESTS") == "full" && check(t, toBucket, step{"", n}, flags...); {
					n++
				}
			}
		})
	}
}

// The input, the store and the output are local folders. The kernel kills the run as soon as it creates a name in
// a chosen folder.
func TestIncremental_SurvivesKillAtEachRename(t *testing.T) {
	needSQL(t)
	w := newParallelEnv(t, map[string]string{"in/0.csv": threeRecords(0)})
	args := incrementalArgs(append([]string{"in", "-o", "out/"}, partitionedJobArgs...)...)
	w.wantSuccess(w.run(args...), "")
	files := 1
	killAt := func(name string) {
		w.write(fmt.Sprint("in/", files, ".csv"), threeRecords(files))
		files++
		folder, err := os.Open(w.path(name))
		if err != nil {
			t.Fatal(err)
		}
		const onCreate = 4 // DN_CREATE
		killed := w.runUntilKilled(args, func(pid int) {
			for _, call := range [][2]int{{unix.F_SETOWN, pid}, {unix.F_SETSIG, int(unix.SIGKILL)}, {unix.F_NOTIFY, onCreate}} {
				if err == nil {
					_, err = unix.FcntlInt(folder.Fd(), call[0], call[1])
				}
			}
		})
		if folder.Close(); err != nil {
			t.Skipf("SKIPPED: the kernel can't signal changes of a folder: %v", err)
		} else if !killed {
			t.Errorf("the run has added nothing to %s", name)
		}
	}
	for _, name := range []string{"state/runs", "out", "out/k=0", "out/k=1", "out/k=2"} {
		killAt(name)
		w.consumeOutput()
		w.wantSuccess(w.run(args...), "")
		w.consumeOutput()
		w.wantOutputLines("taken", wantedRecords(files))
		w.wantOutputLines("out", "")
	}

	// If output files are deleted during their commit, the next run produces them again.
	killAt("out/k=0")
	staging, _ := filepath.Glob(w.path("out/_millrace*"))
	if len(staging) == 0 || os.RemoveAll(staging[0]) != nil {
		t.Fatalf("can't delete the staged output: %v", staging)
	}
	w.wantSuccess(w.run(args...), "")
	w.consumeOutput()
	w.wantOutputLines("taken", wantedRecords(files))
	w.wantSuccess(w.run(append(args, "--overwrite")...), "")
	w.wantOutputLines("out", wantedRecords(files))
	w.wantNoRetriableRun()
}

// One of a run's writes is delayed until the run has lost its lock, and another run has done all the work. The
// late write must leave nothing behind.
func TestIncremental_OvertakenRunLeavesNothingInBucket(t *testing.T) {
	t.Parallel()
	server := storetest.NewBucket(t, "gs").Server
	for _, delayed := range []string{"/data-", "_millrace"} {
		w, b := newLongEnv(t, map[string]string{"in/a.txt": "a\n"}), server.NewBucket(t)
		args := []string{"run", "--incremental", "--store", b.URL("state"), "--command", "cat", "in", "-o", b.URL("out/")}
		w.extraEnv = b.Env()
		var overtaken atomic.Bool
		otherRunEnded := make(chan struct{})
		b.SetFaultHook(func(r storetest.Request) storetest.Fault {
			if storetest.MatchOps(storetest.OpWrite)(r) && strings.Contains(r.String(), delayed) && !overtaken.Swap(true) {
				defer close(otherRunEnded)
				for _, lease := range b.Keys("state/runs/index/locks/") {
					if !strings.Contains(lease, "-1.") { // remove the bookmark's lock, but not the run journal's lock
						b.Remove(lease)
					}
				}
				w.wantSuccess(w.run(args...), "")
			}
			return storetest.Fault{}
		})
		w.wantFailure(w.run(args...), "another job has changed the bookmark")
		if !overtaken.Load() {
			t.Fatalf("%s: no write was delayed", delayed)
		}
		<-otherRunEnded // the first run may notice its lost lock before its write is answered
		if left := b.Keys("out/"); len(left) != 3 {
			t.Errorf("%s: want one file, a marker and _SUCCESS: %v", delayed, left)
		}
	}
}

func TestStore_NextRunDeletesKilledRunsEnvValues(t *testing.T) {
	t.Parallel()
	const secret = "hunter2hunter2"
	for name, c := range map[string]struct{ first, second, printed string }{
		"same output":       {"--key K -o out/ --overwrite", "-o out/ --overwrite", ""},
		"same key":          {"--key K -o out/", "--key K -o out/", ""},
		"same key, printed": {"--key K", "--key K", "a\n"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			server := storetest.NewBucket(t, "s3").Server
			for n, killed := 1, true; killed; n += 2 {
				w := newTestEnv(t, map[string]string{"in/1.txt": "a\n"})
				b := server.NewBucket(t)
				w.extraEnv = b.Env()
				args := []string{"run", "--store", b.URL("state"), "--command", "cat", "--env", "API_TOKEN=" + secret, "in"}
				killed = w.killAtRequest(b, slices.Concat(args, strings.Fields(c.first)), "", n)
				w.wantSuccess(w.run(slices.Concat(args, strings.Fields(c.second))...), c.printed)
				for _, key := range b.Keys("state/") {
					if strings.Contains(key, "/index/outputs/") || strings.Contains(b.Get(key), secret) {
						t.Errorf("a kill at write %d has left %s", n, key)
					}
				}
			}
		})
	}
}

func TestStore_NextRunRepeatsFailedCleanup(t *testing.T) {
	t.Parallel()
	const secret = "hunter2hunter2"
	w := newTestEnv(t, map[string]string{"in/1.txt": "a\n"})
	b := storetest.NewBucket(t, "s3")
	w.extraEnv = b.Env()
	args := []string{"run", "--store", b.URL("state"), "--command", "cat", "--env", "API_TOKEN=" + secret, "in", "--key", "K"}
	hasSecret := func(key string) bool { return strings.Contains(b.Get(key), secret) }

	proxy := storetest.NewProxy(t, b.Server.Endpoint())
	proxy.SetFaultHook(func(r storetest.Request) storetest.Fault {
		if storetest.MatchOps(storetest.OpWrite)(r) && strings.Contains(r.Key, "snap") {
			return storetest.Fault{HTTPStatus: 403, ErrorCode: "AccessDenied"}
		}
		return storetest.Fault{}
	})
	for range 2 { // the cleanup fails in the run itself, and in the first repetition
		denied := w.command(args...)
		denied.Env = append(denied.Env, "AWS_ENDPOINT_URL="+proxy.Endpoint)
		w.runCommand(denied)
	}
	if !slices.ContainsFunc(b.Keys("state/"), hasSecret) {
		t.Fatal("the cleanup has not failed")
	}

	w.wantSuccess(w.run(args...), "a\n", "is complete")
	if slices.ContainsFunc(b.Keys("state/"), hasSecret) {
		t.Error("the variable is still stored")
	}
}
