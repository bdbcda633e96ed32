package cli

import (
	"bytes"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/storetest"
)

// bucketWorkspace is a workspace whose processes have access to a bucket on an emulator.
type bucketWorkspace struct {
	*workspace
	bucket *storetest.Bucket
}

func runsFullBucketTests() bool { return os.Getenv("BUCKET_TESTS") == "full" }

// forEachBucketEmulator runs a test against the fastest cloud emulator. If all bucket tests are requested, it runs the
// test against each emulator.
func forEachBucketEmulator(t *testing.T, test func(w bucketWorkspace)) {
	t.Parallel()
	for _, scheme := range storetest.Schemes {
		if scheme == "gs" || runsFullBucketTests() {
			t.Run(scheme, func(t *testing.T) {
				w := bucketWorkspace{bucket: storetest.NewBucket(t, scheme)}
				w.workspace = newSerialWorkspace(t, map[string]string{"a.txt": "a\n", "b.txt": "b\n"})
				w.extraEnv = w.bucket.Env()
				test(w)
			})
		}
	}
}

// wantCommittedLines checks that an output folder has a _SUCCESS file and no staged files, and that it holds the given
// lines in any order.
func (w bucketWorkspace) wantCommittedLines(prefix, want string) {
	w.Helper()
	var lines []string
	keys := w.bucket.Keys(prefix)
	for _, key := range keys {
		lines = append(lines, strings.Fields(w.bucket.Get(key))...)
	}
	slices.Sort(lines)
	if strings.Join(lines, " ") != want || !slices.Contains(keys, prefix+"_SUCCESS") || strings.Contains(fmt.Sprint(keys), "_millrace") {
		w.Fatalf("%q hold %q, want %q", keys, lines, want)
	}
}

func (w bucketWorkspace) wantObjectKeys(prefix string, want ...string) {
	w.Helper()
	if got := w.bucket.Keys(prefix); !slices.Equal(got, want) {
		w.Errorf("the keys are %q, want %q", got, want)
	}
}

// downloadBucket copies the bucket's objects into the folder "copy" in the workspace's working folder.
func (w bucketWorkspace) downloadBucket() {
	for _, key := range w.bucket.Keys("") {
		if err := os.MkdirAll(filepath.Join(w.dir, "copy", filepath.Dir(key)), 0o755); err != nil {
			w.Fatal(err)
		}
		w.writeFile("copy/"+key, w.bucket.Get(key))
	}
}

func TestBucketOutput_WritesAppendsAndOverwritesFolders(t *testing.T) {
	forEachBucketEmulator(t, func(w bucketWorkspace) {
		url := w.bucket.URL
		cat := func(args ...string) commandResult {
			return w.run("", append([]string{"run", "--command", "cat"}, args...)...)
		}
		w.want(cat("?.txt", "-o", url(""), "--single"), 0, "", "wrote 1 file (4 B) to "+url(""))
		w.wantCommittedLines("", "a b")
		w.bucket.PutAll(map[string]string{"out2/x/a +.txt": "x\n", "out2/y/b.txt": "y\n"})
		w.want(cat("a.txt", "-o", url("out")), 0, "")
		w.want(cat("b.txt", "-o", url("out/")), 1, "", "is not empty", "--append")
		w.want(cat("b.txt", "-o", url("out/"), "--append"), 0, "", "wrote 1 file")
		w.want(cat(url("out/"), "-o", url("out"), "--overwrite"), 1, "", "which is input")
		w.want(cat("a.txt", "-o", url("out"), "--overwrite", "--store", w.bucket.DataRootURL("out/state")), 2, "", "would remove the --store")
		w.wantCommittedLines("out/", "a b")
		w.want(cat(url("out2"), "-o", url("out"), "--overwrite", "--output-name", "{dir}/{stem}.md"), 0, "")
		w.wantCommittedLines("out/", "x y")
		w.wantObjectKeys("out/x", "out/x/a +.md")
		w.wantObjectKeys("out2/", "out2/x/a +.txt", "out2/y/b.txt")
		w.want(cat("a.txt", "-o", "https://example.com/x.txt"), 2, "", "can only be read")

		// If the server refuses an upload, the error must not blame a record.
		w.bucket.SetFaultHook(func(r storetest.Request) (f storetest.Fault) {
			if r.Op == storetest.OpWrite && !slices.Contains([]string{"marker", "empty"}, filepath.Base(r.Key)) {
				f.HTTPStatus = http.StatusForbidden
			}
			return f
		})
		w.want(cat("?.txt", "-o", url("denied"), "--max-bad", "9"), 1, "", url("denied"))
		w.wantObjectKeys("denied")
	})
}

