package cli

import (
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/millrace/millrace/internal/tests/longtest"
)

// storedKind is a kind of object in the store.
type storedKind struct {
	name    string
	pattern string                               // matches the names of all objects of this kind
	sample  string                               // a glob; the test damages its last match
	read    func(w *world, store string) outcome // runs commands that read the damaged object
}

// fillStore runs jobs that create every kind of object in a store, and returns these kinds. Some of the jobs fail
// until the file "mended" exists. A test can retry such a job to make it read its objects.
func fillStore(w *world, store string) []storedKind {
	const gated = "test -e mended && cat"
	const halfGated = "if test -e mended; then cat; else ! grep -q n1050; fi" // only the first batch of "in" succeeds
	c := w.cluster("--store", store)
	worker := c.worker("w1", "--slots", "1")
	submit := func(status int, args ...string) string {
		id := c.submit(append([]string{"--retries", "0", "--shell"}, args...)...)
		if got := c.ask("get", "--watch", "-q", id); got.status != status {
			w.Fatalf("%v: %+v", args, got)
		}
		return id
	}
	// This job adds 1 MiB to the coordinator's log, which triggers a snapshot.
	packed := submit(0, "--batch", "40files", "--command", "cat; seq 10000", "in")
	plain := submit(0, "--command", "echo hello >&2; cat", "big.txt")
	bad := submit(0, "--max-bad", "1", "--command", "! grep -q x", "long.txt")
	exchanged := submit(1, "--partitions", "2", "--reducer", gated, "big.txt")
	uploaded := submit(1, "--upload", "--command", gated, "big.txt")
	listed := submit(1, "--batch", "600files", "--command", halfGated, "in")
	large := submit(1, "--command", gated+" # "+strings.Repeat("x", 70<<10), "long.txt")
	for _, p := range []*process{worker, c.coordinator} {
		p.Signal(syscall.SIGTERM)
		p.wait()
	}
	run := func(w *world, store string) outcome {
		return w.run("", "run", "-q", "--store", store, "--key", "k", "--slots", "1", "--retries", "0", "--batch", "600files", "--shell", "--command", halfGated, "in")
	}
	w.want(run(w, store), 1, "", "exited with status 1")
	w.write("mended", "")
	runs, _ := fs.Glob(os.DirFS(store), "runs/*/log")
	stream := func(w *world, store string) outcome {
		const totals = "SELECT line, count(*) AS n FROM input GROUP BY line"
		cmd := w.command("run", "-q", "--store", store, "--follow", "--key", "s", "--output-format", "csv", "--sql", totals, "growing.txt")
		got := w.afterFirstResult(cmd, func() {}, func() { _ = cmd.Process.Signal(syscall.SIGINT) })
		if got.status == 128+int(syscall.SIGINT) {
			got.status = 0
		}
		return got
	}
	w.write("growing.txt", numbers(10_000))
	if got := stream(w, store); got.status != 0 || len(runs) != 1 {
		w.Fatalf("the stream: %s; the runs before it: %v", got.stderr, runs)
	}
	// Append a line, so that the next run must add to a total in the stored checkpoint.
	w.write("growing.txt", numbers(10_000)+numbers(1))

	ask := func(args ...string) func(*world, string) outcome {
		return func(w *world, store string) outcome { return w.cluster("--store", store).ask(args...) }
	}
	retry := func(id string) func(*world, string) outcome {
		return func(w *world, store string) outcome {
			c := w.cluster("--store", store)
			c.worker("w2")
			if got := c.ask("retry", "-q", id); got.status != 0 {
				return got
			}
			return c.ask("result", "-q", id)
		}
	}
	const fence = `[0-9a-f]+-\d+-\d+`
	return []storedKind{
		{"log entry", `log/[0-9a-f]+`, "log/0*", ask("result", "-q", plain)},
		{"snapshot", `log/snapshot-.*`, "log/snapshot-*", ask("result", "-q", packed)},
		{"probe", `probe/.*`, "probe/*/*", ask("result", "-q", plain)},
		{"pack", `jobs/\d+/stage-\d+/` + fence + `-pack-.*`, "jobs/1/stage-*/*-pack-*", ask("result", "-q", packed)},
		{"result", `jobs/\d+/stage-\d+/` + fence, "jobs/2/stage-*/*", ask("result", "-q", plain)},
		{"program log", `jobs/\d+/log/.*`, "jobs/2/log/*", ask("logs", plain)},
		{"dead letters", `jobs/\d+/stage-1000/` + fence, "jobs/3/stage-1000/*", ask("dead", "export", bad)},
		{"exchange", `jobs/\d+/stage-\d+/` + fence, "jobs/4/stage-*/*", retry(exchanged)},
		{"upload", `jobs/\d+/upload/\d+`, "jobs/5/upload/*", retry(uploaded)},
		{"file list", `jobs/\d+/files/` + fence, "jobs/6/files/*", retry(listed)},
		{"overflow", `jobs/\d+/(stage-\d+/)?overflow-[0-9a-f]+`, "jobs/7/overflow-*", retry(large)},
		{"journal of a run", `detail|pruned|(headers|keys|outputs)/.*`, "runs/index/headers/" + filepath.Base(filepath.Dir(runs[0])) + ".*", run},
		{"log entry of a run", `log/[0-9a-f]+`, runs[0] + "/0*", run},
		{"checkpoint", `bookmarks/\w+/data-.*`, "bookmarks/*/data-*", stream},
		{"bookmark", `bookmarks/\w+/state-\d+`, "bookmarks/*/state-*", stream},
	}
}

