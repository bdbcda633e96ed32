package e2e

import (
	"fmt"
	"io"
	"os"
	"strings"
	"syscall"
	"testing"

	"github.com/millrace/millrace/internal/contract/jobspec"
)

// mountSmallDisk mounts a file system of the given size.
func (w *testEnv) mountSmallDisk(name string, bytes int) string {
	w.Helper()
	path := w.path(name)
	if err := os.Mkdir(path, 0o755); err != nil {
		w.Fatal(err)
	}
	if err := syscall.Mount("tmpfs", path, "tmpfs", 0, fmt.Sprintf("mode=700,size=%d", bytes)); err != nil {
		w.Skipf("SKIPPED: a small file system can't be mounted: %v", err)
	}
	w.Cleanup(func() {
		if left, err := os.ReadDir(path); err != nil || len(left) > 0 {
			w.Errorf("left on the full disk: %v %v", left, err)
		}
		if err := syscall.Unmount(path, 0); err != nil {
			w.Error(err)
		}
	})
	return path
}

const (
	diskBytes         = 2 << 20
	largeOutputScript = "yes | head -c 9000000"
)

func TestSink_FullDiskFailsLocalRun(t *testing.T) {
	t.Parallel()
	for name, args := range map[string][]string{
		"files":     {"--shell", "--command", largeOutputScript},
		"one file":  {"--shell", "--command", largeOutputScript, "--single"},
		"JSON":      {"--shell", "--command", largeOutputScript, "--command-output", "csv", "--columns", "y VARCHAR", "--output-format", "json"},
		"Parquet":   {"--sql", "SELECT r, hash(r) AS h FROM input, range(1000000) t(r)", "--output-format", "parquet"},
		"many":      {"--sql", "SELECT r FROM input, range(1000000) t(r)", "--output-format", "csv", "--batch", "1/3"},
		"the mark":  {"--command", "head -c 2097152"},
		"overwrite": {"--shell", "--command", largeOutputScript, "--overwrite"},
	} {
		t.Run(name, func(t *testing.T) {
			// These cases need SQL support. The JSON case does because DuckDB parses --columns.
			if args[0] == "--sql" || name == "JSON" {
				needSQL(t)
			}
			w := newParallelEnv(t, map[string]string{"a.csv": "k,v\nx,1\ny,2\nz,3\n"})
			w.write("b.csv", "k,v\n"+strings.Repeat("x,1\n", 600_000))
			w.mountSmallDisk("disk", diskBytes)
			got := w.run(append([]string{"run", "--keep", "0", "--output", "disk/out", "--retries", "1", "a.csv", "b.csv"}, args...)...)
			w.wantFailure(got, "no space left on device", "disk/", "the output's disk is full")
		})
	}
}

func TestWorker_FullTempDirFailsLocalRun(t *testing.T) {
	t.Parallel()
	for name, args := range map[string][]string{
		// Outputs may use an eighth of --max-memory, so a low limit forces them into the temporary folder.
		"results": {"--keep", "0", "--max-memory", "64MiB", "--shell", "--command", largeOutputScript},
		"a sort":  {"--max-memory", "64MiB", "--sql", "SELECT r, hash(r) AS h FROM input, range(4000000) t(r) ORDER BY h"},
		"stdin":   {"--command", "wc -c"},
	} {
		t.Run(name, func(t *testing.T) {
			if name == "a sort" {
				needSQL(t)
			}
			w := newParallelEnv(t, map[string]string{"a.csv": "k,v\nx,1\n"})
			w.extraEnv = []string{"TMPDIR=" + w.mountSmallDisk("disk", diskBytes)}
			file := "a.csv"
			if name == "stdin" {
				file = "-"
			}
			cmd := w.command(append([]string{"run", "--retries", "1", file}, args...)...)
			if name == "stdin" {
				cmd.Stdin = strings.NewReader(strings.Repeat("x\n", 4<<20))
			}
			got := w.runCommand(cmd)
			got.stderr = strings.ToLower(got.stderr)
			w.wantFailure(got, "no space left on device", "disk")
		})
	}
}

// A program fills the temporary folder, although the output's disk has room.
func TestCommand_FullTempDirIsNamedInError(t *testing.T) {
	t.Parallel()
	for script, state := range map[string]string{
		largeOutputScript + " >{out}":                          "is full",
		largeOutputScript + " >{out} 2>/dev/null":              "is full",
		largeOutputScript + " >{out} || { rm {out}; exit 1; }": "may have been full",
	} {
		w := newTestEnv(t, map[string]string{"a.txt": "x\n"})
		disk := w.mountSmallDisk("disk", diskBytes)
		w.extraEnv = []string{"TMPDIR=" + disk}
		got := w.run("run", "--keep", "0", "--retries", "0", "--shell", "--command", script, "a.txt", "-o", "out", "--output-name", "{name}")
		w.wantFailure(got, "the temporary folder "+disk+" "+state, "set TMPDIR")
	}
}