func TestBucketOutput_IsReadableByDuckDB(t *testing.T) {
	skipWithoutSQL(t)
	forEachBucketEmulator(t, func(w bucketWorkspace) {
		const rows = "SELECT i, i % 70 AS k, md5(i::VARCHAR) AS h FROM range(40000) t(i)"
		url := w.bucket.URL
		w.bucket.BlockUntilConcurrent(64, storetest.MatchOps(storetest.OpCopy))
		w.want(w.run("", "run", "--sql", rows, "-o", url("t"), "--partition-by", "k", "--output-format", "parquet"), 0, "", "wrote 70 files")
		for k, option := range []string{"APPEND", "OVERWRITE_PARTITIONS"} {
			w.want(w.run("", "run", "--sql", fmt.Sprintf("COPY (SELECT -1::BIGINT AS i, %d AS k, '' AS h) TO '%s' (FORMAT parquet, PARTITION_BY k, %s)", k, url("t"), option)), 0, "")
		}
		w.bucket.Put("x.csv.gz", "old")
		w.want(w.run("", "run", "--sql", rows, "-o", url("x.csv.gz")), 1, "", "add --overwrite")
		w.want(w.run("", "run", "--sql", rows, "-o", url("x.csv.gz"), "--overwrite"), 0, "")
		w.want(w.run("", "run", "--sql", rows, "-o", url("x.parquet")), 0, "", "to "+url("x.parquet"))
		w.want(w.run("", "run", "--sql", "FROM input", url("x.parquet"), "-o", url("large"), "--single"), 0, "")
		w.want(w.run("", "run", "--sql", "FROM input", url("*.parquet"), "-o", url("x.parquet"), "--overwrite"), 2, "", "also an input")
		w.want(w.run("", "run", "--sql", "SELECT error('no')", "-o", url("x.parquet"), "--overwrite"), 1, "")
		w.wantObjectKeys(".m")
		w.downloadBucket()
		for files, want := range map[string]string{
			"x.csv.gz": rows, "x.parquet": rows, "large/*.parquet": rows,
			"t/**/*.parquet": rows + " WHERE k != 1 UNION ALL VALUES (-1, 0, ''), (-1, 1, '')",
		} {
			const digest = "SELECT count(*), sum(hash(i, k, h))::VARCHAR FROM "
			if got, want := w.queryDuckDB(digest+"'"+w.dir+"/copy/"+files+"'"), w.queryDuckDB(digest+"("+want+")"); got != want {
				w.Errorf("%s has %s, want %s", files, got, want)
			}
		}
	})
}

func TestBucketOutput_ResumesAfterInterrupt(t *testing.T) {
	forEachBucketEmulator(t, func(w bucketWorkspace) {
		const program = `read x; echo $x >>ran; if [ $x = b -a ! -e again ]; then ` + announceAndHangScript + `; fi; echo $x`
		job := []string{"-j", "1", "--shell", "--command", program, "?.txt", "-o", w.bucket.URL("out/")}
		interrupt := func(args []string) commandResult {
			os.Remove(filepath.Join(w.dir, "running"))
			cmd, _, stderr := w.startAndAwaitProgram(args...)
			cmd.Process.Signal(syscall.SIGINT)
			return w.resultAfterWait(cmd, cmd.Wait(), &bytes.Buffer{}, stderr)
		}
		interrupt(append(runArgs("--keep=0"), job...))
		w.wantObjectKeys("")
		interrupt(runArgs(job...))
		saved := interrupt(runArgs(job...)) // this run replaces the previous one
		w.wantObjectKeys("out/part")
		w.writeFile("again", "")
		w.writeFile("ran", "")
		w.want(w.run("", w.suggestedRetryArgs(saved)...), 0, "", "wrote 2 files")
		w.wantFileContentOrAbsent("ran", "b\n")
		w.wantCommittedLines("out/", "a b")
	})
}

// The process is killed after the server has made a change, but before the process gets the response.
func TestBucketOutput_SurvivesKillAtEachChange(t *testing.T) {
	forEachBucketEmulator(t, func(w bucketWorkspace) {
		modes, step := map[string]string{"--append": "a b old"}, int64(3)
		if runsFullBucketTests() {
			modes["--overwrite"], step = "a b", 1
		}
		w.extraEnv = append(w.extraEnv, "TMPDIR="+w.TempDir()) // a killed process leaves its temporary files
		for mode, want := range modes {
			for at := step; ; at += step {
				prefix := fmt.Sprintf("out%s%d/", mode, at)
				w.bucket.PutAll(map[string]string{prefix + "_SUCCESS": "", prefix + "old": "old\n"})
				args := []string{"run", "--key", prefix, "--command", "cat", "--batch", "1", "?.txt", "-o", w.bucket.URL(prefix), mode}
				killed := w.killAfterBucketChanges(at, args)
				if killed {
					w.want(w.run("", args...), 0, "")
				}
				w.wantCommittedLines(prefix, want)
				if !killed {
					if w.Logf("%s: killed at %d changes", mode, at/step-1); at < 10 {
						w.Error("too few changes")
					}
					break
				}
			}
		}
	})
}

