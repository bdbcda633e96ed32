package sources

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/processor"
)

// followPattern follows the files of a new folder that match a pattern.
func followPattern(t *testing.T, pattern string, setups ...func(*Buffer)) *folderFixture {
	folder := t.TempDir()
	return followSpec(t, folder, &pb.Source{Files: []string{filepath.Join(folder, pattern)}}, nil, KnownFiles{}, setups...)
}

func (f *folderFixture) read(name string) string {
	f.Helper()
	text, err := os.ReadFile(filepath.Join(f.folder, name))
	if err != nil {
		f.Fatal(err)
	}
	return string(text)
}

func (f *folderFixture) remove(name string) {
	f.Helper()
	if err := os.Remove(filepath.Join(f.folder, name)); err != nil {
		f.Fatal(err)
	}
}

// rotationStyles move the content of a log to another name, and leave the log empty.
var rotationStyles = map[string]func(f *folderFixture, log, to string){
	"rename": func(f *folderFixture, log, to string) {
		f.rename(log, to)
		f.write(log, 0, "")
	},
	"copytruncate": func(f *folderFixture, log, to string) {
		f.write(to, os.O_TRUNC, f.read(log))
		f.write(log, os.O_TRUNC, "")
	},
	"rename and compress": func(f *folderFixture, log, to string) {
		f.writeGzip(to+".gz", f.read(log))
		f.remove(log)
		f.write(log, 0, "")
	},
	"copytruncate and compress": func(f *folderFixture, log, to string) {
		f.writeGzip(to+".gz", f.read(log))
		f.write(log, os.O_TRUNC, "")
	},
}

// rotate rotates app.log as logrotate does, which first raises the numbers of the older logs.
func (f *folderFixture) rotate(style string) {
	for n := 40; n > 0; n-- {
		for _, suffix := range []string{"", ".gz"} {
			name := fmt.Sprint("app.log.", n, suffix)
			if _, err := os.Stat(filepath.Join(f.folder, name)); err == nil {
				f.rename(name, fmt.Sprint("app.log.", n+1, suffix))
			}
		}
	}
	rotationStyles[style](f, "app.log", "app.log.1")
}

// takeRecords returns the records that arrive within the given time. It needs the fake clock.
func (f *folderFixture) takeRecords(within time.Duration) (got []string) {
	for end := time.Now().Add(within); time.Now().Before(end); {
		time.Sleep(listInterval / 2)
		synctest.Wait()
		for _, chunk := range f.buffer.Take(1<<30, time.Now(), nil) {
			got = append(got, strings.Fields(string(chunk.Text))...)
			f.at[chunk.Fragment] = chunk.To
		}
	}
	return got
}

// expectOnly checks that exactly the given records arrive, in order, and that the source keeps running.
func (f *folderFixture) expectOnly(want string) {
	f.Helper()
	got := strings.Join(f.takeRecords(3*listInterval), " ")
	if _, _, _, err := f.buffer.PendingInput(); got != want || err != nil {
		f.Fatalf("got the records %q, want %q (%v)", got, want, err)
	}
}

// expectFailure checks that the source stops with a note of the given kind.
func (f *folderFixture) expectFailure(kind *note.Kind) {
	f.Helper()
	f.takeRecords(3 * listInterval)
	_, _, _, err := f.buffer.PendingInput()
	if failure, ok := errors.AsType[*processor.Failure](err); !ok || kind.FindIn(failure.Detail.GetNotes()) == nil {
		f.Fatalf("got the error %v, want one of the kind %s", err, kind.Name)
	}
}

// forEachRotation runs a test for each style of rotation, with patterns that do and don't match the rotated logs.
func forEachRotation(t *testing.T, test func(f *folderFixture, style string)) {
	for style := range rotationStyles {
		for _, pattern := range []string{"app.log", "app.log*"} {
			t.Run(style+" "+pattern, func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) { test(followPattern(t, pattern), style) })
			})
		}
	}
}

