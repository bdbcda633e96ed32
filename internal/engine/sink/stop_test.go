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
	"github.com/millrace/millrace/internal/tests/longtest"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// stopping calls a function before a change, counted from 0.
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

// RemoveAll may stop when something is gone already.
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

// world is a commit that is to be done.
type world struct {
	*testing.T
	kind   string
	around string
	sink   *pb.FileSink
	f      *Folder
	list   *workpb.CommitList
	want   string // what is there afterwards
}

// worlds are all kinds of commits: of a new folder, one with old files, and one where
// files have the names of inputs, in place of folders and the other way round.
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
}

// begin brings a world to where its files are to be placed.
func begin(t *testing.T, name string) *world {
	t.Helper()
	kind, around := worlds[name], inMemory(t)
	fill(t, around, kind.old...)
	w := &world{T: t, kind: name, around: around, want: kind.want, sink: &pb.FileSink{Folder: around + "/out", IfExists: pb.IfExists_IF_EXISTS_OVERWRITE, Name: kind.pattern}}
	w.f, w.list = w.job("j")
	return w
}

// inMemory is a folder that needs no disk, where there are such: all is synced here
// some thousand times.
func inMemory(t *testing.T) string {
	t.Helper()
	path, err := os.MkdirTemp("/dev/shm", "millrace-")
	if err != nil {
		return t.TempDir()
	}
	t.Cleanup(func() { os.RemoveAll(path) })
	return path
}

// job brings a job to where its files are to be placed.
func (w *world) job(id string) (*Folder, *workpb.CommitList) {
	w.Helper()
	f := planned(w.T, id, w.sink)
	f.inputs = "/in"
	return f, listed(w.T, f, written(w.T, f, "a", "a"), written(w.T, f, "x/b", "b"))
}

// place does the commit, as it is known to others than who listed it.
func (w *world) place(reach files) error {
	f := *w.f
	f.roots = reach
	return f.Place(w.Context(), w.list)
}

// dies does the commit up to a change, and says whether there were as many.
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

// complete does the commit to its end, which must be right.
func (w *world) complete(when ...any) {
	w.Helper()
	if err := w.place(w.f.roots); err != nil {
		w.Fatal(append(when, err)...)
	}
	if got := tree(w.T, w.around); got != w.want {
		w.Fatalf("%v: there are %s, want %s", when, got, w.want)
	}
}

// everywhere tries something with every kind of commit that stops before each of its
// changes in turn, until there is none more.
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
		for n, killed := 0, true; killed; n++ { // the cleanup is killed too, later each time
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

// While one sleeps, another does the commit, up to any point: what both have done is
// right, or done right by the next.
func TestACommitIsDoneByTwo(t *testing.T) {
	longtest.SkipUnlessNamed(t)
	everywhere(t, func(w *world, at int) bool {
		slept := false
		w.place(&stopping{w.f.roots, 0, at, func() { slept = true; w.complete("while one sleeps at change", at) }})
		if got := tree(w.T, w.around); got != w.want {
			w.Errorf("woken at change %d: there are %s, want %s", at, got, w.want)
		}
		for other := at % 3; ; other += 3 { // all would take seconds
			w, died := begin(w.T, w.kind), false
			w.place(&stopping{w.f.roots, 0, at, func() { died = w.dies(other) }})
			w.complete("one woken at change", at, "the other killed at", other)
			if !died {
				return slept
			}
		}
	})
}

// held are files of which some are in use, as they are on a network's disk: they can't
// be removed.
type held struct{ files }

func (held) RemoveAll(string) error { return errors.New("in use") }

// Who wakes up after a later job wrote there does nothing to it.
func TestACommitWakesUpLate(t *testing.T) {
	longtest.SkipUnlessNamed(t)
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

// Another job plans its commit at one change of this commit, and overwrites the folder at the next.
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

// visible is a tree without what lies aside.
func visible(t *testing.T, path string) string {
	t.Helper()
	names := strings.Fields(tree(t, path))
	return strings.Join(slices.DeleteFunc(names, func(name string) bool { return strings.Contains(name, stagingPrefix) }), " ")
}

// An append that is killed adds all of its files when it is repeated, and all or none when it is given up. Another
// job appends in between.
func TestAnAppendIsKilledAnywhere(t *testing.T) {
	const own, others = "part-j-00000.csv=a part-j-00001.csv=b ", "part-k-00000.csv=a part-k-00001.csv=b "
	for _, repeated := range []bool{true, false} {
		for at, died := 0, true; died; at++ {
			w := &world{T: t, sink: &pb.FileSink{Folder: inMemory(t) + "/out", IfExists: pb.IfExists_IF_EXISTS_APPEND}}
			w.f, w.list = w.job("j")
			other, list := w.job("k")
			died = w.dies(at)
			must(t, other.Place(t.Context(), list))
			if repeated {
				must(t, w.place(w.f.roots))
			}
			must(t, w.f.Discard(t.Context()))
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
