package sources

import (
	"context"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// folderFixture runs a FileSource on a folder that the test modifies.
type folderFixture struct {
	*testing.T
	folder string
	buffer *Buffer
	stop   func()
	source *FileSource
	at     Positions // the positions up to which records were taken
	hole   int64     // where the records of a truncated file begin
}

func follow(t *testing.T, folder string, from Positions) *folderFixture {
	spec := &pb.Source{Files: []string{filepath.Join(folder, "none yet"), filepath.Join(folder, "app*")}}
	return followSpec(t, folder, spec, from, KnownFiles{})
}

// restart starts a new source that continues where the stopped source left off.
func (f *folderFixture) restart() *folderFixture {
	return followSpec(f.T, f.folder, f.source.Spec, f.at, f.buffer.KnownFilesFor(f.at))
}

func followSpec(t *testing.T, folder string, spec *pb.Source, from Positions, known KnownFiles, setups ...func(*Buffer)) *folderFixture {
	t.Helper()
	allowed, err := dataroots.Open([]string{folder})
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	f := &folderFixture{T: t, folder: folder, buffer: NewBuffer(), at: Positions{}}
	for fragment, at := range from {
		f.at[fragment] = at
	}
	f.buffer.RestoreKnownFiles(known)
	for _, setUp := range setups {
		setUp(f.buffer)
	}
	done := make(chan struct{})
	f.source = &FileSource{Spec: spec, DataRoots: allowed}
	text := TextFormat{Dialect: textreader.Dialect{MaxRecordBytes: 1 << 20}}
	go func() {
		defer close(done)
		f.buffer.EndInput(f.source.Run(ctx, text, from, f.buffer))
	}()
	f.stop = func() { cancel(); <-done; allowed.Close() }
	t.Cleanup(f.stop)
	return f
}

// expectRecords waits for the given records, from any files, and fails if other records arrive.
func (f *folderFixture) expectRecords(want ...string) {
	f.Helper()
	late := time.After(20 * time.Second)
	var got []string
	for len(got) < len(want) {
		select {
		case <-f.buffer.InputAvailable():
		case <-late:
			_, _, _, err := f.buffer.PendingInput()
			f.Fatalf("%q came, and not %q (%v)", got, want, err)
		}
		for _, p := range f.buffer.Take(1<<20, time.Now(), nil) {
			got = append(got, strings.Fields(string(p.Text))...)
			if isAfterHole := f.at[p.Fragment] == 0 && p.From == f.hole; f.at[p.Fragment] != p.From && !isAfterHole {
				f.Errorf("%s continues at %d, and had come to %d", p.Fragment, p.From, f.at[p.Fragment])
			}
			f.at[p.Fragment] = p.To
		}
	}
	if fmt.Sprint(got) != fmt.Sprint(want) {
		f.Fatalf("%q came, and not %q", got, want)
	}
}

func (f *folderFixture) write(name string, flags int, text string) {
	f.Helper()
	file, err := os.OpenFile(filepath.Join(f.folder, name), os.O_CREATE|os.O_WRONLY|flags, 0o644)
	if err != nil {
		f.Fatal(err)
	}
	if _, err := file.WriteString(text); err != nil {
		f.Fatal(err)
	}
	if err := file.Close(); err != nil {
		f.Fatal(err)
	}
}

func (f *folderFixture) rename(from, to string) {
	f.Helper()
	if err := os.Rename(filepath.Join(f.folder, from), filepath.Join(f.folder, to)); err != nil {
		f.Fatal(err)
	}
}

func TestFileSource_NamesFragmentsAfterFiles(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := follow(t, t.TempDir(), Positions{"1-2": 5})
		wantNames := func(file string) {
			t.Helper()
			synctest.Wait()
			var got []string
			for fragment := range f.buffer.IdleSinceByFragment() {
				got = append(got, filepath.Base(f.buffer.DisplayName(fragment)))
			}
			if !slices.Contains(got, file) || !slices.Contains(got, "a file that is gone") {
				t.Errorf("got the names %q, want %s and a file that is gone", got, file)
			}
		}
		f.write("app.log", 0, "a\n")
		f.expectRecords("a")
		wantNames("app.log")
		f.rename("app.log", "app.log.1")
		f.write("app.new", 0, "b\n")
		f.expectRecords("b")
		wantNames("app.log.1")
	})
}

