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

// storeObjectKind is a kind of object in the store.
type storeObjectKind struct {
	name              string
	namePattern       string                                         // matches the names of all objects of this kind
	sampleGlob        string                                         // a glob; the test damages its last match
	runReadingCommand func(w *workspace, store string) commandResult // runs commands that read the damaged object
}

// fillStoreWithEveryKind runs jobs that create every kind of object in a store, and returns these kinds. Some of the
// jobs fail until the file "mended" exists. A test can retry such a job to make it read its objects.
func fillStoreWithEveryKind(w *workspace, store string) []storeObjectKind {
	const gated = "test -e mended && cat"
	const halfGated = "if test -e mended; then cat; else ! grep -q n1050; fi" // only the first batch of "in" succeeds
	c := w.startCluster("--store", store)
	worker := c.startWorker("w1", "--slots", "1")
	submit := func(status int, args ...string) string {
		id := c.submit(append([]string{"--retries", "0", "--shell"}, args...)...)
		if got := c.runClient("get", "--watch", "-q", id); got.exitStatus != status {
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
	for _, p := range []*serverProcess{worker, c.coordinator} {
		p.Signal(syscall.SIGTERM)
		p.waitForExit()
	}
	run := func(w *workspace, store string) commandResult {
		return w.run("", "run", "-q", "--store", store, "--key", "k", "--slots", "1", "--retries", "0", "--batch", "600files", "--shell", "--command", halfGated, "in")
	}
	w.want(run(w, store), 1, "", "exited with status 1")
	w.writeFile("mended", "")
	runs, _ := fs.Glob(os.DirFS(store), "runs/*/log")
	stream := func(w *workspace, store string) commandResult {
		const totals = "SELECT line, count(*) AS n FROM input GROUP BY line"
		cmd := w.newCommand("run", "-q", "--store", store, "--follow", "--key", "s", "--output-format", "csv", "--sql", totals, "growing.txt")
		got := w.runWithOutputHooks(cmd, func() {}, func() { _ = cmd.Process.Signal(syscall.SIGINT) })
		if got.exitStatus == 128+int(syscall.SIGINT) {
			got.exitStatus = 0
		}
		return got
	}
	w.writeFile("growing.txt", numberedLines(10_000))
	if got := stream(w, store); got.exitStatus != 0 || len(runs) != 1 {
		w.Fatalf("the stream: %s; the runs before it: %v", got.stderr, runs)
	}
	// Append a line, so that the next run must add to a total in the stored checkpoint.
	w.writeFile("growing.txt", numberedLines(10_000)+numberedLines(1))

	ask := func(args ...string) func(*workspace, string) commandResult {
		return func(w *workspace, store string) commandResult {
			return w.startCluster("--store", store).runClient(args...)
		}
	}
	retry := func(id string) func(*workspace, string) commandResult {
		return func(w *workspace, store string) commandResult {
			c := w.startCluster("--store", store)
			c.startWorker("w2")
			if got := c.runClient("retry", "-q", id); got.exitStatus != 0 {
				return got
			}
			return c.runClient("result", "-q", id)
		}
	}
	const fence = `[0-9a-f]+-\d+-\d+`
	return []storeObjectKind{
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

// wantOnlyKnownObjectKinds fails the test if the store has an object that matches none of the kinds.
func (w *workspace) wantOnlyKnownObjectKinds(store string, kinds []storeObjectKind) {
	err := fs.WalkDir(os.DirFS(store), ".", func(name string, entry fs.DirEntry, err error) error {
		// Each run has a nested store under runs/ID/, so allow that prefix.
		matches := func(k storeObjectKind) bool {
			return regexp.MustCompile("^(runs/[^/]+/)?(" + k.namePattern + ")$").MatchString(name)
		}
		if err == nil && !entry.IsDir() && !slices.ContainsFunc(kinds, matches) {
			w.Errorf("%s is a new kind of object: give it a checksum, and add it to fillStoreWithEveryKind", name)
		}
		return err
	})
	if err != nil {
		w.Fatal(err)
	}
}

// copyStore returns a copy of a store.
func (w *workspace) copyStore(store string) string {
	copied := filepath.Join(w.TempDir(), "store")
	if err := os.CopyFS(copied, os.DirFS(store)); err != nil {
		w.Fatal(err)
	}
	return copied
}

// After one byte of a stored object is changed, each command gives either the correct result or an error that names
// the damaged object. The command `store check` names the object too.
func TestStoreCorruption_FlippedBitNeverChangesResult(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	all := newManyFilesWorkspace(t)
	all.writeFile("big.txt", numberedLines(30_000))
	all.writeFile("long.txt", numberedLines(3)+strings.Repeat("x", 100_000)+"\n")
	intact := filepath.Join(t.TempDir(), "store")
	kinds := fillStoreWithEveryKind(all, intact)
	all.wantOnlyKnownObjectKinds(intact, kinds)
	if got := all.run("", "admin", "store", "check", intact); got.exitStatus != 0 {
		t.Fatalf("the intact store: %+v", got)
	}
	for _, kind := range kinds {
		t.Run(kind.name, func(t *testing.T) {
			t.Parallel()
			samples, _ := fs.Glob(os.DirFS(intact), kind.sampleGlob)
			if len(samples) == 0 {
				t.Fatalf("the store has no %s", kind.sampleGlob)
			}
			object := samples[len(samples)-1]
			content, err := os.ReadFile(filepath.Join(intact, object))
			w := &workspace{T: t, dir: all.dir, tempDir: all.tempDir}
			want := kind.runReadingCommand(w, w.copyStore(intact))
			if err != nil || want.exitStatus != 0 || want.stdout == "" {
				t.Fatalf("the intact store: status %d, %s %v", want.exitStatus, want.stderr, err)
			}
			refused, unit := false, object
			// A bookmark is restored or removed as a whole, so use its folder instead of the single object.
			if strings.HasPrefix(object, "bookmarks/") {
				unit = filepath.Dir(object)
			}
			for _, at := range []int{3, len(content) / 2, len(content) - 1} {
				t.Run(fmt.Sprint("byte ", at), func(t *testing.T) {
					w := &workspace{T: t, dir: all.dir, tempDir: all.tempDir}
					store, changed := w.copyStore(intact), slices.Clone(content)
					changed[at] ^= 1
					if err := os.WriteFile(filepath.Join(store, object), changed, 0o600); err != nil {
						t.Fatal(err)
					}
					if got := w.run("", "admin", "store", "check", store); got.exitStatus != 1 || !strings.Contains(got.stdout, unit+": ") {
						t.Errorf("store check doesn't name %s: %+v", object, got)
					}
					got := kind.runReadingCommand(w, store)
					w.wantCorrectOrCorruptionError(got, want.stdout, object)
					refused = refused || got.exitStatus != 0
				})
			}
			if redundant := kind.name == "probe" || kind.name == "snapshot"; refused == redundant {
				t.Errorf("a command was refused because of %s: %v, want %v", object, refused, !redundant)
			}
		})
	}
}

// wantCorrectOrCorruptionError checks a command's result. The command must either print the correct output, or print
// only a prefix of it and fail with an error that names the damaged object.
func (w *workspace) wantCorrectOrCorruptionError(got commandResult, want, object string) {
	folder, name := filepath.Split(object)
	// Match only the end of the object's name, because a run names its objects relative to its own folder.
	named := strings.Contains(got.stderr, filepath.Base(folder)+"/"+name)
	named = named || strings.Contains(got.stderr, "the bookmark "+filepath.Base(folder)+" is damaged")
	switch {
	case got.exitStatus == 0 && got.stdout != want, !strings.HasPrefix(want, got.stdout):
		w.Errorf("got a different result, of %d bytes in place of %d", len(got.stdout), len(want))
	case got.exitStatus != 0 && !named:
		w.Errorf("the error doesn't name %s: %s", object, got.stderr)
	}
}
