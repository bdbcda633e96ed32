package sink

import (
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
)

// interruptingFS wraps file operations, and calls a function just before a chosen change. Changes are numbered from 0.
type interruptingFS struct {
	fileSystem
	next, at int
	stop     func()
}

func (s *interruptingFS) change() {
	if s.next++; s.next == s.at+1 {
		s.stop()
	}
}

func (s *interruptingFS) Create(path string) (*os.File, error) {
	s.change()
	return s.fileSystem.Create(path)
}

func (s *interruptingFS) Mkdir(path string) error {
	s.change()
	return s.fileSystem.Mkdir(path)
}

func (s *interruptingFS) Rename(from, to string) error {
	s.change()
	return s.fileSystem.Rename(from, to)
}

// RemoveAll can also be stopped after it has removed a part of the folder.
func (s *interruptingFS) RemoveAll(path string) error {
	s.change()
	if inside, err := s.fileSystem.ReadDir(path); err == nil && len(inside) > 0 {
		if err := s.fileSystem.RemoveAll(filepath.Join(path, inside[0].Name())); err != nil {
			return err
		}
	}
	s.change()
	return s.fileSystem.RemoveAll(path)
}

// diskFixture is a test folder, together with a commit that is ready to be placed in it.
type diskFixture struct {
	*testing.T
	kind      string
	parentDir string
	sink      *pb.FileSink
	f         *DiskFolder
	list      *workpb.CommitList
	want      string // the expected files after the commit
}

// diskCommitCases lists the commits to test. They go to a new folder or overwrite old files, and have numbered or named
// files. In one case, files replace folders and folders replace files.
var diskCommitCases = map[string]struct {
	old     []string
	pattern string
	want    string
}{
	"new":                {nil, "", `out/_SUCCESS= out/part-j-00000.csv=a out/part-j-00001.csv=b `},
	"new, named":         {nil, "{dir}/{name}", `out/_SUCCESS= out/_SUCCESS-j= out/a=a out/x/b=b `},
	"overwritten":        {[]string{"out/_SUCCESS", "out/old", "out/part-00000.csv", "out/deep/old"}, "", `out/_SUCCESS= out/part-j-00000.csv=a out/part-j-00001.csv=b `},
	"same names":         {[]string{"out/a", "out/x/b", "out/x/c"}, "{dir}/{name}", `out/_SUCCESS= out/_SUCCESS-j= out/a=a out/x/b=b `},
	"overwritten, named": {[]string{"out/_SUCCESS", "out/a/old", "out/x", "out/y"}, "{dir}/{name}", `out/_SUCCESS= out/_SUCCESS-j= out/a=a out/x/b=b `},

	// The result of job j is incomplete if the name says so.
	"new, incomplete":         {nil, "", `out/_SUCCESS-j= out/part-j-00000.csv=a out/part-j-00001.csv=b `},
	"overwritten, incomplete": {[]string{"out/_SUCCESS", "out/old"}, "", `out/_SUCCESS-j= out/part-j-00000.csv=a out/part-j-00001.csv=b `},
}

// diskFixtureForCase sets up the named entry of diskCommitCases, and runs its job until the files are ready to be
// placed.
func diskFixtureForCase(t *testing.T, name string) *diskFixture {
	t.Helper()
	kind, around := diskCommitCases[name], memoryTempDir(t)
	createFiles(t, around, kind.old...)
	w := &diskFixture{T: t, kind: name, parentDir: around, want: kind.want, sink: &pb.FileSink{Folder: around + "/out", IfExists: pb.IfExists_IF_EXISTS_OVERWRITE, Name: kind.pattern}}
	w.f, w.list = w.stageJob("j")
	return w
}

// memoryTempDir returns a temporary folder on an in-memory file system, if there is one. This makes the tests faster,
// because they call fsync thousands of times.
func memoryTempDir(t *testing.T) string {
	t.Helper()
	path, err := os.MkdirTemp("/dev/shm", "millrace-")
	if err != nil {
		return t.TempDir()
	}
	t.Cleanup(func() { os.RemoveAll(path) })
	return path
}

// stageJob runs a job up to the point where its files are to be placed.
func (w *diskFixture) stageJob(id string) (*DiskFolder, *workpb.CommitList) {
	w.Helper()
	f := plannedFolder(w.T, id, w.sink)
	f.inputFolder = "/in"
	f.isResultIncomplete = id == "j" && strings.HasSuffix(w.kind, "incomplete")
	return f, mustPlanCommit(w.T, f, writeAttemptFile(w.T, f, "a", "a"), writeAttemptFile(w.T, f, "x/b", "b"))
}

