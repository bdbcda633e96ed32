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

// stopping wraps file operations, and calls a function just before a chosen change. Changes are numbered from 0.
type stopping struct {
	files
	next, at int
	stop     func()
}

func (s *stopping) change() {
	if s.next++; s.next == s.at+1 {
		s.stop()
	}
}

func (s *stopping) Create(path string) (*os.File, error) {
	s.change()
	return s.files.Create(path)
}

func (s *stopping) Mkdir(path string) error {
	s.change()
	return s.files.Mkdir(path)
}

func (s *stopping) Rename(from, to string) error {
	s.change()
	return s.files.Rename(from, to)
}

// RemoveAll can also be stopped after it has removed a part of the folder.
func (s *stopping) RemoveAll(path string) error {
	s.change()
	if inside, err := s.files.ReadDir(path); err == nil && len(inside) > 0 {
		if err := s.files.RemoveAll(filepath.Join(path, inside[0].Name())); err != nil {
			return err
		}
	}
	s.change()
	return s.files.RemoveAll(path)
}

// world is a test folder, together with a commit that is ready to be placed in it.
type world struct {
	*testing.T
	kind   string
	around string
	sink   *pb.FileSink
	f      *Folder
	list   *workpb.CommitList
	want   string // the expected files after the commit
}

// worlds lists the commits to test. They go to a new folder or overwrite old files, and have numbered or named
// files. In one case, files replace folders and folders replace files.
var worlds = map[string]struct {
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

// begin sets up the named entry of worlds, and runs its job until the files are ready to be placed.
func begin(t *testing.T, name string) *world {
	t.Helper()
	kind, around := worlds[name], inMemory(t)
	fill(t, around, kind.old...)
	w := &world{T: t, kind: name, around: around, want: kind.want, sink: &pb.FileSink{Folder: around + "/out", IfExists: pb.IfExists_IF_EXISTS_OVERWRITE, Name: kind.pattern}}
	w.f, w.list = w.job("j")
	return w
}

// inMemory returns a temporary folder on an in-memory file system, if there is one. This makes the tests faster,
// because they call fsync thousands of times.
func inMemory(t *testing.T) string {
	t.Helper()
	path, err := os.MkdirTemp("/dev/shm", "millrace-")
	if err != nil {
		return t.TempDir()
	}
	t.Cleanup(func() { os.RemoveAll(path) })
	return path
}

// job runs a job up to the point where its files are to be placed.
func (w *world) job(id string) (*Folder, *workpb.CommitList) {
	w.Helper()
	f := planned(w.T, id, w.sink)
	f.inputs = "/in"
	f.incomplete = id == "j" && strings.HasSuffix(w.kind, "incomplete")
	return f, listed(w.T, f, written(w.T, f, "a", "a"), written(w.T, f, "x/b", "b"))
}

// place runs the commit as another worker would: on a copy of the Folder value, with the given file operations.
func (w *world) place(reach files) error {
	f := *w.f
	f.roots = reach
	return f.Place(w.Context(), w.list)
}

// dies runs the commit and kills it at the change with the given index. It reports whether the commit got as far
// as that change.
func (w *world) dies(at int) bool { return w.killed(at, w.place) }

func (w *world) killed(at int, do func(files) error) (died bool) {
	type death struct{}
	defer func() {
		if cause := recover(); cause != nil {
			died = cause.(death) == death{}
		}
	}()
	if err := do(&stopping{w.f.roots, 0, at, func() { panic(death{}) }}); err != nil {
		w.Errorf("undisturbed: %v", err)
	}
	return false
}

// complete runs the commit to its end, and checks the result.
func (w *world) complete(when ...any) {
	w.Helper()
	if err := w.place(w.f.roots); err != nil {
		w.Fatal(append(when, err)...)
	}
	if got := tree(w.T, w.around); got != w.want {
		w.Fatalf("%v: there are %s, want %s", when, got, w.want)
	}
}

// everywhere calls try for every kind of commit, and for each change at which the commit can be stopped.
func everywhere(t *testing.T, try func(w *world, at int) bool) {
	for name := range worlds {
		t.Run(name, func(t *testing.T) {
			at := 0
			for try(begin(t, name), at) {
				at++
			}
			if at < 5 {
				t.Errorf("it made %d changes", at)
			}
		})
	}
}

func TestACommitIsKilledAnywhere(t *testing.T) {
	everywhere(t, func(w *world, at int) bool {
		died := w.dies(at)
		w.complete("killed at change", at)
		w.complete("and done once more", at)
		return died
	})
}

// A commit that is given up leaves exactly the old files, or exactly the new ones.
func TestACommitIsGivenUp(t *testing.T) {
	everywhere(t, func(w *world, at int) bool {
		before := visible(w.T, w.around)
		died := w.dies(at)
		for n, killed := 0, true; killed; n++ { // kill the cleanup too, one change later each time
			killed = w.killed(n, func(reach files) error {
				return (&Folder{layout: layout{path: w.f.path, job: "j"}, roots: reach}).Discard(t.Context())
			})
		}
		if there := tree(w.T, w.around); there != w.want && strings.TrimSpace(there) != before {
			w.Errorf("given up at change %d: there are %s", at, there)
		}
		return died
	})
}

// While one worker is frozen, a second worker carries out the same commit, and may be killed at any point. The
// output must be correct after at most one more try.
func TestACommitIsDoneByTwo(t *testing.T) {
	longtest.Skip(t)
	everywhere(t, func(w *world, at int) bool {
		slept := false
		w.place(&stopping{w.f.roots, 0, at, func() { slept = true; w.complete("while one sleeps at change", at) }})
		if got := tree(w.T, w.around); got != w.want {
			w.Errorf("woken at change %d: there are %s, want %s", at, got, w.want)
		}
		for other := at % 3; ; other += 3 { // trying every change would take seconds
			w, died := begin(w.T, w.kind), false
			w.place(&stopping{w.f.roots, 0, at, func() { died = w.dies(other) }})
			w.complete("one woken at change", at, "the other killed at", other)
			if !died {
				return slept
			}
		}
	})
}

// held simulates a network disk on which some files are in use, and so can't be removed.
type held struct{ files }

func (held) RemoveAll(string) error { return errors.New("in use") }

// A worker that wakes up after a later job has written to the folder leaves that job's files alone.
func TestACommitWakesUpLate(t *testing.T) {
	longtest.Skip(t)
	defer slog.SetDefault(slog.Default())
	slog.SetDefault(slog.New(slog.DiscardHandler))
	for _, hold := range []bool{false, true} {
		everywhere(t, func(w *world, at int) bool {
			later, slept := "", false
			w.place(&stopping{w.f.roots, 0, at, func() {
				slept = true
				reach := w.f.roots
				if hold {
					reach = held{reach}
				}
				if err := w.place(reach); err != nil {
					w.Fatal(err)
				}
				f, list := w.job("k")
				if err := f.Place(w.Context(), list); err != nil {
					w.Fatal(err)
				}
				fill(w.T, w.sink.GetFolder(), "old", "y", "part-00000.csv")
				later = visible(w.T, w.around)
			}})
			if got := visible(w.T, w.around); slept && got != later {
				w.Errorf("woken at change %d: there was %s, and now is %s", at, later, got)
			}
			return slept
		})
	}
}

// Another job interrupts this commit twice. It makes its commit list before one change of this commit, and
// overwrites the folder before the next change. This commit must not report success with only some of its files in
// place.
func TestAnInterruptedCommitDoesNotTakeAnotherJobsMark(t *testing.T) {
	for at, reached := 0, true; reached; at++ {
		w := begin(t, "overwritten")
		var other *Folder
		var list *workpb.CommitList
		reached = false
		plans := &stopping{w.f.roots, 0, at, func() { other, list = w.job("k") }}
		err := w.place(&stopping{plans, 0, at + 1, func() { reached = other.Place(t.Context(), list) == nil }})
		there := visible(t, w.around)
		if err == nil && strings.Count(there, "part-j-") == 1 {
			t.Errorf("interrupted at change %d, the commit succeeds with %s", at, there)
		}
	}
}

// visible is like tree, but omits the staging folders.
func visible(t *testing.T, path string) string {
	t.Helper()
	names := strings.Fields(tree(t, path))
	return strings.Join(slices.DeleteFunc(names, func(name string) bool { return strings.Contains(name, stagingPrefix) }), " ")
}

// An appending commit is killed, and then another job appends. If the killed commit is repeated, it must add all
// of its files. If it is given up, it must add all or none.
func TestAnAppendIsKilledAnywhere(t *testing.T) {
	const own, others = "part-j-00000.csv=a part-j-00001.csv=b ", "part-k-00000.csv=a part-k-00001.csv=b "
	for _, repeated := range []bool{true, false} {
		for at, died := 0, true; died; at++ {
			w := &world{T: t, sink: &pb.FileSink{Folder: inMemory(t) + "/out", IfExists: pb.IfExists_IF_EXISTS_APPEND}}
			w.f, w.list = w.job("j")
			other, list := w.job("k")
			died = w.dies(at)
			must.OK(t, other.Place(t.Context(), list))
			if repeated {
				must.OK(t, w.place(w.f.roots))
			}
			must.OK(t, w.f.Discard(t.Context()))
			if got := strings.TrimPrefix(tree(t, w.f.path), "_SUCCESS= "); got != own+others && (repeated || got != others) {
				t.Errorf("killed at change %d, repeated %v: there are %s", at, repeated, got)
			}
		}
	}
}

func TestAnAppendReplacesNoFile(t *testing.T) {
	w := &world{T: t, sink: &pb.FileSink{Folder: inMemory(t), IfExists: pb.IfExists_IF_EXISTS_APPEND, Name: "{name}"}}
	f, list := w.job("j")
	fill(t, f.path, "a", "b", SuccessMark)
	if _, err := f.List(t.Context(), list.Files); !isOf(err, fatal) {
		t.Errorf("listed: %v", err)
	}
	if err := f.Place(t.Context(), list); !isOf(err, fatal) {
		t.Errorf("placed: %v", err)
	}
}