func TestRotation_WhileStopped(t *testing.T) {
	forEachRotation(t, func(f *folderFixture, style string) {
		f.write("app.log", 0, "1\n2\n3\n")
		f.expectOnly("1 2 3")
		f.stop()
		f.write("app.log", os.O_APPEND, "4\n5\n6\n")
		f.rotate(style)
		f.write("app.log", 0, "7\n8\n9\n")

		f = f.restart()
		f.expectOnly("4 5 6 7 8 9")
		f.stop()
		f.restart().expectOnly("")
	})
}

func TestRotation_SeveralTimesBetweenListings(t *testing.T) {
	for _, stops := range []bool{false, true} {
		forEachRotation(t, func(f *folderFixture, style string) {
			f.write("app.log", 0, "1\n")
			f.expectOnly("1")
			if stops {
				f.stop()
			}
			for _, line := range []string{"2\n", "3\n", "4\n"} {
				f.write("app.log", os.O_APPEND, line)
				f.rotate(style)
			}
			f.write("app.log", 0, "5\n")
			if stops {
				f = f.restart()
			}
			f.expectOnly("2 3 4 5")
		})
	}
}

func TestRotation_LeavesOutOlderAndUnrelatedFiles(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := followPattern(t, "app.log")
		f.write("app.log", 0, "1\n")
		f.write("app.log.1", 0, "older\n")
		f.expectOnly("1")
		f.stop()
		f.rotate("rename")
		for _, name := range []string{"app.log.pos", "app-2.log", "other.log"} {
			f.write(name, 0, "1\nunrelated\n")
		}
		f.write("app.log", 0, "2\n")
		f.restart().expectOnly("2")
	})
}

func TestRotation_FindsOldFileUnderAnyName(t *testing.T) {
	for style, rotate := range rotationStyles {
		synctest.Test(t, func(t *testing.T) {
			f := followPattern(t, "app.log")
			f.write("app.log", 0, "0\n1\n")
			f.expectOnly("0 1")
			f.stop()
			f.write("app.log", os.O_APPEND, "2\n")
			rotate(f, "app.log", "saved by "+style)
			f.restart().expectOnly("2")
		})
	}
}

// The source is blocked by the backlog of a.log, while b.log is open but unread.
func TestRotation_WhileWaitingForTurn(t *testing.T) {
	for _, rotate := range rotationStyles {
		for _, stops := range []bool{false, true} {
			synctest.Test(t, func(t *testing.T) {
				f := followPattern(t, "*.log", func(b *Buffer) {
					b.ReadFilesSequentially = true
					b.MaxBytes = 1
				})
				synctest.Wait()
				f.write("a.log", 0, strings.Repeat(strings.Repeat(" ", maxReadBytes-1)+"\n", 3))
				f.write("b.log", 0, "b1\nb2\n")
				time.Sleep(2 * listInterval)
				synctest.Wait()

				rotate(f, "b.log", "b.log.1")
				f.write("b.log", 0, "b3\n")
				if stops {
					f.stop()
					f = f.restart()
				}
				if got := f.takeRecords(10 * listInterval); fmt.Sprint(got) != "[b1 b2 b3]" {
					t.Errorf("got %q", got)
				}
			})
		}
	}
}

func TestRotation_OfClosedFile(t *testing.T) {
	for _, rotate := range rotationStyles {
		synctest.Test(t, func(t *testing.T) {
			runningTailers.Add(1 << 30) // leaves a budget of one file
			defer runningTailers.Add(-1 << 30)
			f := followPattern(t, "*.log")
			f.write("a.log", 0, "a1\n")
			f.write("b.log", 0, "b1\n")
			f.expectOnly("a1 b1")
			f.write("a.log", os.O_APPEND, "a2\n")
			rotate(f, "a.log", "a.log.1")
			f.expectOnly("a2")
			f.stop()
		})
	}
}

// A listing finds the copy before the log is truncated, and the copy lacks a line that the stream has read.
func TestRotation_CopyIsNotReadAgain(t *testing.T) {
	for _, pattern := range []string{"app.log", "app.log*"} {
		for _, between := range []string{"", "3"} {
			synctest.Test(t, func(t *testing.T) {
				f := followPattern(t, pattern)
				f.write("app.log", 0, "1\n2\n")
				f.expectOnly("1 2")
				f.write("app.log.1", 0, "1\n2\n")
				if between != "" {
					f.write("app.log", os.O_APPEND, between+"\n")
				}
				f.expectOnly(between)
				f.write("app.log", os.O_TRUNC, "4\n")
				f.expectOnly("4")
				if got := f.takeRecords(2 * time.Minute); len(got) > 0 {
					t.Errorf("got %q again", got)
				}
				f.stop()
				f.restart().expectOnly("")
			})
		}
	}
}

