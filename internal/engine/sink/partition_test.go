package sink

import (
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// partitionFiles stages one file for each folder, in one attempt.
func partitionFiles(t *testing.T, f StagedTarget, attempt string, folders ...string) []*workpb.OutputFile {
	t.Helper()
	w, err := f.Begin(t.Context(), "w1", attempt, nil)
	if err != nil {
		t.Fatal(err)
	}
	for _, folder := range folders {
		if err := w.(*fileWriter).beginFile(folder); err != nil {
			t.Fatal(err)
		}
		if _, err := w.Write([]byte(attempt)); err != nil {
			t.Fatal(err)
		}
	}
	out, err := w.Finish()
	if err != nil {
		t.Fatal(err)
	}
	files, err := filesOf(t, out)
	if err != nil {
		t.Fatal(err)
	}
	return files
}

func TestPartitions_OverwriteKeepsOnlyAcceptedAttempts(t *testing.T) {
	dir := t.TempDir()
	createFiles(t, dir, "out/k=a/old", "out/k=gone/old", "theirs/f")
	if err := os.Symlink("../theirs", dir+"/out/k=b.gz"); err != nil {
		t.Fatal(err)
	}
	f := plannedFolder(t, "j", &pb.FileSink{Folder: dir + "/out", IfExists: pb.IfExists_IF_EXISTS_OVERWRITE, PartitionBy: []string{"k"}})
	partitionFiles(t, f, "lost", "k=a", "k=x")
	list := mustPlanCommit(t, f, partitionFiles(t, f, "won", "k=a", "k=b.gz")...)
	if err := f.ApplyCommit(t.Context(), list); err != nil {
		t.Fatal(err)
	}
	const want = "out/k=a/part-j-00000.csv=won out/k=b.gz/part-j-00001.csv=won theirs/f=theirs/f "
	if _, got, _ := strings.Cut(dumpTree(t, dir), " "); got != want { // the first file is the success mark
		t.Errorf("the files are %s", got)
	}
}

func TestPartitions_RefuseForgedFolderNames(t *testing.T) {
	dir := t.TempDir()
	f := plannedFolder(t, "j", &pb.FileSink{Folder: dir + "/out", PartitionBy: []string{"a", "b"}})
	files := partitionFiles(t, f, "x", "a=1/b=2")
	list, before := mustPlanCommit(t, f, files...), dumpTree(t, dir)
	for _, folder := range []string{"", "a=1", "b=2/a=1", "a=1/b=2/c=3", "../a=1/b=2", "/a=1/b=2", "a=1/..", "a=1/b", "a=1/b=\n", "a=1/b=%", "a=1/b=%32"} {
		files[0].Name = folder
		if _, err := f.PlanCommit(t.Context(), files); !hasOutcomeClass(err, fatal) {
			t.Errorf("listing %q: %v", folder, err)
		}
		list.Files[0].Name = filepath.Join(folder, "part-j-00000.csv")
		if err := f.ApplyCommit(t.Context(), list); !hasOutcomeClass(err, fatal) || dumpTree(t, dir) != before {
			t.Errorf("placing %q: %v; the files are %s", folder, err, dumpTree(t, dir))
		}
	}
}

// caseInsensitiveFS is a file system on which Lstat ignores the case of a name.
type caseInsensitiveFS struct{ fileSystem }

func (c caseInsensitiveFS) Lstat(path string) (fs.FileInfo, error) {
	return c.fileSystem.Lstat(filepath.Join(filepath.Dir(path), strings.ToLower(filepath.Base(path))))
}

func TestPartitions_RefuseCaseCollisions(t *testing.T) {
	f := plannedFolder(t, "j", &pb.FileSink{Folder: t.TempDir() + "/out", PartitionBy: []string{"a", "b"}})
	files := partitionFiles(t, f, "x", "a=at/b=1", "a=at/b=2", "a=AT/b=3")
	f.fsys = caseInsensitiveFS{f.fsys}
	mustPlanCommit(t, f, partitionFiles(t, f, "y", "a=at/b=1", "a=at/b=2")...)
	if _, err := f.PlanCommit(t.Context(), files); !hasOutcomeClass(err, fatal) || !strings.Contains(err.Error(), "a=at and a=AT would be one folder") {
		t.Error(err)
	}
}

func TestPartitions_CountIsLimited(t *testing.T) {
	f := plannedFolder(t, "j", &pb.FileSink{Folder: t.TempDir() + "/out", PartitionBy: []string{"k"}})
	files := slices.Repeat([]*workpb.OutputFile{{Name: "k=1"}}, maxPartitions+1)
	for n, refused := range map[int]bool{maxPartitions: false, maxPartitions + 1: true} {
		if err := f.checkPartitionFolders(files[:n]); hasOutcomeClass(err, fatal) != refused {
			t.Errorf("a commit of %d files: %v", n, err)
		}
		w := &fileWriter{layout: &f.folderLayout, createdFiles: files[:n-1]}
		if err := w.beginFile("k=2"); hasOutcomeClass(err, fatal) != refused {
			t.Errorf("an attempt's file number %d: %v", n, err)
		}
	}
}
