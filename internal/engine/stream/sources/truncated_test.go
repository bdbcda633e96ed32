package sources

import (
	"maps"
	"os"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

func TestATruncatedFileIsReadAgainWithANote(t *testing.T) {
	for _, text := range []string{"a\n", "x\n", "a\nlonger-than-before\n", "x\nb\nhalf\n"} {
		synctest.Test(t, func(t *testing.T) {
			f := follow(t, t.TempDir(), nil)
			wantNote := func(part string) {
				t.Helper()
				time.Sleep(3 * listEvery)
				if notes := f.buffer.Lost().Notes; len(notes) != 1 || !strings.Contains(notes[0], part) {
					t.Errorf("%q: got the notes %q, want one with %q", text, notes, part)
				}
			}
			f.write("app.log", 0, "a\nb\nhal")
			f.gives("a", "b")
			synctest.Wait()
			f.write("app.log", os.O_TRUNC, text)
			f.gives(strings.Fields(text)...)
			wantNote("at least 3 unread bytes are lost")

			f.stop()
			f.write("app.log", os.O_TRUNC, "y\n")
			f = f.again()
			f.gives("y")
			wantNote("may be lost")
		})
	}
}

// After a truncation, a writer without O_APPEND continues at its old offset. The NUL bytes before its next line
// are not a record.
func TestTheHoleOfATruncatedFileIsNoRecord(t *testing.T) {
	for _, size := range []int{2, 2 * chunkBytes} {
		synctest.Test(t, func(t *testing.T) {
			f, hole := follow(t, t.TempDir(), nil), strings.Repeat("\x00", size)
			f.write("app.log", 0, "a\n")
			f.gives("a")
			for _, line := range []string{"b", "c"} {
				synctest.Wait()
				hole += "\x00\x00"
				f.hole = int64(len(hole))
				f.write("app.log", os.O_TRUNC, hole+line+"\n")
				f.gives(line)
			}
			f.stop()
			f.write("app.log", os.O_APPEND, "d\n")
			f.again().gives("d")
		})
	}
}

func TestAFileGrowsUnderBackpressure(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, text := follow(t, t.TempDir(), nil), strings.Repeat("1234567\n", chunkBytes/8)
		const chunks = maxBuffer/chunkBytes + 3
		for range chunks {
			synctest.Wait()
			f.write("app.log", os.O_APPEND, text)
			time.Sleep(2 * listEvery)
		}
		// The backlog doesn't include the chunk that has been read but is still waiting for room in the buffer.
		if arrived, backlog := f.buffer.Flow(); arrived != chunks*chunkBytes || backlog != arrived-chunkBytes {
			t.Errorf("%d bytes arrived and %d wait, of %d", arrived, backlog, chunks*chunkBytes)
		}
	})
}

// A file is truncated while the source waits for room in the buffer. The old fragment must come to rest, or it would
// hold all windows open.
func TestAFileTruncatedUnderBackpressureRests(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := follow(t, t.TempDir(), nil)
		synctest.Wait()
		f.write("app.log", 0, strings.Repeat("1234567\n", (maxBuffer+chunkBytes)/8))
		time.Sleep(3 * listEvery)
		f.write("app.log", os.O_TRUNC, "x\n")
		for range 3 {
			f.buffer.Take(2*maxBuffer, time.Now(), nil)
			time.Sleep(listEvery)
		}
		fragments := f.buffer.Fragments()
		if len(fragments) != 2 || slices.ContainsFunc(slices.Collect(maps.Values(fragments)), time.Time.IsZero) {
			t.Errorf("got the fragments %v, want two that rest", fragments)
		}
	})
}