// killAfterBucketChanges runs a process, and kills it when it has made the given number of changes to the bucket. It
// returns false if the process ended before that.
func (w bucketWorkspace) killAfterBucketChanges(changeCount int64, args []string) bool {
	cmd, started := w.newCommand(args...), make(chan struct{})
	var changes, answered atomic.Int64
	w.bucket.SetFaultHook(func(r storetest.Request) storetest.Fault {
		if !storetest.MatchOps(storetest.OpWrite, storetest.OpCopy, storetest.OpDelete)(r) {
			return storetest.Fault{}
		}
		if changes.Add(1) > changeCount {
			return storetest.Fault{DropRequest: true}
		}
		return storetest.Fault{OnResponse: func(*http.Response) {
			if <-started; answered.Add(1) == changeCount {
				cmd.Process.Kill()
			}
		}}
	})
	defer w.bucket.SetFaultHook(nil)
	if err := cmd.Start(); err != nil {
		w.Fatal(err)
	}
	close(started)
	cmd.Wait()
	return changes.Load() >= changeCount
}

func TestBucketOutput_IsWrittenAndRetriedOnCluster(t *testing.T) {
	forEachBucketEmulator(t, func(w bucketWorkspace) {
		url, c := w.bucket.URL, w.startCluster()
		c.startWorker("one", "--data-root", w.bucket.DataRootURL("root"))
		w.writeFile("picky.sh", failOnListedLinesScript)
		w.writeFile("n.txt", numberedLines(2))
		w.writeFile("broken", "n0000\n")
		id := c.submit("--command", w.scriptCommand("picky.sh"), "--max-bad", "1", "--retries", "0", "--batch", "1/1", "n.txt", "-o", url("root"), "--append")
		c.runClient("get", "--watch", id)
		w.wantCommittedLines("root/", "n0001")
		w.writeFile("broken", "none\n")
		w.want(c.runClient("retry", id), 0, "1 record was retried: 1 succeeded, 0 dead-lettered again; their output is in "+url("root")+"\n")
		w.wantCommittedLines("root/", "n0000 n0001")
		w.want(c.runClient("submit", "--wait", "--command", "cat", url("root"), "-o", url("one.txt")), 0, "")
		if got := w.bucket.Get("one.txt"); got != "n0001\nn0000\n" {
			w.Errorf("the object has %q", got)
		}
	})
}

func TestBucketOutput_CancelKeepsOldOutput(t *testing.T) {
	forEachBucketEmulator(t, func(w bucketWorkspace) {
		c := w.startCluster()
		c.startWorker("one", "--data-root", w.bucket.DataRootURL("out"))
		w.writeFile("slow.sh", "read x; echo $x; if [ $x = b -a ! -e '"+w.dir+"/again' ]; then sleep 1000; fi\n")
		w.writeFile("job.yaml", fmt.Sprintf("source: {files: [a.txt, b.txt]}\nbatch: {records: 1}\nstages: [{command: %q}]\n"+
			"sink: {files: {folder: %q, overwrite: true}}\n", w.scriptCommand("slow.sh"), w.bucket.URL("out")))
		w.bucket.PutAll(map[string]string{"out/_SUCCESS": "", "out/old": "old\n"})
		id := c.submit("job.yaml")
		c.pollJobUntil(id, func(j *pb.Job) bool { return j.GetStats().GetBatchesDone() > 0 })
		c.mustStdout(c.runClient("cancel", id))
		w.wantObjectKeys("out/part")
		c.mustStdout(c.runClient("rm", id)) // the staged files are kept for a retry until the job is removed
		for deadline := time.Now().Add(processTimeout); len(w.bucket.Keys("out/_millrace")) > 0 && time.Now().Before(deadline); {
			c.listJobs() // this call only slows down the polling
		}
		w.wantCommittedLines("out/", "old")
		w.writeFile("again", "")
		c.mustStdout(c.runClient("submit", "--wait", "job.yaml"))
		w.wantCommittedLines("out/", "a b")
	})
}

func TestOutputFolder_AppendsAndOverwritesPartitions(t *testing.T) {
	longtest.Skip(t)
	skipWithoutSQL(t)
	w := newWorkspace(t, nil)
	write := func(values string, flags ...string) commandResult {
		return w.run("", append([]string{"run", "--sql", "FROM (VALUES " + values + ") t(k, v)", "--output-format", "csv", "-o", "out/"}, flags...)...)
	}
	w.want(write("(1, 'a'), (10, 'b')", "--partition-by=k", "--append"), 0, "")
	w.want(write("(1, 'c'), (10, 'd')", "--partition-by=k", "--append"), 0, "", "wrote 2 files")
	w.want(write("(1, 'e'), (2, 'f')", "--partition-by=k", "--overwrite-partitions"), 0, "")
	w.want(write("(1, 'x')", "--overwrite-partitions", "--partition-by=v"), 1, "", "partitioned by k")
	w.want(write("(1, 'x')", "--overwrite", "--append"), 2, "", "keep one")
	if got := w.queryDuckDB("SELECT string_agg(v, '' ORDER BY v) AS v FROM '" + w.dir + "/out/*/*.csv'"); got != w.queryDuckDB("SELECT 'bdef' AS v") {
		t.Errorf("the folder has %s", got)
	}
}
