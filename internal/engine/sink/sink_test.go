package sink

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/roots"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store/output"
	"github.com/millrace/millrace/internal/tests/otheruser"
)

// in returns a job's output folder, as seen by a worker whose plan has the given marker.
func in(job, marker string, files *pb.FileSink) *Folder {
	return In(nil, &workpb.JobContext{
		JobId: job, Spec: &pb.JobSpec{Sink: &pb.Sink{Files: files}},
		Plan: &workpb.Plan{ResultFormat: pb.Format_FORMAT_CSV, SinkMarker: marker},
	}).(*Folder)
}

// planned returns the output folder of a job that has been planned.
func planned(t *testing.T, job string, files *pb.FileSink) *Folder {
	t.Helper()
	marker, err := in(job, "", files).Mark(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	return in(job, marker, files)
}

// written writes text as an attempt's file, and returns the file's description. The attempt's name is also the
// name of its input file.
func written(t *testing.T, f Target, attempt, text string) *workpb.OutputFile {
	t.Helper()
	w, err := f.Begin(t.Context(), "w1", filepath.Base(attempt), []*workpb.Split{{Source: &workpb.Fragment{Path: "/in/" + attempt}}})
	if err != nil {
		t.Fatal(err)
	}
	if _, err := w.Write([]byte(text)); err != nil {
		t.Fatal(err)
	}
	o, err := w.Finish()
	if err != nil {
		t.Fatal(err)
	}
	files, err := filesOf(t, o)
	if err != nil || len(files) != 1 || o.GetBatchCount() != 1 || files[0].GetBytes() != int64(len(text)) {
		t.Fatalf("the output %v has %v, %v", o, files, err)
	}
	return files[0]
}

// listed returns the commit list for some files.
func listed(t *testing.T, f Target, files ...*workpb.OutputFile) *workpb.CommitList {
	t.Helper()
	list, err := f.List(t.Context(), files)
	if err != nil {
		t.Fatal(err)
	}
	return list
}

// fill creates files. Each file's content is its own name.
func fill(t *testing.T, path string, names ...string) {
	t.Helper()
	for _, name := range names {
		file := filepath.Join(path, name)
		if err := errors.Join(os.MkdirAll(filepath.Dir(file), 0o755), os.WriteFile(file, []byte(name), 0o644)); err != nil {
			t.Fatal(err)
		}
	}
}

// tree describes everything below a folder, including hidden entries: files with their content, and empty folders.
func tree(t *testing.T, path string) string {
	t.Helper()
	var b strings.Builder
	err := filepath.WalkDir(path, func(at string, entry fs.DirEntry, err error) error {
		name, _ := filepath.Rel(path, at)
		if err != nil || name == "." {
			return err
		}
		if entry.Type() == fs.ModeSymlink {
			fmt.Fprintf(&b, "%s@ ", name)
			return nil
		}
		if !entry.IsDir() {
			text, err := os.ReadFile(at)
			fmt.Fprintf(&b, "%s=%s ", name, strings.Join(strings.Fields(string(text)), ""))
			return err
		}
		if inside, _ := os.ReadDir(at); len(inside) == 0 {
			fmt.Fprintf(&b, "%s/ ", name)
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	return b.String()
}

func isOf(err error, class pb.OutcomeClass) bool {
	var failure *processor.Failure
	return errors.As(err, &failure) && failure.Class == class
}

const (
	ineligible = pb.OutcomeClass_OUTCOME_CLASS_INELIGIBLE
	gone       = pb.OutcomeClass_OUTCOME_CLASS_INPUT_MISSING
	fatal      = pb.OutcomeClass_OUTCOME_CLASS_FATAL
)

// A new folder appears atomically, and holds only the winners' files.
func TestCommitShowsOnlyWinners(t *testing.T) {
	around := t.TempDir()
	f := planned(t, "j", &pb.FileSink{Folder: around + "/deep/out/"})
	written(t, f, "0", "lost\n")
	list := listed(t, f, written(t, f, "1", "a\n"), written(t, f, "2", "b\nc"))
	if _, err := os.Stat(around + "/deep/out"); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("the folder is there before the commit: %v", err)
	}
	for range 2 { // commit twice, as if the response to the first commit were lost
		if err := f.Place(t.Context(), list); err != nil {
			t.Fatal(err)
		}
		want := `deep/out/_SUCCESS= deep/out/part-j-00000.csv=a deep/out/part-j-00001.csv=bc `
		if got := tree(t, around); got != want {
			t.Errorf("there are %s, want %s", got, want)
		}
	}
	if _, err := f.Begin(t.Context(), "w", "3", nil); !isOf(err, ineligible) {
		t.Errorf("an attempt after the commit: %v", err)
	}
	if err := in("j2", "", &pb.FileSink{Folder: around + "/deep/out"}).Check(t.Context()); !isOf(err, fatal) {
		t.Errorf("the next job in the same folder: %v", err)
	}
}

func TestAnEmptyResult(t *testing.T) {
	f := planned(t, "j", &pb.FileSink{Folder: t.TempDir() + "/out"})
	w, err := f.Begin(t.Context(), "w", "1", nil)
	if err != nil {
		t.Fatal(err)
	}
	if o, err := w.Finish(); o != nil || err != nil {
		t.Fatalf("nothing was written, and it left %v, %v", o, err)
	}
	if err := f.Place(t.Context(), listed(t, f)); err != nil {
		t.Fatal(err)
	}
	if got := tree(t, f.path); got != `_SUCCESS= _SUCCESS-j= ` {
		t.Errorf("the folder holds %s", got)
	}
}

func TestNamesSortInOrder(t *testing.T) {
	f := in("j", "", &pb.FileSink{})
	for all, want := range map[int]string{1: "part-j-00000.csv", 100_000: "part-j-00000.csv", 100_001: "part-j-000000.csv"} {
		files := make([]*workpb.OutputFile, all)
		for i := range files {
			files[i] = &workpb.OutputFile{}
		}
		if _, err := f.names(files); err != nil || files[0].GetName() != want || files[all-1].GetName() < files[all/2].GetName() {
			t.Errorf("of %d files: %s to %s, %v", all, files[0].GetName(), files[all-1].GetName(), err)
		}
	}
}

// If a winning attempt's file is missing or differs from what was written, the commit fails. The error names the
// folder and the worker.
func TestWhatIsGoneIsTold(t *testing.T) {
	for how, spoil := range map[string]func(string) error{
		"is not in": os.Remove,
		"has 1 b":   func(path string) error { return os.Truncate(path, 1) },
	} {
		f := planned(t, "j", &pb.FileSink{Folder: t.TempDir()})
		file, other := written(t, f, "1", "a\n"), written(t, f, "2", "b\n")
		list, path := listed(t, f, file, other), filepath.Join(f.path, f.hidden(), file.GetAside())
		if err := spoil(path); err != nil {
			t.Fatal(err)
		}
		_, err := f.List(t.Context(), []*workpb.OutputFile{file, other})
		if !isOf(err, gone) || !strings.Contains(err.Error(), how) || !strings.Contains(err.Error(), f.path) || !strings.Contains(err.Error(), "worker w1") {
			t.Errorf("listed: %v", err)
		}
		if err := f.Place(t.Context(), list); !isOf(err, gone) || !strings.Contains(err.Error(), f.path) {
			t.Errorf("placed: %v", err)
		}
		if _, err := os.Stat(filepath.Join(f.path, SuccessMark)); err == nil {
			t.Error("success is marked")
		}
	}
}

func TestDiscardTouchesNothingOfTheUsers(t *testing.T) {
	dir := t.TempDir()
	fill(t, dir, "file", "full/x")
	if err := errors.Join(os.Mkdir(dir+"/empty", 0o755), os.Symlink("empty", dir+"/link")); err != nil {
		t.Fatal(err)
	}
	before := tree(t, dir)
	for _, name := range []string{"file", "empty", "full", "link", "none"} {
		files := &pb.FileSink{Folder: filepath.Join(dir, name), IfExists: pb.IfExists_IF_EXISTS_OVERWRITE}
		if err := in("j", "", files).Discard(t.Context()); err != nil {
			t.Errorf("%s: %v", name, err)
		}
		if name != "file" {
			f := planned(t, "j", files)
			written(t, f, "1", "a\n")
			if err := f.Discard(t.Context()); err != nil {
				t.Errorf("%s: %v", name, err)
			}
		}
	}
	if after := tree(t, dir); after != before {
		t.Errorf("there was %s and now is %s", before, after)
	}
}

func TestCheck(t *testing.T) {
	dir := t.TempDir()
	fill(t, dir, "file", "full/x", "running/_millrace-other/x", "mine/_millrace-j/x")
	if err := os.Symlink("nowhere", dir+"/link"); err != nil {
		t.Fatal(err)
	}
	for folder, fine := range map[string][2]bool{ // whether Check passes without and with overwriting
		"none": {true, true}, "mine": {true, true}, "full": {false, true}, "running": {false, true}, "file": {}, "link": {},
	} {
		for i, overwrite := range []pb.IfExists{pb.IfExists_IF_EXISTS_UNSPECIFIED, pb.IfExists_IF_EXISTS_OVERWRITE} {
			err := in("j", "", &pb.FileSink{Folder: filepath.Join(dir, folder), IfExists: overwrite}).Check(t.Context())
			if (err == nil) != fine[i] || err != nil && !isOf(err, fatal) {
				t.Errorf("%s, overwritten %v: %v", folder, overwrite, err)
			}
		}
	}
}

func TestInputsAreNotOverwritten(t *testing.T) {
	dir := t.TempDir()
	err := errors.Join(os.MkdirAll(filepath.Join(dir, "in"), 0o755), os.Symlink("in", filepath.Join(dir, "link")),
		os.WriteFile(filepath.Join(dir, "in", "a.csv"), nil, 0o600), os.Mkdir(filepath.Join(dir, "last"), 0o755), os.Symlink("../in/a.csv", filepath.Join(dir, "last", "a.csv")))
	if err != nil {
		t.Fatal(err)
	}
	for _, file := range []string{"in/a.csv", "last/a.csv"} {
		input := []*workpb.Fragment{{Path: filepath.Join(dir, file)}}
		for folder, fine := range map[string]bool{"in": false, "link": false, ".": false, "i": true, "in/b": true} {
			err := in("j", "", &pb.FileSink{Folder: filepath.Join(dir, folder), IfExists: pb.IfExists_IF_EXISTS_OVERWRITE}).CheckInputs(input)
			if (err == nil) != fine {
				t.Errorf("%s into %s: %v", file, folder, err)
			}
		}
	}
}

// If the output folder appears while the job runs, someone else has created it, and the commit must leave it
// alone.
func TestTheFolderIsMadeMeanwhile(t *testing.T) {
	f := planned(t, "j", &pb.FileSink{Folder: t.TempDir() + "/out", IfExists: pb.IfExists_IF_EXISTS_OVERWRITE})
	file := written(t, f, "1", "a\n")
	list := listed(t, f, file)
	fill(t, f.path, "x")
	if _, err := f.List(t.Context(), []*workpb.OutputFile{file}); !isOf(err, fatal) {
		t.Errorf("listed: %v", err)
	}
	if err := f.Place(t.Context(), list); !isOf(err, fatal) {
		t.Errorf("placed: %v", err)
	}
	if got := tree(t, f.path); got != "x=x " {
		t.Errorf("the folder holds %s", got)
	}
}

// If the output path names a different folder on a worker than on the planner, the worker writes nothing there.
func TestTheMarkerIsNotSeen(t *testing.T) {
	for name, prepare := range map[string]func(path string){
		"no folder":      func(string) {},
		"a folder":       func(path string) { os.MkdirAll(path, 0o755) },
		"another marker": func(path string) { in("j", "", &pb.FileSink{Folder: path}).Mark(t.Context()) },
		"an old result":  func(path string) { fill(t, path, "_SUCCESS", "part-j-00000.csv") },
	} {
		around := t.TempDir()
		prepare(around + "/out")
		before := tree(t, around)
		f := in("j", "what-was-planned", &pb.FileSink{Folder: around + "/out", IfExists: pb.IfExists_IF_EXISTS_OVERWRITE})
		_, began := f.Begin(t.Context(), "w", "1", nil)
		_, listed := f.List(t.Context(), nil)
		for what, err := range map[string]error{"begun": began, "listed": listed, "placed": f.Place(t.Context(), &workpb.CommitList{})} {
			if !isOf(err, ineligible) || !strings.Contains(err.Error(), f.path) || !strings.Contains(err.Error(), "share") {
				t.Errorf("%s, %s: %v", name, what, err)
			}
		}
		if after := tree(t, around); after != before {
			t.Errorf("%s: there was %s and now is %s", name, before, after)
		}
	}
}

func TestManyMarkAtOnce(t *testing.T) {
	around := t.TempDir()
	said := make(chan string, 16)
	for range cap(said) {
		go func() {
			marker, err := in("j", "", &pb.FileSink{Folder: around + "/out"}).Mark(t.Context())
			said <- fmt.Sprint(marker, err)
		}()
	}
	first := <-said
	for range cap(said) - 1 {
		if next := <-said; next != first {
			t.Errorf("the markers say %q and %q", first, next)
		}
	}
	if err := in("j", "", &pb.FileSink{Folder: around + "/out"}).Discard(t.Context()); err != nil || tree(t, around) != "" {
		t.Errorf("left are %s, %v", tree(t, around), err)
	}
}

func TestFoldersOutsideOfTheRoots(t *testing.T) {
	base := t.TempDir()
	if err := errors.Join(os.Mkdir(base+"/root", 0o755), os.Mkdir(base+"/far", 0o755), os.Symlink("../far", base+"/root/link")); err != nil {
		t.Fatal(err)
	}
	r, err := roots.Open([]string{base + "/root"})
	if err != nil {
		t.Fatal(err)
	}
	defer r.Close()
	at := func(folder, marker string) *Folder {
		return In(r, &workpb.JobContext{JobId: "j", Spec: &pb.JobSpec{Sink: &pb.Sink{Files: &pb.FileSink{Folder: folder}}}, Plan: &workpb.Plan{SinkMarker: marker}}).(*Folder)
	}
	for folder, class := range map[string]pb.OutcomeClass{
		base + "/far/out": gone, base + "/root/link/out": gone, base + "/root/../far/out": gone, "out": fatal,
	} {
		f := at(folder, "m")
		_, marked := f.Mark(t.Context())
		for what, err := range map[string]error{"check": f.Check(t.Context()), "mark": marked} {
			if !isOf(err, class) || !strings.Contains(err.Error(), folder) {
				t.Errorf("%s %s: %v", what, folder, err)
			}
		}
		if _, err := f.Begin(t.Context(), "w", "1", nil); !isOf(err, ineligible) {
			t.Errorf("begin in %s: %v", folder, err)
		}
	}
	os.Remove(base + "/root/link")
	for _, folder := range []string{base + "/root/out", base + "/root"} { // the last folder's parent is outside the roots
		marker, err := at(folder, "").Mark(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		f := at(folder, marker)
		if err := f.Place(t.Context(), listed(t, f, written(t, f, "1", "a\n"))); err != nil {
			t.Fatal(err)
		}
		if got := tree(t, folder); !strings.Contains(got, "part-j-00000.txt=a ") {
			t.Errorf("the folder holds %s", got)
		}
		os.RemoveAll(base + "/root/out")
	}
	if got := tree(t, base+"/far"); got != "" {
		t.Errorf("outside lie %s", got)
	}
}

// The file names that workers report are validated, so that they can't escape the folder.
func TestNamesOfWinnersAreChecked(t *testing.T) {
	f := in("j", "", &pb.FileSink{Folder: "out", Name: "{name}"})
	for _, name := range []string{"../x", "/x", "a/../../x", ""} {
		if _, err := f.names([]*workpb.OutputFile{{Name: name}}); !isOf(err, fatal) {
			t.Errorf("%q: %v", name, err)
		}
	}
	if _, err := f.names([]*workpb.OutputFile{{Name: "a"}, {Name: "a"}}); !isOf(err, fatal) {
		t.Errorf("two files of one name: %v", err)
	}
	if _, err := decode(strings.NewReader("?"), nil); err == nil {
		t.Error("half an output was taken")
	}
}

// filesOf returns the files that an inline output lists.
func filesOf(t *testing.T, o *workpb.Output) ([]*workpb.OutputFile, error) {
	frames, err := output.Open(t.Context(), nil, o)
	if err != nil {
		return nil, err
	}
	return decode(frames.Bytes(), nil)
}

// A reader of out/**/*.csv must not find the files of attempts, which may never be committed.
func TestStagedFilesHaveNoExtension(t *testing.T) {
	path := t.TempDir()
	written(t, planned(t, "j", &pb.FileSink{Folder: path}), "a", "text")
	if got := tree(t, path); !strings.Contains(got, "=text") || strings.Contains(got, ".csv") {
		t.Errorf("the folder holds %s", got)
	}
}

func TestAPlantedStagingFolderIsLeftAlone(t *testing.T) {
	for _, isLink := range []bool{true, false} {
		f := planned(t, "job", &pb.FileSink{Folder: filepath.Join(t.TempDir(), "out")})
		_, staging := f.stagingPaths()
		if !isLink {
			otheruser.Give(t, staging)
		} else if err := errors.Join(os.Rename(staging, staging+"-target"), os.Symlink(staging+"-target", staging)); err != nil {
			t.Fatal(err)
		}
		if _, err := f.Mark(t.Context()); err == nil {
			t.Errorf("link %v: the planner uses it", isLink)
		}
		if _, err := f.find(); err == nil {
			t.Errorf("link %v: a worker uses it", isLink)
		}
		if err := f.Discard(t.Context()); err != nil || !f.exists(filepath.Join(staging, removedName)) {
			t.Errorf("link %v: it was cleaned: %v", isLink, err)
		}
	}
}