func TestRotation_StartsBetweenCopyAndTruncation(t *testing.T) {
	for _, hasRunBefore := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			f := followPattern(t, "app.log*")
			want := "1 2"
			if hasRunBefore {
				f.write("app.log", 0, "1\n")
				f.expectOnly("1")
				want = "2"
			}
			f.stop()
			f.write("app.log", 0, "1\n2\n")
			f.write("app.log.1", 0, "1\n2\n")
			f = f.restart()
			f.expectOnly(want)
			f.write("app.log", os.O_TRUNC, "3\n")
			f.expectOnly("3")
		})
	}
}

func TestRotation_IgnoresDamagedArchive(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := followPattern(t, "app.log")
		f.write("app.log", 0, "1\n")
		f.expectOnly("1")
		f.write("app.log.9.gz", 0, "\x1f\x8b\x08")
		f.write("app.log", os.O_APPEND, "2\n")
		f.rotate("copytruncate")
		f.expectOnly("2")
	})
}

func TestRotation_CopyWithoutTruncationIsNewFile(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := followPattern(t, "*.log")
		f.write("app.log", 0, "1\n")
		f.expectOnly("1")
		f.write("app-2.log", 0, "1\n")
		if got := f.takeRecords(2 * time.Minute); fmt.Sprint(got) != "[1]" {
			t.Errorf("got %q", got)
		}
	})
}

func TestRotation_LastLineNeedsNoNewline(t *testing.T) {
	forEachRotation(t, func(f *folderFixture, style string) {
		if style == "rename" && strings.HasSuffix(f.source.Spec.GetFiles()[0], "*") {
			return // the file is still part of the input, and may complete its line
		}
		f.write("app.log", 0, "1\n2")
		f.expectOnly("1")
		f.rotate(style)
		f.write("app.log", 0, "3\n")
		if got := f.takeRecords(2 * idleFileTimeout); fmt.Sprint(slices.Sorted(slices.Values(got))) != "[2 3]" {
			f.Errorf("got %q", got)
		}
		f.stop()
		f.restart().expectOnly("")
	})
}

func TestRotation_RandomHistoryDeliversEachLineOnce(t *testing.T) {
	forEachRotation(t, func(f *folderFixture, style string) {
		random := rand.New(rand.NewPCG(1, uint64(len(f.Name()))))
		f.write("app.log", 0, "first\n")
		want := []string{"first"}
		got := f.takeRecords(2 * listInterval)
		for step, isRunning := 0, true; step < 80; step++ {
			switch choice := random.IntN(8); {
			case choice < 3:
				want = append(want, fmt.Sprint("line", step))
				f.write("app.log", os.O_APPEND, want[len(want)-1]+"\n")
			case choice < 5 && f.read("app.log") != "":
				f.rotate(style)
			case choice == 5 && isRunning:
				f.stop()
				isRunning = false
			case choice > 5:
				if !isRunning {
					f = f.restart()
					isRunning = true
				}
				got = append(got, f.takeRecords(time.Duration(random.IntN(3))*listInterval)...)
				synctest.Wait()
			}
		}

		f.stop()
		f = f.restart()
		got = append(got, f.takeRecords(3*listInterval)...)
		slices.Sort(got)
		slices.Sort(want)
		if _, _, _, err := f.buffer.PendingInput(); !slices.Equal(got, want) {
			f.Errorf("got %q, want %q (%v)", got, want, err)
		}
	})
}

