//go:build unix

package e2e

// A fixture is a folder of files that a released binary wrote, from which every later version must continue. Each has
// two tests, which stand next to each other:
//
//   - TestRecord_X begins with newRecordingEnv, and leaves the files behind. Only scripts/record-fixtures runs it, at
//     most once for each release. X is the fixture's name without hyphens, so TestRecord_FailedRun records failed-run.
//   - TestUpgrade_X calls forEachRelease, continues from the files, and checks the final result.
//
// The two share their jobs' definitions, which therefore must not change once they are recorded. Add a fixture instead.
// Recording needs Linux and the servers of .ci/install all. Jobs in a fixture still expire, so submit them with
// --keep 3650d, and test anything that expires sooner with a simulated clock, as coordinator/upgrade_test.go does.
//
// A release's fixture NAME is saved in testdata/releases/COMMIT/NAME. Git keeps neither permissions, modification times
// nor empty folders, so NAME.json lists these.

import (
	"encoding/json"
	"errors"
	"flag"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"github.com/millrace/millrace/internal/tests/must"
)

var recordingFolder = flag.String("record", "", "the absolute path of a folder in which TestRecord_* save fixtures; see scripts/record-fixtures")

// fixtureRoot contains the working folder of each fixture while a test uses it. Plans, journals and job identities
// contain absolute paths under checksums, so a fixture has to be restored at the path where it was recorded.
const fixtureRoot = "/tmp/millrace-fixtures"

// fixtureEntry describes a file or a folder of a fixture.
type fixtureEntry struct {
	Path     string
	Mode     fs.FileMode
	Modified time.Time
}

// newRecordingEnv returns an empty world whose binary is that of a release. When the test has passed and its processes
// have ended, all files in the world's folder are saved as the fixture with the given name.
func newRecordingEnv(t *testing.T, name string) *testEnv {
	t.Helper()
	if *recordingFolder == "" {
		t.Skip("SKIPPED: only scripts/record-fixtures records fixtures")
	}
	if millraceBinary != *prebuiltBinary {
		t.Fatal("-record needs LONG_TESTS=1, and the release's binary in -program")
	}

	w := newFixtureEnv(t, name)
	t.Cleanup(func() {
		if !t.Failed() && !t.Skipped() {
			w.saveFixture(filepath.Join(*recordingFolder, name))
		}
	})
	return w
}

// forEachRelease runs a subtest for each release that has the named fixture, in a world that contains the fixture's
// files. The test is parallel, and it is quick unless it has called longtest.Skip.
func forEachRelease(t *testing.T, name string, test func(w *testEnv)) {
	t.Helper()
	t.Parallel()
	fixtures := must.Get(filepath.Glob("testdata/releases/*/" + name))
	if len(fixtures) == 0 {
		t.Fatalf("no release has the fixture %s", name)
	}

	for _, fixture := range fixtures {
		t.Run(filepath.Base(filepath.Dir(fixture)), func(t *testing.T) {
			w := newFixtureEnv(t, name)
			w.restoreFixture(fixture)
			test(w)
		})
	}
}

// newFixtureEnv returns an empty world in the fixture's folder below fixtureRoot. Test runs on one machine share that
// folder, so it waits until no other run is using it.
func newFixtureEnv(t *testing.T, name string) *testEnv {
	t.Helper()
	if err := os.Mkdir(fixtureRoot, 0o777); !errors.Is(err, fs.ErrExist) {
		must.OK(t, err)
		must.OK(t, os.Chmod(fixtureRoot, 0o777))
	}
	dir := filepath.Join(fixtureRoot, name)
	lock, err := os.OpenFile(dir+".lock", os.O_RDONLY|os.O_CREATE|syscall.O_NOFOLLOW, 0o444)
	must.OK(t, err)
	t.Cleanup(func() { lock.Close() })
	_ = lock.Chmod(0o444) // in spite of the umask; this fails if another user has created the file and done the same
	must.OK(t, syscall.Flock(int(lock.Fd()), syscall.LOCK_EX))

	// If another user's run was killed, we can rename the folder that it left, but not delete it.
	if os.RemoveAll(dir) != nil {
		must.OK(t, os.Rename(dir, dir+time.Now().Format(".left-20060102-150405")))
	}
	must.OK(t, os.Mkdir(dir, 0o755))
	t.Cleanup(func() { must.OK(t, os.RemoveAll(dir)) })

	w := newTestEnv(t, nil)
	w.dir = dir
	w.isQuick = true
	w.waitTimeout = quickWaitTimeout
	return w
}

// saveFixture copies the world's files to a folder that doesn't exist yet, and lists them next to it.
func (w *testEnv) saveFixture(fixture string) {
	w.Helper()
	var entries []fixtureEntry
	must.OK(w, fs.WalkDir(os.DirFS(w.dir), ".", func(path string, entry fs.DirEntry, err error) error {
		must.OK(w, err)
		info := must.Get(entry.Info())
		entries = append(entries, fixtureEntry{path, info.Mode(), info.ModTime().UTC()})
		return nil
	}))

	must.OK(w, os.Mkdir(fixture, 0o755))
	must.OK(w, os.CopyFS(fixture, os.DirFS(w.dir)))
	list, err := os.Create(fixture + ".json")
	must.OK(w, err)
	encoder := json.NewEncoder(list)
	for _, entry := range entries {
		must.OK(w, encoder.Encode(entry))
	}
	must.OK(w, list.Close())
}

// restoreFixture recreates a fixture's files in the world's folder.
func (w *testEnv) restoreFixture(fixture string) {
	w.Helper()
	list, err := os.Open(fixture + ".json")
	must.OK(w, err)
	defer list.Close()

	var entries []fixtureEntry
	for decoder := json.NewDecoder(list); decoder.More(); {
		var entry fixtureEntry
		must.OK(w, decoder.Decode(&entry))
		entries = append(entries, entry)
		if entry.Mode.IsDir() {
			must.OK(w, os.MkdirAll(w.path(entry.Path), 0o700))
			continue
		}
		data, err := os.ReadFile(filepath.Join(fixture, entry.Path))
		must.OK(w, err)
		must.OK(w, os.WriteFile(w.path(entry.Path), data, 0o600))
	}

	// Creating a file changes its folder's time, so the times are set last.
	for _, entry := range entries {
		must.OK(w, os.Chmod(w.path(entry.Path), entry.Mode))
		must.OK(w, os.Chtimes(w.path(entry.Path), entry.Modified, entry.Modified))
	}
}