// A restarted stream closes windows as soon as its source has started. So the source must start even if no file has
// grown, and only after it has announced all files.
func TestFileSource_StartsAfterAnnouncingAllFiles(t *testing.T) {
	const files = 200
	f := follow(t, t.TempDir(), nil)
	for i := range files {
		f.write(fmt.Sprint("app", i), 0, "a\n")
	}
	f.expectRecords(slices.Repeat([]string{"a"}, files)...)
	f.stop()
	f.at["1-2"] = 5 // a file that is gone
	for f = f.restart(); !f.buffer.AreFragmentsAnnounced(); runtime.Gosched() {
		if _, _, ended, err := f.buffer.PendingInput(); ended {
			t.Fatal(err)
		}
	}
	if got := len(f.buffer.IdleSinceByFragment()); got != files+1 {
		t.Errorf("the source has started with %d fragments, want %d", got, files+1)
	}
}

func TestRotation_DetectedWhenPathIsReused(t *testing.T) {
	for _, renamed := range []string{"app.log.1", "app-old.log", "unlisted"} {
		synctest.Test(t, func(t *testing.T) {
			f := follow(t, t.TempDir(), nil)
			f.write("app.log", 0, "a\n")
			f.expectRecords("a")
			old := slices.Collect(maps.Keys(f.at))
			f.rename("app.log", renamed)
			f.write("app.other", 0, "b\n")
			f.expectRecords("b")
			if synctest.Wait(); len(f.buffer.RotatedFiles()) > 0 {
				t.Errorf("%s counts as rotated, but there is no new app.log", renamed)
			}
			f.write("app.log", 0, "c\n")
			f.expectRecords("c")
			if got := slices.Collect(maps.Keys(f.buffer.RotatedFiles())); !slices.Equal(got, old) {
				t.Errorf("after a rotation to %s, the rotated fragments are %q, want %q", renamed, got, old)
			}
		})
	}
}

// However log files are rotated or rewritten, each line is delivered once.
func TestRotation_DeliversEachLineOnce(t *testing.T) {
	f := follow(t, t.TempDir(), nil)
	f.write("app.log", 0, "a\nb\nhal")
	f.expectRecords("a", "b")
	f.write("app.log", os.O_APPEND, "f\nc\n")
	f.expectRecords("half", "c")

	f.rename("app.log", "app.log.1") // the writer keeps writing to the renamed file
	f.write("app.log.1", os.O_APPEND, "d\n")
	f.expectRecords("d")
	f.write("app.log", 0, "e\n")
	f.expectRecords("e")
	f.write("app.log.1", os.O_APPEND, "late\n")
	f.expectRecords("late")

	f.write("app.log", os.O_APPEND, "1\n2\n3\n")
	f.expectRecords("1", "2", "3")
	f.write("app.log", os.O_TRUNC, "x\n") // as with copytruncate
	f.expectRecords("x")
	f.write("app.log", os.O_APPEND, "y\nz\nand-more-than-before\n")
	f.expectRecords("y", "z", "and-more-than-before")
	f.write("app.log", os.O_TRUNC, "x\n") // the new content has the same first line
	f.expectRecords("x")
	f.write("app.log", os.O_APPEND, "y\nz\nand-more-than-before\nyes\n")
	f.expectRecords("y", "z", "and-more-than-before", "yes")
	f.write("app.log", os.O_TRUNC, "x\n")
	f.expectRecords("x")

	f.stop()
	f.write("app.log", os.O_APPEND, "while-away\n")
	f.write("app.new", 0, "new\n")
	g := f.restart()
	g.expectRecords("while-away", "new")
	g.stop()
	g.write("app.log", os.O_TRUNC, "x\n")
	g.restart().expectRecords("x")
}

// When a file is replaced by one with the same first line, the new file is read from its start. This holds whether
// or not the stream was running at the time.
func TestFileIdentity_ReplacementWithSameFirstLineIsNew(t *testing.T) {
	f := follow(t, t.TempDir(), nil)
	f.write("app.csv", 0, "id\n1\n2\n")
	f.expectRecords("id", "1", "2")
	f.write("app.csv", os.O_TRUNC, "id\n1000\n2000\n")
	f.at = Positions{}
	f.expectRecords("id", "1000", "2000")
	f.write("app.csv", os.O_TRUNC, "id\n3000\n4000\n") // the same size as before
	f.at = Positions{}
	f.expectRecords("id", "3000", "4000")
	f.write("app.csv", os.O_TRUNC, "id\n5000\n6000\n7000\n") // each record has the same length as before
	f.at = Positions{}
	f.expectRecords("id", "5000", "6000", "7000")
	f.stop()
	f.write("app.csv", os.O_TRUNC, "id\n1000000\n2000000\n3000000\n")
	g := f.restart()
	g.at = Positions{}
	g.expectRecords("id", "1000000", "2000000", "3000000")
}

