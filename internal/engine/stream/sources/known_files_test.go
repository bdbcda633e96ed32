package sources

import (
	"compress/gzip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/format/textreader"
)

// runAgain reads the folder to its end, from the positions and fingerprints of the last run.
func (f *folderFixture) runAgain(want ...string) {
	f.Helper()
	next := NewBuffer()
	next.RestoreKnownFiles(f.buffer.KnownFilesFor(f.at))
	f.buffer = next
	files := &FileSource{Spec: &pb.Source{Files: []string{f.folder}}, IsFinite: true}
	text := TextFormat{Dialect: textreader.Dialect{Format: textreader.CSV, Delimiter: ",", Header: true, MaxRecordBytes: 1 << 20}}
	if err := files.Run(f.Context(), text, f.at, next); err != nil {
		f.Fatal(err)
	}
	var got []string
	for _, p := range next.Take(1<<20, time.Now(), nil) {
		got, f.at[p.Fragment] = append(got, strings.Fields(string(p.Text))...), p.To
	}
	if slices.Sort(got); !slices.Equal(got, want) {
		f.Fatalf("got %q, want %q", got, want)
	}
}

func (f *folderFixture) writeGzip(name, text string) {
	var packed strings.Builder
	w := gzip.NewWriter(&packed)
	if _, err := w.Write([]byte(text)); err != nil || w.Close() != nil {
		f.Fatal(err)
	}
	f.write(name, os.O_TRUNC, packed.String())
}

func TestFileIdentity_OverwrittenFileIsReadFromStart(t *testing.T) {
	f := &folderFixture{T: t, folder: t.TempDir(), buffer: NewBuffer(), at: Positions{}}
	for _, records := range [][]string{{"1"}, {"2"}, {"3", "4"}, {}, {"5"}} {
		f.write("a", os.O_TRUNC, strings.Join(slices.Concat([]string{"header"}, records, []string{""}), "\n"))
		f.runAgain(records...)
		f.runAgain()
	}
	f.write("a", os.O_APPEND, "6\n")
	f.runAgain("6")
}

func TestFileIdentity_CompressedLogContinuesOriginal(t *testing.T) {
	f := &folderFixture{T: t, folder: t.TempDir(), buffer: NewBuffer(), at: Positions{}}
	f.write("a", 0, "header\n1\n")
	f.write("b", 0, "header\n2\n")
	f.runAgain("1", "2")
	f.writeGzip("a.gz", "header\n1\n3\n")
	if err := os.Remove(filepath.Join(f.folder, "a")); err != nil {
		t.Fatal(err)
	}
	f.writeGzip("0.gz", "header\n4\n") // a new file with the same header
	f.runAgain("3", "4")

	f.writeGzip("b.1.gz", "header\n2\n") // rotate b as logrotate's copytruncate does
	f.write("b", os.O_TRUNC, "header\n5\n")
	f.runAgain("5")
	f.rename("b.1.gz", "b.2.gz")
	f.runAgain()
	if deleted, _ := f.buffer.DeletedFiles(f.at); len(deleted) > 0 {
		t.Errorf("the positions of %q would be forgotten", deleted)
	}
}

func TestFileIdentity_CopiedFolderKeepsPositions(t *testing.T) {
	f := &folderFixture{T: t, folder: t.TempDir(), buffer: NewBuffer(), at: Positions{}}
	f.write("a", 0, "header\n1\n")
	f.runAgain("1")
	f.folder = t.TempDir()
	f.write("a", 0, "header\n1\n2\n")
	f.write("b", 0, "header\n1\n")
	f.runAgain("1", "2")
	f.runAgain()
}

func TestFileIdentity_NewFilesWithSamePrefix(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := follow(t, t.TempDir(), nil)
		f.write("app.log", 0, "a\n")
		f.expectRecords("a")
		f.write("longer", 0, "a\nb\n") // replace the log with a longer copy, as rsync does
		f.rename("longer", "app.log")
		f.expectRecords("b")
		f.rename("app.log", "rotated")
		f.write("app.log", 0, "a\nb\nc\n")
		f.expectRecords("a", "b", "c")
		f.stop()
		f.write("rotated", os.O_APPEND, "d\n")
		f.rename("rotated", "app.log.1")
		f.restart().expectRecords("d")
	})
}