// place runs the commit as another worker would: on a copy of the DiskFolder, with the given file operations.
func (w *diskFixture) place(reach fileSystem) error {
	f := *w.f
	f.fsys = reach
	return f.ApplyCommit(w.Context(), w.list)
}

// killCommitAt runs the commit and kills it at the change with the given index. It reports whether the commit got as
// far as that change.
func (w *diskFixture) killCommitAt(at int) bool { return w.runUntilKilled(at, w.place) }

func (w *diskFixture) runUntilKilled(at int, do func(fileSystem) error) (died bool) {
	type death struct{}
	defer func() {
		if cause := recover(); cause != nil {
			died = cause.(death) == death{}
		}
	}()
	if err := do(&interruptingFS{w.f.fsys, 0, at, func() { panic(death{}) }}); err != nil {
		w.Errorf("undisturbed: %v", err)
	}
	return false
}

// commitAndCheck runs the commit to its end, and checks the result.
func (w *diskFixture) commitAndCheck(when ...any) {
	w.Helper()
	if err := w.place(w.f.fsys); err != nil {
		w.Fatal(append(when, err)...)
	}
	if got := dumpTree(w.T, w.parentDir); got != w.want {
		w.Fatalf("%v: there are %s, want %s", when, got, w.want)
	}
}

// forEachInterruption calls try for every kind of commit, and for each change at which the commit can be stopped.
func forEachInterruption(t *testing.T, try func(w *diskFixture, at int) bool) {
	for name := range diskCommitCases {
		t.Run(name, func(t *testing.T) {
			at := 0
			for try(diskFixtureForCase(t, name), at) {
				at++
			}
			if at < 5 {
				t.Errorf("it made %d changes", at)
			}
		})
	}
}

func TestFolderCommit_ResumesAfterKillAtEachChange(t *testing.T) {
	forEachInterruption(t, func(w *diskFixture, at int) bool {
		died := w.killCommitAt(at)
		w.commitAndCheck("killed at change", at)
		w.commitAndCheck("and done once more", at)
		return died
	})
}

// A commit that is given up leaves exactly the old files, or exactly the new ones.
func TestDiscard_LeavesOnlyOldOrOnlyNewFiles(t *testing.T) {
	forEachInterruption(t, func(w *diskFixture, at int) bool {
		before := dumpVisibleTree(w.T, w.parentDir)
		died := w.killCommitAt(at)
		for n, killed := 0, true; killed; n++ { // kill the cleanup too, one change later each time
			killed = w.runUntilKilled(n, func(reach fileSystem) error {
				return (&DiskFolder{folderLayout: folderLayout{path: w.f.path, commitName: "j"}, fsys: reach}).Discard(t.Context())
			})
		}
		if there := dumpTree(w.T, w.parentDir); there != w.want && strings.TrimSpace(there) != before {
			w.Errorf("given up at change %d: there are %s", at, there)
		}
		return died
	})
}

// While one worker is frozen, a second worker carries out the same commit, and may be killed at any point. The
// output must be correct after at most one more try.
func TestFolderCommit_RunsOnTwoWorkersAtOnce(t *testing.T) {
	longtest.Skip(t)
	forEachInterruption(t, func(w *diskFixture, at int) bool {
		slept := false
		w.place(&interruptingFS{w.f.fsys, 0, at, func() { slept = true; w.commitAndCheck("while one sleeps at change", at) }})
		if got := dumpTree(w.T, w.parentDir); got != w.want {
			w.Errorf("woken at change %d: there are %s, want %s", at, got, w.want)
		}
		for other := at % 3; ; other += 3 { // trying every change would take seconds
			w, died := diskFixtureForCase(w.T, w.kind), false
			w.place(&interruptingFS{w.f.fsys, 0, at, func() { died = w.killCommitAt(other) }})
			w.commitAndCheck("one woken at change", at, "the other killed at", other)
			if !died {
				return slept
			}
		}
	})
}

// busyFilesFS simulates a network disk on which some files are in use, and so can't be removed.
type busyFilesFS struct{ fileSystem }

func (busyFilesFS) RemoveAll(string) error { return errors.New("in use") }

