package sources

import (
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
)

// These tests check that a stream tells a rotated log from the files that only resemble one.

// touch moves the modification times of files into the future.
func (f *folderFixture) touch(by time.Duration, names ...string) {
	f.Helper()
	for _, name := range names {
		path := filepath.Join(f.folder, name)
		info, err := os.Stat(path)
		if err != nil {
			f.Fatal(err)
		}
		if err := os.Chtimes(path, time.Time{}, info.ModTime().Add(by)); err != nil {
			f.Fatal(err)
		}
	}
}

func (f *folderFixture) mkdir(name string) {
	f.Helper()
	if err := os.Mkdir(filepath.Join(f.folder, name), 0o755); err != nil {
		f.Fatal(err)
	}
}

// changeWhileStopped lets a stream read app.log, makes a change while it is stopped, and checks what it reads next.
func changeWhileStopped(t *testing.T, name, want string, change func(f *folderFixture)) {
	t.Run(name, func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			f := followPattern(t, "app.log")
			f.write("app.log.7", 0, "archived\n")
			f.touch(-time.Hour, "app.log.7")
			f.write("app.log", 0, "start\n")
			f.expectOnly("start")
			f.stop()
			change(f)
			f = f.restart()
			f.expectOnly(want)
			f.stop()
			f.restart().expectOnly("")
		})
	})
}

func TestRotation_FirstLineDoesNotProveCopy(t *testing.T) {
	for _, other := range []string{"other.log", "app_rejected.log", "app-2.log", "app.log.bad"} {
		overwrite := func(f *folderFixture) {
			f.write(other, 0, "start\nforeign\n")
			f.write("app.log", os.O_TRUNC, "new\n")
		}
		changeWhileStopped(t, other, "new", overwrite)
		synctest.Test(t, func(t *testing.T) {
			f := followPattern(t, "app.log")
			f.write("app.log", 0, "start\n")
			f.expectOnly("start")
			overwrite(f)
			f.expectOnly("new")
		})
	}
}

func TestRotation_NewFileBeginsAlike(t *testing.T) {
	for _, name := range []string{"app-20270105.log", "app.2027-01-05.log", "app.log.old", "saved"} {
		changeWhileStopped(t, name, "1 2 start 3", func(f *folderFixture) {
			f.write("app.log", os.O_APPEND, "1\n2\n")
			f.rename("app.log", name)
			f.write("app.log", 0, "start\n3\n")
		})
	}
	changeWhileStopped(t, "copytruncate", "start 1 2 3", func(f *folderFixture) {
		f.write("app.log.1", 0, "start\n1\n2\n")
		f.touch(time.Second, "app.log.1")
		f.write("app.log", os.O_TRUNC, "start\n3\n")
	})
}

func TestRotation_IgnoresEditorBackup(t *testing.T) {
	for backup, old := range map[string]string{"app.log.bak": "1\n", "app.log~": "typo\n"} {
		changeWhileStopped(t, backup, "1 2", func(f *folderFixture) {
			f.write("app.log", os.O_APPEND, old)
			f.rename("app.log", backup)
			f.write("app.log", 0, "start\n1\n2\n")
		})
	}
}

func TestRotation_AscendingNumbers(t *testing.T) {
	for _, names := range [][2]string{{"app.log.8", "app.log.9"}, {"app-1.log", "app-2.log"}} {
		changeWhileStopped(t, names[0], "1 2 3", func(f *folderFixture) {
			f.write("app.log", os.O_APPEND, "1\n")
			f.rename("app.log", names[0])
			f.write(names[1], 0, "2\n")
			f.touch(time.Second, names[1])
			f.write("app.log", 0, "3\n")
		})
	}
}

func TestRotation_AscendingNumbersWithCompression(t *testing.T) {
	changeWhileStopped(t, "newer", "1 2 3", func(f *folderFixture) {
		f.write("app.log", os.O_APPEND, "1\n")
		f.rename("app.log", "app.log.8")
		f.writeGzip("app.log.9.gz", "2\n")
		f.touch(time.Second, "app.log.9.gz")
		f.write("app.log", 0, "3\n")
	})
}

func TestRotation_LeavesOutArchivesAndBackups(t *testing.T) {
	changeWhileStopped(t, "touched after a rotation", "1 2", func(f *folderFixture) {
		f.write("app.log", os.O_APPEND, "1\n")
		f.rotate("rename")
		f.touch(2*time.Hour, "app.log.8")
		f.write("app.log", 0, "2\n")
	})
	changeWhileStopped(t, "touched", "", func(f *folderFixture) { f.touch(2*time.Hour, "app.log", "app.log.7") })
	changeWhileStopped(t, "restored", "1", func(f *folderFixture) {
		f.write("restored", 0, "start\n1\n")
		f.rename("restored", "app.log")
		f.touch(2*time.Hour, "app.log.7")
	})
	changeWhileStopped(t, "compressed late", "1", func(f *folderFixture) {
		f.rename("app.log", "app.log.1")
		f.writeGzip("app.log.2.gz", "archived\n")
		f.touch(time.Hour, "app.log.2.gz")
		f.write("app.log", 0, "1\n")
	})
	changeWhileStopped(t, "backup", "1 2 3", func(f *folderFixture) {
		f.write("app.log", os.O_APPEND, "1\n")
		f.write("app.log.20270106", 0, f.read("app.log"))
		f.write("app.log", os.O_APPEND, "2\n")
		f.rename("app.log", "app.log.1")
		f.write("app.log", 0, "3\n")
	})
}

func TestRotation_PossibleCopyDoesNotVanish(t *testing.T) {
	for _, name := range []string{"b-2.txt", "b.txt.1"} {
		synctest.Test(t, func(t *testing.T) {
			f := followPattern(t, "b*")
			f.write("b.txt", 0, "1\n")
			f.expectOnly("1")
			f.write(name, 0, "1\n")
			if name == "b-2.txt" {
				f.expectOnly("1")
				return
			}
			f.expectOnly("")
			f.remove("b.txt")
			f.remove(name)
			f.expectFailure(note.FileGap)
		})
	}
}

func TestRotation_HeldCopyMayBeCompressedAfterTruncation(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := followPattern(t, "app.log*")
		f.write("app.log", 0, "1\n")
		f.expectOnly("1")
		f.write("app.log.1", 0, "1\n")
		f.expectOnly("")
		f.write("app.log", os.O_TRUNC, "2\n3\n")
		f.writeGzip("app.log.1.gz", "1\n")
		f.remove("app.log.1")
		f.expectOnly("2 3")
	})
}

func TestPartFiles_ReplacedPartitionsStopStream(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		folder := t.TempDir()
		f := followSpec(t, folder, &pb.Source{Files: []string{folder}}, nil, KnownFiles{})
		for _, name := range []string{"a", "b"} {
			f.mkdir("d=" + name)
			f.write("d="+name+"/part-1", 0, name+"\n")
			f.expectOnly(name)
		}
		f.remove("d=a/part-1")
		f.remove("d=b/part-1")
		f.mkdir("d=c")
		f.write("d=c/part-2", 0, "c\n")
		f.expectFailure(note.InputRebuilt)
	})
}