// A new file may reuse the inode of a removed file. It is not mistaken for a continuation of the removed file.
func TestFileIdentity_ReusedInodeIsNewFile(t *testing.T) {
	f := follow(t, t.TempDir(), nil)
	f.write("app.1", 0, "id\n1\n2\n")
	f.expectRecords("id", "1", "2")
	f.stop()
	before, err := os.Stat(filepath.Join(f.folder, "app.1"))
	if err != nil {
		t.Fatal(err)
	}
	if err := os.Remove(filepath.Join(f.folder, "app.1")); err != nil {
		t.Fatal(err)
	}
	for i := range 1000 { // file systems reuse inodes, but not always at once
		name := fmt.Sprintf("new.%d", i)
		f.write(name, 0, "id\n3\n4\n5\n")
		if now, err := os.Stat(filepath.Join(f.folder, name)); err != nil || i == 999 || os.SameFile(before, now) {
			f.rename(name, "app.2")
			break
		}
	}
	g := f.restart()
	g.at = Positions{}
	g.expectRecords("id", "3", "4", "5")
}

// A log that has been idle for a long time loses nothing when it is renamed. A log that was missing for a while,
// as on an unreachable disk, continues at its old position.
func TestFileIdentity_SurvivesLongIdleOrAbsence(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := follow(t, t.TempDir(), nil)
		f.write("app.log", 0, "a\n")
		f.expectRecords("a")
		time.Sleep(2 * idleFileTimeout)
		f.write("app.log", os.O_APPEND, "b\nhal")
		f.rename("app.log", "elsewhere")
		f.expectRecords("b")
		time.Sleep(2 * idleFileTimeout)
		f.write("elsewhere", os.O_APPEND, "f\n")
		f.rename("elsewhere", "app.log")
		f.expectRecords("half")
		f.stop()
	})
}

func TestFileIdentity_KeyIsStableWithCarriageReturns(t *testing.T) {
	path, keys := filepath.Join(t.TempDir(), "a.csv"), map[string]bool{}
	for _, text := range []string{"a,b\r1", "a,b\r1,2\r", "a,b\r" + strings.Repeat("1,2\r", fileKeyPrefixBytes)} {
		if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		file, key, err := new(FileSource).openFile(&workpb.Fragment{Path: path})
		if keys[key] = true; file == nil || len(keys) > 1 {
			t.Fatalf("%q: the keys are %v: %v", text, keys, err)
		}
		file.Close()
	}
}

// In a finite input, a file's last line may lack its newline. That line must not wait for longer files, because its
// own file turns idle meanwhile, and the line's window closes.
func TestFileSource_LastLineDoesNotWaitForOtherFiles(t *testing.T) {
	f := &folderFixture{T: t, folder: t.TempDir(), buffer: NewBuffer()}
	f.write("long", 0, strings.Repeat("1234567\n", 3*maxReadBytes/8))
	f.write("short", 0, "a\nb")
	files := &FileSource{Spec: &pb.Source{Files: []string{filepath.Join(f.folder, "*")}}, IsFinite: true}
	if err := files.Run(t.Context(), TextFormat{Dialect: textreader.Dialect{MaxRecordBytes: 100}}, nil, f.buffer); err != nil {
		t.Fatal(err)
	}
	var short, last string
	for _, p := range f.buffer.chunks {
		if last = filepath.Base(p.DisplayName); last == "short" {
			short += string(p.Text)
		}
	}
	if short != "a\nb\n" || last != "long" {
		t.Errorf("the short file gave %q, and the %s file ended last", short, last)
	}
}

// The sample's name decides the stream's format, which must not change when a log is rotated.
func TestSample_RotatedLogUsesSuccessorName(t *testing.T) {
	f := &folderFixture{T: t, folder: t.TempDir()}
	f.write("app.log.1", 0, "old\n")
	f.write("app.log", 0, "")
	text, name, err := (&FileSource{Spec: &pb.Source{Files: []string{f.folder}}}).Sample(t.Context(), acceptAnySample)
	if string(text) != "old\n" || filepath.Base(name) != "app.log" {
		t.Errorf("got the sample %q with the name %s: %v", text, name, err)
	}
}
