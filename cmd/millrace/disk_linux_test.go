package main_test

import (
	"fmt"
	"os"
	"strings"
	"syscall"
	"testing"

	"github.com/millrace/millrace/internal/jobspec"
)

// small mounts a file system of the given size.
func (w *world) small(name string, bytes int) string {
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
	diskBytes = 2 << 20
	muchText  = "yes | head -c 9000000"
)

func TestFullOutputFolder(t *testing.T) {
	for name, args := range map[string][]string{
		"files":     {"--shell", "--command", muchText},
		"one file":  {"--shell", "--command", muchText, "--single"},
		"JSON":      {"--shell", "--command", muchText, "--command-output", "csv", "--columns", "y VARCHAR", "--output-format", "json"},
		"Parquet":   {"--sql", "SELECT r, hash(r) AS h FROM input, range(1000000) t(r)", "--output-format", "parquet"},
		"many":      {"--sql", "SELECT r FROM input, range(1000000) t(r)", "--output-format", "csv", "--batches", "3"},
		"the mark":  {"--command", "head -c 2097152"},
		"overwrite": {"--shell", "--command", muchText, "--overwrite"},
	} {
		t.Run(name, func(t *testing.T) {
			if args[0] == "--sql" || name == "JSON" { // DuckDB parses --columns
				needSQL(t)
			}
			w := parallel(t, map[string]string{"a.csv": "k,v\nx,1\ny,2\nz,3\n"})
			w.write("b.csv", "k,v\n"+strings.Repeat("x,1\n", 600_000))
			w.small("disk", diskBytes)
			got := w.run(append([]string{"run", "--keep", "0", "--output", "disk/out", "--retries", "1", "a.csv", "b.csv"}, args...)...)
			w.fails(got, "no space left on device", "disk/")
		})
	}
}

func TestFullTemporaryFolder(t *testing.T) {
	for name, args := range map[string][]string{
		"results": {"--keep", "0", "--max-memory", "64MiB", "--shell", "--command", muchText}, // outputs get an eighth of it
		"a sort":  {"--max-memory", "64MiB", "--sql", "SELECT r, hash(r) AS h FROM input, range(4000000) t(r) ORDER BY h"},
		"stdin":   {"--command", "wc -c"},
	} {
		t.Run(name, func(t *testing.T) {
			if name == "a sort" {
				needSQL(t)
			}
			w := parallel(t, map[string]string{"a.csv": "k,v\nx,1\n"})
			w.env = []string{"TMPDIR=" + w.small("disk", diskBytes)}
			file := "a.csv"
			if name == "stdin" {
				file = "-"
			}
			cmd := w.command(append([]string{"run", "--retries", "1", file}, args...)...)
			if name == "stdin" {
				cmd.Stdin = strings.NewReader(strings.Repeat("x\n", 4<<20))
			}
			got := w.finish(cmd)
			got.stderr = strings.ToLower(got.stderr)
			w.fails(got, "no space left on device", "disk")
		})
	}
}

// When the store is full, jobs can still be listed, cancelled and removed. That frees space for other
// jobs.
func TestFullStore(t *testing.T) {
	w := parallel(t, map[string]string{"a.txt": "x\n"})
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
	c.coordinator.sick, c.members["w1"].sick = true, true
	much := []string{"--retries", "0", "--shell", "--command", "yes | head -c 6000000", "a.txt"}
	var done []string
	for {
		id := c.begin(much...)
		c.run("watch", id)
		if j := c.job(id); jobspec.ShortName(j.GetState()) != "done" {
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
	c.eventually("there is room again", func() bool { return c.submit(append([]string{"-q"}, much...)...).status == 0 })
}