func TestGap_FailsOnlyIfUnreadBytesAreKnown(t *testing.T) {
	for _, text := range []string{"a\n", "x\n", "a\nlonger-than-before\n", "x\nb\nhalf\n"} {
		synctest.Test(t, func(t *testing.T) {
			f := followPattern(t, "app.log")
			f.write("app.log", 0, "a\nb\nhal")
			f.expectOnly("a b")
			f.write("app.log", os.O_TRUNC, text)
			f.expectFailure(note.FileGap)
			f.stop()
			f = f.restart()
			f.expectFailure(note.FileGap)
			f.stop()

			f.source.Spec.OnGap = pb.Gap_GAP_SKIP
			f = f.restart()
			f.expectOnly(strings.Join(strings.Fields(text), " "))
			f.expectNote(note.SkippedFileGap, "bytes", "3 bytes")
			f.stop()

			f.source.Spec.OnGap = pb.Gap_GAP_FAIL
			f = f.restart()
			f.expectOnly("")
			f.write("app.log", os.O_TRUNC, "y\n")
			f.expectOnly("y")
			f.expectNote(note.FileTruncated)
			f.stop()

			f.write("app.log", os.O_TRUNC, "z\n")
			f = f.restart()
			f.expectOnly("z")
			f.expectNote(note.FileTruncated)
		})
	}
}

func (f *folderFixture) expectNote(kind *note.Kind, values ...string) {
	f.Helper()
	want := kind.New(append(values, "file", filepath.Join(f.folder, "app.log"))...)
	if got := note.Texts(f.buffer.TakeLosses().Notes); !slices.Equal(got, []string{want.GetText()}) {
		f.Errorf("got the notes %q, want %q", got, want.GetText())
	}
}

func TestGap_EndsWhenOldFileIsPutBack(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := followPattern(t, "app.log")
		f.write("app.log", 0, "1\n")
		f.expectOnly("1")
		f.write("app.log", os.O_APPEND, "2\n")
		time.Sleep(listInterval) // the line is read, but the stream stops before it is processed
		f.stop()
		f.remove("app.log")
		f = f.restart()
		f.expectFailure(note.FileGap)
		f.stop()

		f.write("from the backup", 0, "1\n2\n")
		f.restart().expectOnly("2")
	})
}

func TestFileSource_RefusesLaterUTF16File(t *testing.T) {
	for _, text := range []string{"\xff\xfeb\x00\n\x00", "\xfe\xff\x00b\x00\n", "b\x00\n\x00"} {
		synctest.Test(t, func(t *testing.T) {
			f := followPattern(t, "*.log")
			f.write("a.log", 0, "a\n")
			f.expectOnly("a")
			f.write("b.log", 0, text)
			got := f.takeRecords(3 * listInterval)
			if _, _, _, err := f.buffer.PendingInput(); len(got) > 0 || !strings.Contains(fmt.Sprint(err), "UTF-16") {
				t.Errorf("%q: got the records %q and the error %v", text, got, err)
			}
		})
	}
}

func TestPartFiles_ReplacementStopsStream(t *testing.T) {
	marker := func(commit int, edition string) string {
		return fmt.Sprintf("_bookmark-bu0123456789abcd-%d-20260101-000000-abcdefgh-%s", commit, edition)
	}
	for name, c := range map[string]struct {
		marker, newMarker string
		removesOld, fails bool
	}{
		"added":                     {},
		"replaced":                  {removesOld: true, fails: true},
		"expired under one edition": {marker: marker(1, "edition1"), newMarker: marker(2, "edition1"), removesOld: true},
		"new edition":               {marker: marker(1, "edition1"), newMarker: marker(2, "edition2"), fails: true},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := followPattern(t, "part-*")
				if c.marker != "" {
					f.write(c.marker, 0, "")
				}
				f.write("part-1", 0, "1\n")
				f.expectOnly("1")

				// The stream lists the folder in the middle of a commit.
				if err := os.Mkdir(filepath.Join(f.folder, "_millrace-7"), 0o755); err != nil {
					t.Fatal(err)
				}
				f.write("_millrace-7/commit", 0, "{}")
				f.write("part-2", 0, "1\n2\n")
				f.expectOnly("")
				if c.removesOld {
					f.remove("part-1")
				}
				if c.marker != "" {
					f.rename(c.marker, c.newMarker)
				}
				f.remove("_millrace-7/commit")

				if c.fails {
					f.expectFailure(note.InputRebuilt)
				} else {
					f.expectOnly("1 2")
				}
			})
		})
	}
}
