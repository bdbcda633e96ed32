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
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
	"github.com/millrace/millrace/internal/tests/otheruser"
)

// folderWithMarker returns a job's output folder, as seen by a worker whose plan has the given marker.
func folderWithMarker(job, marker string, files *pb.FileSink) *DiskFolder {
	return NewOutputFolder(nil, &workpb.JobContext{
		JobId: job, Spec: &pb.JobSpec{Sink: &pb.Sink{Files: files}},
		Plan: &workpb.Plan{ResultFormat: pb.Format_FORMAT_CSV, SinkMarker: marker},
	}).(*DiskFolder)
}

// plannedFolder returns the output folder of a job that has been planned.
func plannedFolder(t *testing.T, job string, files *pb.FileSink) *DiskFolder {
	t.Helper()
	marker, err := folderWithMarker(job, "", files).CreateStaging(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	return folderWithMarker(job, marker, files)
}

// writeAttemptFile writes text as an attempt's file, and returns the file's description. The attempt's name is also the
// name of its input file.
func writeAttemptFile(t *testing.T, f StagedTarget, attempt, text string) *workpb.OutputFile {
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

// mustPlanCommit returns the commit list for some files.
func mustPlanCommit(t *testing.T, f StagedTarget, files ...*workpb.OutputFile) *workpb.CommitList {
	t.Helper()
	list, err := f.PlanCommit(t.Context(), files)
	if err != nil {
		t.Fatal(err)
	}
	return list
}

// createFiles creates files. Each file's content is its own name.
func createFiles(t *testing.T, path string, names ...string) {
	t.Helper()
	for _, name := range names {
		file := filepath.Join(path, name)
		if err := errors.Join(os.MkdirAll(filepath.Dir(file), 0o755), os.WriteFile(file, []byte(name), 0o644)); err != nil {
			t.Fatal(err)
		}
	}
}

// dumpTree describes everything below a folder, including hidden entries: files with their content, and empty folders.
func dumpTree(t *testing.T, path string) string {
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

func hasOutcomeClass(err error, class pb.OutcomeClass) bool {
	var failure *processor.Failure
	return errors.As(err, &failure) && failure.Class == class
}

const (
	ineligible   = pb.OutcomeClass_OUTCOME_CLASS_INELIGIBLE
	inputMissing = pb.OutcomeClass_OUTCOME_CLASS_INPUT_MISSING
	fatal        = pb.OutcomeClass_OUTCOME_CLASS_FATAL
)

// A new folder appears atomically, and holds only the winners' files.
func TestFolderCommit_PublishesOnlyAcceptedAttempts(t *testing.T) {
	around := t.TempDir()
	f := plannedFolder(t, "j", &pb.FileSink{Folder: around + "/deep/out/"})
	writeAttemptFile(t, f, "0", "lost\n")
	list := mustPlanCommit(t, f, writeAttemptFile(t, f, "1", "a\n"), writeAttemptFile(t, f, "2", "b\nc"))
	if _, err := os.Stat(around + "/deep/out"); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("the folder is there before the commit: %v", err)
	}
	for range 2 { // commit twice, as if the response to the first commit were lost
		if err := f.ApplyCommit(t.Context(), list); err != nil {
			t.Fatal(err)
		}
		want := `deep/out/_SUCCESS= deep/out/part-j-00000.csv=a deep/out/part-j-00001.csv=bc `
		if got := dumpTree(t, around); got != want {
			t.Errorf("there are %s, want %s", got, want)
		}
	}
	if _, err := f.Begin(t.Context(), "w", "3", nil); !hasOutcomeClass(err, ineligible) {
		t.Errorf("an attempt after the commit: %v", err)
	}
	if err := folderWithMarker("j2", "", &pb.FileSink{Folder: around + "/deep/out"}).Check(t.Context()); !hasOutcomeClass(err, fatal) {
		t.Errorf("the next job in the same folder: %v", err)
	}
}

func TestFolderCommit_EmptyResultWritesOnlyMarks(t *testing.T) {
	f := plannedFolder(t, "j", &pb.FileSink{Folder: t.TempDir() + "/out"})
	w, err := f.Begin(t.Context(), "w", "1", nil)
	if err != nil {
		t.Fatal(err)
	}
	if o, err := w.Finish(); o != nil || err != nil {
		t.Fatalf("nothing was written, and it left %v, %v", o, err)
	}
	if err := f.ApplyCommit(t.Context(), mustPlanCommit(t, f)); err != nil {
		t.Fatal(err)
	}
	if got := dumpTree(t, f.path); got != `_SUCCESS= _SUCCESS-j= ` {
		t.Errorf("the folder holds %s", got)
	}
}

func TestOutputNames_PartFilesSortInOrder(t *testing.T) {
	f := folderWithMarker("j", "", &pb.FileSink{})
	for all, want := range map[int]string{1: "part-j-00000.csv", 100_000: "part-j-00000.csv", 100_001: "part-j-000000.csv"} {
		files := make([]*workpb.OutputFile, all)
		for i := range files {
			files[i] = &workpb.OutputFile{}
		}
		if err := f.assignFinalNames(files); err != nil || files[0].GetName() != want || files[all-1].GetName() < files[all/2].GetName() {
			t.Errorf("of %d files: %s to %s, %v", all, files[0].GetName(), files[all-1].GetName(), err)
		}
	}
}

// If a winning attempt's file is missing or differs from what was written, the commit fails. The error names the
// folder and the worker.
func TestFolderCommit_ReportsMissingOrTruncatedFile(t *testing.T) {
	for how, spoil := range map[string]func(string) error{
		"is not in": os.Remove,
		"has 1 b":   func(path string) error { return os.Truncate(path, 1) },
	} {
		f := plannedFolder(t, "j", &pb.FileSink{Folder: t.TempDir()})
		file, other := writeAttemptFile(t, f, "1", "a\n"), writeAttemptFile(t, f, "2", "b\n")
		list, path := mustPlanCommit(t, f, file, other), filepath.Join(f.path, f.stagingFolderName(), file.GetAside())
		if err := spoil(path); err != nil {
			t.Fatal(err)
		}
		_, err := f.PlanCommit(t.Context(), []*workpb.OutputFile{file, other})
		if !hasOutcomeClass(err, inputMissing) || !strings.Contains(err.Error(), how) || !strings.Contains(err.Error(), f.path) || !strings.Contains(err.Error(), "worker w1") {
			t.Errorf("listed: %v", err)
		}
		if err := f.ApplyCommit(t.Context(), list); !hasOutcomeClass(err, inputMissing) || !strings.Contains(err.Error(), f.path) {
			t.Errorf("placed: %v", err)
		}
		if _, err := os.Stat(filepath.Join(f.path, SuccessFileName)); err == nil {
			t.Error("success is marked")
		}
	}
}

func TestDiscard_LeavesUserFilesUnchanged(t *testing.T) {
	dir := t.TempDir()
	createFiles(t, dir, "file", "full/x")
	if err := errors.Join(os.Mkdir(dir+"/empty", 0o755), os.Symlink("empty", dir+"/link")); err != nil {
		t.Fatal(err)
	}
	before := dumpTree(t, dir)
	for _, name := range []string{"file", "empty", "full", "link", "none"} {
		files := &pb.FileSink{Folder: filepath.Join(dir, name), IfExists: pb.IfExists_IF_EXISTS_OVERWRITE}
		if err := folderWithMarker("j", "", files).Discard(t.Context()); err != nil {
			t.Errorf("%s: %v", name, err)
		}
		if name != "file" {
			f := plannedFolder(t, "j", files)
			writeAttemptFile(t, f, "1", "a\n")
			if err := f.Discard(t.Context()); err != nil {
				t.Errorf("%s: %v", name, err)
			}
		}
	}
	if after := dumpTree(t, dir); after != before {
		t.Errorf("there was %s and now is %s", before, after)
	}
}

func TestFolderCheck_RefusesNonEmptyOrInvalidOutput(t *testing.T) {
	dir := t.TempDir()
	createFiles(t, dir, "file", "full/x", "running/_millrace-other/x", "mine/_millrace-j/x")
	if err := os.Symlink("nowhere", dir+"/link"); err != nil {
		t.Fatal(err)
	}
	for folder, fine := range map[string][2]bool{ // whether Check passes without and with overwriting
		"none": {true, true}, "mine": {true, true}, "full": {false, true}, "running": {false, true}, "file": {}, "link": {},
	} {
		for i, overwrite := range []pb.IfExists{pb.IfExists_IF_EXISTS_UNSPECIFIED, pb.IfExists_IF_EXISTS_OVERWRITE} {
			err := folderWithMarker("j", "", &pb.FileSink{Folder: filepath.Join(dir, folder), IfExists: overwrite}).Check(t.Context())
			if (err == nil) != fine[i] || err != nil && !hasOutcomeClass(err, fatal) {
				t.Errorf("%s, overwritten %v: %v", folder, overwrite, err)
			}
		}
	}
}

func TestFolderCheck_RefusesToOverwriteInputs(t *testing.T) {
	dir := t.TempDir()
	err := errors.Join(os.MkdirAll(filepath.Join(dir, "in"), 0o755), os.Symlink("in", filepath.Join(dir, "link")),
		os.WriteFile(filepath.Join(dir, "in", "a.csv"), nil, 0o600), os.Mkdir(filepath.Join(dir, "last"), 0o755), os.Symlink("../in/a.csv", filepath.Join(dir, "last", "a.csv")))
	if err != nil {
		t.Fatal(err)
	}
	for _, file := range []string{"in/a.csv", "last/a.csv"} {
		input := []*workpb.Fragment{{Path: filepath.Join(dir, file)}}
		for folder, fine := range map[string]bool{"in": false, "link": false, ".": false, "i": true, "in/b": true} {
			err := folderWithMarker("j", "", &pb.FileSink{Folder: filepath.Join(dir, folder), IfExists: pb.IfExists_IF_EXISTS_OVERWRITE}).CheckInputsPreserved(input)
			if (err == nil) != fine {
				t.Errorf("%s into %s: %v", file, folder, err)
			}
		}
	}
}

// If the output folder appears while the job runs, someone else has created it, and the commit must leave it
// alone.
func TestFolderCommit_FailsIfOutputAppearsMeanwhile(t *testing.T) {
	f := plannedFolder(t, "j", &pb.FileSink{Folder: t.TempDir() + "/out", IfExists: pb.IfExists_IF_EXISTS_OVERWRITE})
	file := writeAttemptFile(t, f, "1", "a\n")
	list := mustPlanCommit(t, f, file)
	createFiles(t, f.path, "x")
	if _, err := f.PlanCommit(t.Context(), []*workpb.OutputFile{file}); !hasOutcomeClass(err, fatal) {
		t.Errorf("listed: %v", err)
	}
	if err := f.ApplyCommit(t.Context(), list); !hasOutcomeClass(err, fatal) {
		t.Errorf("placed: %v", err)
	}
	if got := dumpTree(t, f.path); got != "x=x " {
		t.Errorf("the folder holds %s", got)
	}
}

// If the output path names a different folder on a worker than on the planner, the worker writes nothing there.
func TestStagingFolder_ExcludesWorkerWithoutMarker(t *testing.T) {
	for name, prepare := range map[string]func(path string){
		"no folder":      func(string) {},
		"a folder":       func(path string) { os.MkdirAll(path, 0o755) },
		"another marker": func(path string) { folderWithMarker("j", "", &pb.FileSink{Folder: path}).CreateStaging(t.Context()) },
		"an old result":  func(path string) { createFiles(t, path, "_SUCCESS", "part-j-00000.csv") },
	} {
		around := t.TempDir()
		prepare(around + "/out")
		before := dumpTree(t, around)
		f := folderWithMarker("j", "what-was-planned", &pb.FileSink{Folder: around + "/out", IfExists: pb.IfExists_IF_EXISTS_OVERWRITE})
		_, began := f.Begin(t.Context(), "w", "1", nil)
		_, listed := f.PlanCommit(t.Context(), nil)
		for what, err := range map[string]error{"begun": began, "listed": listed, "placed": f.ApplyCommit(t.Context(), &workpb.CommitList{})} {
			if !hasOutcomeClass(err, ineligible) || !strings.Contains(err.Error(), f.path) || !strings.Contains(err.Error(), "share") {
				t.Errorf("%s, %s: %v", name, what, err)
			}
		}
		if after := dumpTree(t, around); after != before {
			t.Errorf("%s: there was %s and now is %s", name, before, after)
		}
	}
}

func TestStagingFolder_ConcurrentPlannersGetOneMarker(t *testing.T) {
	around := t.TempDir()
	said := make(chan string, 16)
	for range cap(said) {
		go func() {
			marker, err := folderWithMarker("j", "", &pb.FileSink{Folder: around + "/out"}).CreateStaging(t.Context())
			said <- fmt.Sprint(marker, err)
		}()
	}
	first := <-said
	for range cap(said) - 1 {
		if next := <-said; next != first {
			t.Errorf("the markers say %q and %q", first, next)
		}
	}
	if err := folderWithMarker("j", "", &pb.FileSink{Folder: around + "/out"}).Discard(t.Context()); err != nil || dumpTree(t, around) != "" {
		t.Errorf("left are %s, %v", dumpTree(t, around), err)
	}
}

func TestFolderCheck_RefusesOutputOutsideDataRoots(t *testing.T) {
	base := t.TempDir()
	if err := errors.Join(os.Mkdir(base+"/root", 0o755), os.Mkdir(base+"/far", 0o755), os.Symlink("../far", base+"/root/link")); err != nil {
		t.Fatal(err)
	}
	r, err := dataroots.Open([]string{base + "/root"})
	if err != nil {
		t.Fatal(err)
	}
	defer r.Close()
	at := func(folder, marker string) *DiskFolder {
		return NewOutputFolder(r, &workpb.JobContext{JobId: "j", Spec: &pb.JobSpec{Sink: &pb.Sink{Files: &pb.FileSink{Folder: folder}}}, Plan: &workpb.Plan{SinkMarker: marker}}).(*DiskFolder)
	}
	for folder, class := range map[string]pb.OutcomeClass{
		base + "/far/out": inputMissing, base + "/root/link/out": inputMissing, base + "/root/../far/out": inputMissing, "out": fatal,
	} {
		f := at(folder, "m")
		_, marked := f.CreateStaging(t.Context())
		for what, err := range map[string]error{"check": f.Check(t.Context()), "mark": marked} {
			if !hasOutcomeClass(err, class) || !strings.Contains(err.Error(), folder) {
				t.Errorf("%s %s: %v", what, folder, err)
			}
		}
		if _, err := f.Begin(t.Context(), "w", "1", nil); !hasOutcomeClass(err, ineligible) {
			t.Errorf("begin in %s: %v", folder, err)
		}
	}
	os.Remove(base + "/root/link")
	for _, folder := range []string{base + "/root/out", base + "/root"} { // the last folder's parent is outside the roots
		marker, err := at(folder, "").CreateStaging(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		f := at(folder, marker)
		if err := f.ApplyCommit(t.Context(), mustPlanCommit(t, f, writeAttemptFile(t, f, "1", "a\n"))); err != nil {
			t.Fatal(err)
		}
		if got := dumpTree(t, folder); !strings.Contains(got, "part-j-00000.txt=a ") {
			t.Errorf("the folder holds %s", got)
		}
		os.RemoveAll(base + "/root/out")
	}
	if got := dumpTree(t, base+"/far"); got != "" {
		t.Errorf("outside lie %s", got)
	}
}

// The file names that workers report are validated, so that they can't escape the folder.
func TestOutputNames_RefuseInvalidNamesFromWorkers(t *testing.T) {
	f := folderWithMarker("j", "", &pb.FileSink{Folder: "out", Name: "{name}"})
	for _, name := range []string{"../x", "/x", "a/../../x", ""} {
		if err := f.assignFinalNames([]*workpb.OutputFile{{Name: name}}); !hasOutcomeClass(err, fatal) {
			t.Errorf("%q: %v", name, err)
		}
	}
	if err := f.assignFinalNames([]*workpb.OutputFile{{Name: "a"}, {Name: "a"}}); !hasOutcomeClass(err, fatal) {
		t.Errorf("two files of one name: %v", err)
	}
	if _, err := decodeOutputFiles(strings.NewReader("?"), nil); err == nil {
		t.Error("half an output was taken")
	}
}

// filesOf returns the files that an inline output lists.
func filesOf(t *testing.T, o *workpb.Output) ([]*workpb.OutputFile, error) {
	frames, err := jobdata.Open(t.Context(), nil, o)
	if err != nil {
		return nil, err
	}
	return decodeOutputFiles(frames.ContentReader(), nil)
}

// A reader of out/**/*.csv must not find the files of attempts, which may never be committed.
func TestStagingFolder_FilesHaveNoExtension(t *testing.T) {
	path := t.TempDir()
	writeAttemptFile(t, plannedFolder(t, "j", &pb.FileSink{Folder: path}), "a", "text")
	if got := dumpTree(t, path); !strings.Contains(got, "=text") || strings.Contains(got, ".csv") {
		t.Errorf("the folder holds %s", got)
	}
}

func TestStagingFolder_IsUnusedIfSymlinkOrForeign(t *testing.T) {
	for _, isLink := range []bool{true, false} {
		f := plannedFolder(t, "job", &pb.FileSink{Folder: filepath.Join(t.TempDir(), "out")})
		_, staging := f.stagingPaths()
		if !isLink {
			otheruser.Chown(t, staging)
		} else if err := errors.Join(os.Rename(staging, staging+"-target"), os.Symlink(staging+"-target", staging)); err != nil {
			t.Fatal(err)
		}
		if _, err := f.CreateStaging(t.Context()); err == nil {
			t.Errorf("link %v: the planner uses it", isLink)
		}
		if _, err := f.findStaging(); err == nil {
			t.Errorf("link %v: a worker uses it", isLink)
		}
		if err := f.Discard(t.Context()); err != nil || !f.exists(filepath.Join(staging, removedFilesDirName)) {
			t.Errorf("link %v: it was cleaned: %v", isLink, err)
		}
	}
}