// When the store is full, jobs can still be listed, cancelled and removed. That frees space for other
// jobs.
func TestStore_RemovingJobsFreesFullDisk(t *testing.T) {
	w := newParallelEnv(t, map[string]string{"a.txt": "x\n"})
	if err := os.Mkdir(w.path("store"), 0o755); err != nil {
		t.Fatal(err)
	}
	if err := syscall.Mount("tmpfs", w.path("store"), "tmpfs", 0, fmt.Sprintf("mode=700,size=%d", 32<<20)); err != nil {
		t.Skipf("SKIPPED: a small file system can't be mounted: %v", err)
	}
	t.Cleanup(func() {
		if err := syscall.Unmount(w.path("store"), syscall.MNT_DETACH); err != nil {
			t.Error(err)
		}
	})
	c := w.newCluster(1)
	c.coordinator.mayLogErrors, c.members["w1"].mayLogErrors = true, true
	much := []string{"--retries", "0", "--shell", "--command", "yes | head -c 6000000", "a.txt"}
	var done []string
	for {
		id := c.submitAsync(much...)
		c.run("get", "--watch", id)
		if j := c.job(id); jobspec.EnumShortName(j.GetState()) != "done" {
			if j.Failure == nil || !strings.Contains(j.Failure.Message, "no space") && !strings.Contains(j.Failure.Message, "no room") {
				t.Fatalf("it is %+v", j)
			}
			break
		}
		done = append(done, id)
	}
	if len(done) < 2 {
		t.Fatalf("only %d jobs had room", len(done))
	}
	for _, id := range done {
		if got := c.run("rm", id); got.status != 0 {
			t.Fatalf("rm: %+v", got)
		}
	}
	c.eventually("there is room again", func() bool { return c.submitAndWait(append([]string{"-q"}, much...)...).status == 0 })
}

// A disk fills up while a job runs. The job reports which disk is full, waits, and finishes when there is room
// again.
func TestStore_JobWaitsForDiskSpace(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		disk string
		left int64 // how many bytes of the disk stay free
		args []string
		says string
	}{
		"store":  {"store", 256 << 10, nil, "minutes more: the store's disk is full"},
		"log":    {"store", 0, nil, "can't write its log, and all jobs wait for room"},
		"output": {"out", 0, []string{"--output", "out/o/"}, "the output's disk is full"},
	} {
		t.Run(name, func(t *testing.T) {
			w := newParallelEnv(t, map[string]string{"a.txt": "x\n"})
			disk := w.path(test.disk)
			if err := os.Mkdir(disk, 0o755); err != nil {
				t.Fatal(err)
			}
			if err := syscall.Mount("tmpfs", disk, "tmpfs", 0, fmt.Sprintf("mode=700,size=%d", 32<<20)); err != nil {
				t.Skipf("SKIPPED: a small file system can't be mounted: %v", err)
			}
			t.Cleanup(func() { syscall.Unmount(disk, syscall.MNT_DETACH) })
			c := w.newCluster(1)
			c.coordinator.mayLogErrors = true
			held := fmt.Sprintf("touch %q; until [ -e %q ]; do sleep 0.05; done; seq 200000", w.path("began"), w.path("go"))
			job := c.spawn(millraceBinary, append([]string{"submit", "--wait", "--shell", "--command", held, "a.txt"}, test.args...)...)
			go io.Copy(io.Discard, job.out)
			c.eventually("the program runs", func() bool { _, err := os.Stat(w.path("began")); return err == nil })

			fill := disk + "/fill"
			if os.WriteFile(fill, make([]byte, 33<<20), 0o600) == nil {
				t.Fatal("the disk is not full")
			}
			if info, err := os.Stat(fill); err != nil || os.Truncate(fill, info.Size()-test.left) != nil {
				t.Fatal("the file can't be shortened", err)
			}
			w.write("go", "")
			// The log notices the full disk only when it writes an entry, so attach a worker to cause a write.
			if name == "log" {
				c.startWorker("w2")
			}
			c.waitForLog(job, test.says)
			if err := os.Remove(fill); err != nil {
				t.Fatal(err)
			}
			c.awaitExit(job, 0)
			if reason := c.worker("w1").GetReason(); reason != "" {
				t.Errorf("the worker is blamed: %s", reason)
			}
		})
	}
}
