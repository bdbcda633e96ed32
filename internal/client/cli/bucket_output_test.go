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

// lake is a test world whose processes have access to a bucket on an emulator.
type lake struct {
	*world
	bucket *storetest.Bucket
}

func allBucketTests() bool { return os.Getenv("BUCKET_TESTS") == "full" }

// eachLake runs a test against the fastest cloud emulator. If all bucket tests are requested, it runs the test
// against each emulator.
func eachLake(t *testing.T, test func(w lake)) {
	t.Parallel()
	for _, scheme := range storetest.Schemes {
		if scheme == "gs" || allBucketTests() {
			t.Run(scheme, func(t *testing.T) {
				w := lake{bucket: storetest.NewBucket(t, scheme)}
				w.world = newSerialWorld(t, map[string]string{"a.txt": "a\n", "b.txt": "b\n"})
				w.env = w.bucket.Env()
				test(w)
			})
		}
	}
}

// wantLines checks that an output folder has a _SUCCESS file and no staged files, and that it holds the given
// lines in any order.
func (w lake) wantLines(prefix, want string) {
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

func (w lake) wantKeys(prefix string, want ...string) {
	w.Helper()
	if got := w.bucket.Keys(prefix); !slices.Equal(got, want) {
		w.Errorf("the keys are %q, want %q", got, want)
	}
}

// download copies the bucket's objects into the folder "copy" in the world's working folder.
func (w lake) download() {
	for _, key := range w.bucket.Keys("") {
		if err := os.MkdirAll(filepath.Join(w.dir, "copy", filepath.Dir(key)), 0o755); err != nil {
			w.Fatal(err)
		}
		w.write("copy/"+key, w.bucket.Get(key))
	}
}

func TestBucketOutputFolders(t *testing.T) {
	eachLake(t, func(w lake) {
		url := w.bucket.URL
		cat := func(args ...string) outcome {
			return w.run("", append([]string{"run", "--command", "cat"}, args...)...)
		}
		w.want(cat("?.txt", "-o", url(""), "--single"), 0, "", "wrote 1 file (4 B) to "+url(""))
		w.wantLines("", "a b")
		w.bucket.PutAll(map[string]string{"out2/x/a +.txt": "x\n", "out2/y/b.txt": "y\n"})
		w.want(cat("a.txt", "-o", url("out")), 0, "")
		w.want(cat("b.txt", "-o", url("out/")), 1, "", "is not empty", "--append")
		w.want(cat("b.txt", "-o", url("out/"), "--append"), 0, "", "wrote 1 file")
		w.want(cat(url("out/"), "-o", url("out"), "--overwrite"), 1, "", "which is input")
		w.want(cat("a.txt", "-o", url("out"), "--overwrite", "--store", w.bucket.Root("out/state")), 2, "", "would remove the --store")
		w.wantLines("out/", "a b")
		w.want(cat(url("out2"), "-o", url("out"), "--overwrite", "--output-name", "{dir}/{stem}.md"), 0, "")
		w.wantLines("out/", "x y")
		w.wantKeys("out/x", "out/x/a +.md")
		w.wantKeys("out2/", "out2/x/a +.txt", "out2/y/b.txt")
		w.want(cat("a.txt", "-o", "https://example.com/x.txt"), 2, "", "can only be read")

		// If the server refuses an upload, the error must not blame a record.
		w.bucket.Hook(func(r storetest.Request) (f storetest.Fault) {
			if r.Op == storetest.Write && !slices.Contains([]string{"marker", "empty"}, filepath.Base(r.Key)) {
				f.Status = http.StatusForbidden
			}
			return f
		})
		w.want(cat("?.txt", "-o", url("denied"), "--max-bad", "9"), 1, "", url("denied"))
		w.wantKeys("denied")
	})
}

func TestBucketOutputIsReadByDuckDB(t *testing.T) {
	needSQL(t)
	eachLake(t, func(w lake) {
		const rows = "SELECT i, i % 70 AS k, md5(i::VARCHAR) AS h FROM range(40000) t(i)"
		url := w.bucket.URL
		w.bucket.Gather(64, storetest.Is(storetest.Copy))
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
		w.wantKeys(".m")
		w.download()
		for files, want := range map[string]string{
			"x.csv.gz": rows, "x.parquet": rows, "large/*.parquet": rows,
			"t/**/*.parquet": rows + " WHERE k != 1 UNION ALL VALUES (-1, 0, ''), (-1, 1, '')",
		} {
			const digest = "SELECT count(*), sum(hash(i, k, h))::VARCHAR FROM "
			if got, want := w.duckDB(digest+"'"+w.dir+"/copy/"+files+"'"), w.duckDB(digest+"("+want+")"); got != want {
				w.Errorf("%s has %s, want %s", files, got, want)
			}
		}
	})
}

func TestBucketOutputAfterCtrlC(t *testing.T) {
	eachLake(t, func(w lake) {
		const program = `read x; echo $x >>ran; if [ $x = b -a ! -e again ]; then ` + hangs + `; fi; echo $x`
		job := []string{"-j", "1", "--shell", "--command", program, "?.txt", "-o", w.bucket.URL("out/")}
		interrupt := func(args []string) outcome {
			os.Remove(filepath.Join(w.dir, "running"))
			cmd, _, stderr := w.started(args...)
			cmd.Process.Signal(syscall.SIGINT)
			return w.outcomeOf(cmd, cmd.Wait(), &bytes.Buffer{}, stderr)
		}
		interrupt(append(runArgs("--keep=0"), job...))
		w.wantKeys("")
		interrupt(runArgs(job...))
		saved := interrupt(runArgs(job...)) // this run replaces the previous one
		w.wantKeys("out/part")
		w.write("again", "")
		w.write("ran", "")
		w.want(w.run("", w.continuing(saved)...), 0, "", "wrote 2 files")
		w.wantText("ran", "b\n")
		w.wantLines("out/", "a b")
	})
}

// The process is killed after the server has made a change, but before the process gets the response.
func TestBucketOutputSurvivesKillAtEachChange(t *testing.T) {
	eachLake(t, func(w lake) {
		modes, step := map[string]string{"--append": "a b old"}, int64(3)
		if allBucketTests() {
			modes["--overwrite"], step = "a b", 1
		}
		w.env = append(w.env, "TMPDIR="+w.TempDir()) // a killed process leaves its temporary files
		for mode, want := range modes {
			for at := step; ; at += step {
				prefix := fmt.Sprintf("out%s%d/", mode, at)
				w.bucket.PutAll(map[string]string{prefix + "_SUCCESS": "", prefix + "old": "old\n"})
				args := []string{"run", "--key", prefix, "--command", "cat", "--batch", "1", "?.txt", "-o", w.bucket.URL(prefix), mode}
				killed := w.killAtChange(at, args)
				if killed {
					w.want(w.run("", args...), 0, "")
				}
				w.wantLines(prefix, want)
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

// killAtChange runs a process, and kills it when it has made the given number of changes to the bucket. It returns
// false if the process ended before that.
func (w lake) killAtChange(at int64, args []string) bool {
	cmd, started := w.command(args...), make(chan struct{})
	var changes, answered atomic.Int64
	w.bucket.Hook(func(r storetest.Request) storetest.Fault {
		if !storetest.Is(storetest.Write, storetest.Copy, storetest.Delete)(r) {
			return storetest.Fault{}
		}
		if changes.Add(1) > at {
			return storetest.Fault{Drop: true}
		}
		return storetest.Fault{Answered: func(*http.Response) {
			if <-started; answered.Add(1) == at {
				cmd.Process.Kill()
			}
		}}
	})
	defer w.bucket.Hook(nil)
	if err := cmd.Start(); err != nil {
		w.Fatal(err)
	}
	close(started)
	cmd.Wait()
	return changes.Load() >= at
}

func TestBucketOutputOnACluster(t *testing.T) {
	eachLake(t, func(w lake) {
		url, c := w.bucket.URL, w.cluster()
		c.worker("one", "--data-root", w.bucket.Root("root"))
		w.write("picky.sh", picky)
		w.write("n.txt", numbers(2))
		w.write("broken", "n0000\n")
		id := c.submit("--command", w.script("picky.sh"), "--max-bad", "1", "--retries", "0", "--batch", "1/1", "n.txt", "-o", url("root"), "--append")
		c.ask("get", "--watch", id)
		w.wantLines("root/", "n0001")
		w.write("broken", "none\n")
		w.want(c.ask("retry", id), 0, "1 record was retried: 1 succeeded, 0 dead-lettered again; their output is in "+url("root")+"\n")
		w.wantLines("root/", "n0000 n0001")
		w.want(c.ask("submit", "--wait", "--command", "cat", url("root"), "-o", url("one.txt")), 0, "")
		if got := w.bucket.Get("one.txt"); got != "n0001\nn0000\n" {
			w.Errorf("the object has %q", got)
		}
	})
}

func TestBucketOutputOfAJobFileAfterCancel(t *testing.T) {
	eachLake(t, func(w lake) {
		c := w.cluster()
		c.worker("one", "--data-root", w.bucket.Root("out"))
		w.write("slow.sh", "read x; echo $x; if [ $x = b -a ! -e '"+w.dir+"/again' ]; then sleep 1000; fi\n")
		w.write("job.yaml", fmt.Sprintf("source: {files: [a.txt, b.txt]}\nbatch: {records: 1}\nstages: [{command: %q}]\n"+
			"sink: {files: {folder: %q, overwrite: true}}\n", w.script("slow.sh"), w.bucket.URL("out")))
		w.bucket.PutAll(map[string]string{"out/_SUCCESS": "", "out/old": "old\n"})
		id := c.submit("job.yaml")
		c.until(id, func(j *pb.Job) bool { return j.GetStats().GetBatchesDone() > 0 })
		c.output(c.ask("cancel", id))
		w.wantKeys("out/part")
		c.output(c.ask("rm", id)) // the staged files are kept for a retry until the job is removed
		for deadline := time.Now().Add(patience); len(w.bucket.Keys("out/_millrace")) > 0 && time.Now().Before(deadline); {
			c.jobs() // this call only slows down the polling
		}
		w.wantLines("out/", "old")
		w.write("again", "")
		c.output(c.ask("submit", "--wait", "job.yaml"))
		w.wantLines("out/", "a b")
	})
}

func TestAppendAndOverwritePartitionsInAFolder(t *testing.T) {
	longtest.Skip(t)
	needSQL(t)
	w := newWorld(t, nil)
	write := func(values string, flags ...string) outcome {
		return w.run("", append([]string{"run", "--sql", "FROM (VALUES " + values + ") t(k, v)", "--output-format", "csv", "-o", "out/"}, flags...)...)
	}
	w.want(write("(1, 'a'), (10, 'b')", "--partition-by=k", "--append"), 0, "")
	w.want(write("(1, 'c'), (10, 'd')", "--partition-by=k", "--append"), 0, "", "wrote 2 files")
	w.want(write("(1, 'e'), (2, 'f')", "--partition-by=k", "--overwrite-partitions"), 0, "")
	w.want(write("(1, 'x')", "--overwrite-partitions", "--partition-by=v"), 1, "", "partitioned by k")
	w.want(write("(1, 'x')", "--overwrite", "--append"), 2, "", "keep one")
	if got := w.duckDB("SELECT string_agg(v, '' ORDER BY v) AS v FROM '" + w.dir + "/out/*/*.csv'"); got != w.duckDB("SELECT 'bdef' AS v") {
		t.Errorf("the folder has %s", got)
	}
}
