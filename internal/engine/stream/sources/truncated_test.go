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

// After a truncation, a writer without O_APPEND continues at its old offset. The NUL bytes before its next line
// are not a record.
func TestTruncation_LeadingNULsAreNotARecord(t *testing.T) {
	for _, size := range []int{2, 2 * maxReadBytes} {
		synctest.Test(t, func(t *testing.T) {
			f, hole := follow(t, t.TempDir(), nil), strings.Repeat("\x00", size)
			f.write("app.log", 0, "a\n")
			f.expectRecords("a")
			for _, line := range []string{"b", "c"} {
				synctest.Wait()
				hole += "\x00\x00"
				f.hole = int64(len(hole))
				f.write("app.log", os.O_TRUNC, hole+line+"\n")
				f.expectRecords(line)
			}
			f.stop()
			f.write("app.log", os.O_APPEND, "d\n")
			f.restart().expectRecords("d")
		})
	}
}

func TestFileSource_MeasuresGrowthUnderBackpressure(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, text := follow(t, t.TempDir(), nil), strings.Repeat("1234567\n", maxReadBytes/8)
		const chunks = defaultBufferBytes/maxReadBytes + 3
		for range chunks {
			synctest.Wait()
			f.write("app.log", os.O_APPEND, text)
			time.Sleep(2 * listInterval)
		}
		// The backlog doesn't include the chunk that has been read but is still waiting for room in the buffer.
		if arrived, backlog := f.buffer.ArrivalMetrics(); arrived != chunks*maxReadBytes || backlog != arrived-maxReadBytes {
			t.Errorf("%d bytes arrived and %d wait, of %d", arrived, backlog, chunks*maxReadBytes)
		}
	})
}

// A file is truncated while the source waits for room in the buffer. The old fragment must become idle, or it would
// hold all windows open.
func TestTruncation_OldFragmentGoesIdleUnderBackpressure(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := follow(t, t.TempDir(), nil)
		synctest.Wait()
		f.write("app.log", 0, strings.Repeat("1234567\n", (defaultBufferBytes+maxReadBytes)/8))
		time.Sleep(3 * listInterval)
		f.write("app.log", os.O_TRUNC, "x\n")
		for range 3 {
			f.buffer.Take(2*defaultBufferBytes, time.Now(), nil)
			time.Sleep(listInterval)
		}
		fragments := f.buffer.IdleSinceByFragment()
		if len(fragments) != 2 || slices.ContainsFunc(slices.Collect(maps.Values(fragments)), time.Time.IsZero) {
			t.Errorf("got the fragments %v, want two that rest", fragments)
		}
	})
}