// wantKnownKinds fails the test if the store has an object that matches none of the kinds.
func (w *world) wantKnownKinds(store string, kinds []storedKind) {
	err := fs.WalkDir(os.DirFS(store), ".", func(name string, entry fs.DirEntry, err error) error {
		// Each run has a nested store under runs/ID/, so allow that prefix.
		matches := func(k storedKind) bool {
			return regexp.MustCompile("^(runs/[^/]+/)?(" + k.pattern + ")$").MatchString(name)
		}
		if err == nil && !entry.IsDir() && !slices.ContainsFunc(kinds, matches) {
			w.Errorf("%s is a new kind of object: give it a checksum, and add it to fillStore", name)
		}
		return err
	})
	if err != nil {
		w.Fatal(err)
	}
}

// copyStore returns a copy of a store.
func (w *world) copyStore(store string) string {
	copied := filepath.Join(w.TempDir(), "store")
	if err := os.CopyFS(copied, os.DirFS(store)); err != nil {
		w.Fatal(err)
	}
	return copied
}

// After one byte of a stored object is changed, each command gives either the right answer or an error that names
// the damaged object. The command `store check` names the object too.
func TestOneChangedByteNeverChangesAnAnswer(t *testing.T) {
	if !longtest.Full() {
		t.Skip("SKIPPED: it starts dozens of clusters; make long runs it")
	}
	needSQL(t)
	all := manyFilesWorld(t)
	all.write("big.txt", numbers(30_000))
	all.write("long.txt", numbers(3)+strings.Repeat("x", 100_000)+"\n")
	intact := filepath.Join(t.TempDir(), "store")
	kinds := fillStore(all, intact)
	all.wantKnownKinds(intact, kinds)
	if got := all.run("", "admin", "store", "check", intact); got.status != 0 {
		t.Fatalf("the intact store: %+v", got)
	}
	for _, kind := range kinds {
		t.Run(kind.name, func(t *testing.T) {
			t.Parallel()
			samples, _ := fs.Glob(os.DirFS(intact), kind.sample)
			if len(samples) == 0 {
				t.Fatalf("the store has no %s", kind.sample)
			}
			object := samples[len(samples)-1]
			content, err := os.ReadFile(filepath.Join(intact, object))
			w := &world{T: t, dir: all.dir, temp: all.temp}
			want := kind.read(w, w.copyStore(intact))
			if err != nil || want.status != 0 || want.stdout == "" {
				t.Fatalf("the intact store: status %d, %s %v", want.status, want.stderr, err)
			}
			refused, unit := false, object
			// A bookmark is restored or removed as a whole, so use its folder instead of the single object.
			if strings.HasPrefix(object, "bookmarks/") {
				unit = filepath.Dir(object)
			}
			for _, at := range []int{3, len(content) / 2, len(content) - 1} {
				t.Run(fmt.Sprint("byte ", at), func(t *testing.T) {
					w := &world{T: t, dir: all.dir, temp: all.temp}
					store, changed := w.copyStore(intact), slices.Clone(content)
					changed[at] ^= 1
					if err := os.WriteFile(filepath.Join(store, object), changed, 0o600); err != nil {
						t.Fatal(err)
					}
					if got := w.run("", "admin", "store", "check", store); got.status != 1 || !strings.Contains(got.stdout, unit+": ") {
						t.Errorf("store check doesn't name %s: %+v", object, got)
					}
					got := kind.read(w, store)
					w.wantRightOrRefused(got, want.stdout, object)
					refused = refused || got.status != 0
				})
			}
			if redundant := kind.name == "probe" || kind.name == "snapshot"; refused == redundant {
				t.Errorf("a command was refused because of %s: %v, want %v", object, refused, !redundant)
			}
		})
	}
}

// wantRightOrRefused checks a command's outcome. The command must either print the right answer, or print only a
// prefix of it and fail with an error that names the damaged object.
func (w *world) wantRightOrRefused(got outcome, want, object string) {
	folder, name := filepath.Split(object)
	// Match only the end of the object's name, because a run names its objects relative to its own folder.
	named := strings.Contains(got.stderr, filepath.Base(folder)+"/"+name)
	named = named || strings.Contains(got.stderr, "the bookmark "+filepath.Base(folder)+" is damaged")
	switch {
	case got.status == 0 && got.stdout != want, !strings.HasPrefix(want, got.stdout):
		w.Errorf("got another answer, of %d bytes in place of %d", len(got.stdout), len(want))
	case got.status != 0 && !named:
		w.Errorf("the error doesn't name %s: %s", object, got.stderr)
	}
}