// A worker that wakes up after a later job has written to the folder leaves that job's files alone.
func TestFolderCommit_DelayedWorkerKeepsLaterJobsFiles(t *testing.T) {
	longtest.Skip(t)
	defer slog.SetDefault(slog.Default())
	slog.SetDefault(slog.New(slog.DiscardHandler))
	for _, hold := range []bool{false, true} {
		forEachInterruption(t, func(w *diskFixture, at int) bool {
			later, slept := "", false
			w.place(&interruptingFS{w.f.fsys, 0, at, func() {
				slept = true
				reach := w.f.fsys
				if hold {
					reach = busyFilesFS{reach}
				}
				if err := w.place(reach); err != nil {
					w.Fatal(err)
				}
				f, list := w.stageJob("k")
				if err := f.ApplyCommit(w.Context(), list); err != nil {
					w.Fatal(err)
				}
				createFiles(w.T, w.sink.GetFolder(), "old", "y", "part-00000.csv")
				later = dumpVisibleTree(w.T, w.parentDir)
			}})
			if got := dumpVisibleTree(w.T, w.parentDir); slept && got != later {
				w.Errorf("woken at change %d: there was %s, and now is %s", at, later, got)
			}
			return slept
		})
	}
}

// Another job interrupts this commit twice. It makes its commit list before one change of this commit, and
// overwrites the folder before the next change. This commit must not report success with only some of its files in
// place.
func TestFolderCommit_IgnoresAnotherJobsSuccessMark(t *testing.T) {
	for at, reached := 0, true; reached; at++ {
		w := diskFixtureForCase(t, "overwritten")
		var other *DiskFolder
		var list *workpb.CommitList
		reached = false
		plans := &interruptingFS{w.f.fsys, 0, at, func() { other, list = w.stageJob("k") }}
		err := w.place(&interruptingFS{plans, 0, at + 1, func() { reached = other.ApplyCommit(t.Context(), list) == nil }})
		there := dumpVisibleTree(t, w.parentDir)
		if err == nil && strings.Count(there, "part-j-") == 1 {
			t.Errorf("interrupted at change %d, the commit succeeds with %s", at, there)
		}
	}
}

// dumpVisibleTree is like dumpTree, but omits the staging folders.
func dumpVisibleTree(t *testing.T, path string) string {
	t.Helper()
	names := strings.Fields(dumpTree(t, path))
	return strings.Join(slices.DeleteFunc(names, func(name string) bool { return strings.Contains(name, stagingPrefix) }), " ")
}

// An appending commit is killed, and then another job appends. If the killed commit is repeated, it must add all
// of its files. If it is given up, it must add all or none.
func TestAppend_AddsAllOrNoFilesAfterKill(t *testing.T) {
	const own, others = "part-j-00000.csv=a part-j-00001.csv=b ", "part-k-00000.csv=a part-k-00001.csv=b "
	for _, repeated := range []bool{true, false} {
		for at, died := 0, true; died; at++ {
			w := &diskFixture{T: t, sink: &pb.FileSink{Folder: memoryTempDir(t) + "/out", IfExists: pb.IfExists_IF_EXISTS_APPEND}}
			w.f, w.list = w.stageJob("j")
			other, list := w.stageJob("k")
			died = w.killCommitAt(at)
			must.OK(t, other.ApplyCommit(t.Context(), list))
			if repeated {
				must.OK(t, w.place(w.f.fsys))
			}
			must.OK(t, w.f.Discard(t.Context()))
			if got := strings.TrimPrefix(dumpTree(t, w.f.path), "_SUCCESS= "); got != own+others && (repeated || got != others) {
				t.Errorf("killed at change %d, repeated %v: there are %s", at, repeated, got)
			}
		}
	}
}

func TestAppend_RefusesToReplaceFiles(t *testing.T) {
	w := &diskFixture{T: t, sink: &pb.FileSink{Folder: memoryTempDir(t), IfExists: pb.IfExists_IF_EXISTS_APPEND, Name: "{name}"}}
	f, list := w.stageJob("j")
	createFiles(t, f.path, "a", "b", SuccessFileName)
	if _, err := f.PlanCommit(t.Context(), list.Files); !hasOutcomeClass(err, fatal) {
		t.Errorf("listed: %v", err)
	}
	if err := f.ApplyCommit(t.Context(), list); !hasOutcomeClass(err, fatal) {
		t.Errorf("placed: %v", err)
	}
}
