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
func partitionFiles(t *testing.T, f Target, attempt string, folders ...string) []*workpb.OutputFile {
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

func TestOnlyTheWinnersPartitionsReplaceTheFolder(t *testing.T) {
	dir := t.TempDir()
	fill(t, dir, "out/k=a/old", "out/k=gone/old", "theirs/f")
	if err := os.Symlink("../theirs", dir+"/out/k=b.gz"); err != nil {
		t.Fatal(err)
	}
	f := planned(t, "j", &pb.FileSink{Folder: dir + "/out", IfExists: pb.IfExists_IF_EXISTS_OVERWRITE, PartitionBy: []string{"k"}})
	partitionFiles(t, f, "lost", "k=a", "k=x")
	list := listed(t, f, partitionFiles(t, f, "won", "k=a", "k=b.gz")...)
	if err := f.Place(t.Context(), list); err != nil {
		t.Fatal(err)
	}
	const want = "out/k=a/part-j-00000.csv=won out/k=b.gz/part-j-00001.csv=won theirs/f=theirs/f "
	if _, got, _ := strings.Cut(tree(t, dir), " "); got != want { // the first file is the success mark
		t.Errorf("the files are %s", got)
	}
}

func TestForgedPartitionsAreRefused(t *testing.T) {
	dir := t.TempDir()
	f := planned(t, "j", &pb.FileSink{Folder: dir + "/out", PartitionBy: []string{"a", "b"}})
	files := partitionFiles(t, f, "x", "a=1/b=2")
	list, before := listed(t, f, files...), tree(t, dir)
	for _, folder := range []string{"", "a=1", "b=2/a=1", "a=1/b=2/c=3", "../a=1/b=2", "/a=1/b=2", "a=1/..", "a=1/b", "a=1/b=\n", "a=1/b=%", "a=1/b=%32"} {
		files[0].Name = folder
		if _, err := f.List(t.Context(), files); !isOf(err, fatal) {
			t.Errorf("listing %q: %v", folder, err)
		}
		list.Files[0].Name = filepath.Join(folder, "part-j-00000.csv")
		if err := f.Place(t.Context(), list); !isOf(err, fatal) || tree(t, dir) != before {
			t.Errorf("placing %q: %v; the files are %s", folder, err, tree(t, dir))
		}
	}
}

// caseless is a file system on which Lstat ignores the case of a name.
type caseless struct{ files }

func (c caseless) Lstat(path string) (fs.FileInfo, error) {
	return c.files.Lstat(filepath.Join(filepath.Dir(path), strings.ToLower(filepath.Base(path))))
}

func TestPartitionsThatAFileSystemWouldMixAreRefused(t *testing.T) {
	f := planned(t, "j", &pb.FileSink{Folder: t.TempDir() + "/out", PartitionBy: []string{"a", "b"}})
	files := partitionFiles(t, f, "x", "a=at/b=1", "a=at/b=2", "a=AT/b=3")
	f.roots = caseless{f.roots}
	listed(t, f, partitionFiles(t, f, "y", "a=at/b=1", "a=at/b=2")...)
	if _, err := f.List(t.Context(), files); !isOf(err, fatal) || !strings.Contains(err.Error(), "a=at and a=AT would be one folder") {
		t.Error(err)
	}
}

func TestTheNumberOfPartitionsIsLimited(t *testing.T) {
	f := planned(t, "j", &pb.FileSink{Folder: t.TempDir() + "/out", PartitionBy: []string{"k"}})
	files := slices.Repeat([]*workpb.OutputFile{{Name: "k=1"}}, maxPartitions+1)
	for n, refused := range map[int]bool{maxPartitions: false, maxPartitions + 1: true} {
		if err := f.checkFolders(files[:n]); isOf(err, fatal) != refused {
			t.Errorf("a commit of %d files: %v", n, err)
		}
		w := &fileWriter{folder: &f.layout, files: files[:n-1]}
		if err := w.beginFile("k=2"); isOf(err, fatal) != refused {
			t.Errorf("an attempt's file number %d: %v", n, err)
		}
	}
}
