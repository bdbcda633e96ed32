//go:build cgo

package stream_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/must"
)

const perMinuteCounts = "SELECT time_bucket(INTERVAL '1 minute', ts) AS t, count(*) AS n FROM input GROUP BY t"

// runAppended runs a query over one element of lines per second, and returns the finished stream.
func runAppended(t *testing.T, query string, follow *pb.Follow, lines ...string) *appendedStream {
	s := newUnplannedStream(t, lines)
	s.follow = follow
	s.plan(&workpb.JobContext{Job: 1, JobId: "job"}, query)
	must.OK(t, s.newDriver().checkpointUntil(1000))
	return s
}

func (s *appendedStream) counts() (counts []int) {
	slices.SortStableFunc(s.to.rows, func(a, b row) int { return strings.Compare(a.T, b.T) })
	for _, r := range s.to.rows {
		counts = append(counts, r.N)
	}
	return counts
}

func TestLateRecords_KeepTheirOriginalText(t *testing.T) {
	// No query reads `extra`, so its changing type makes no record bad.
	line := func(at string, extra any) string {
		return fmt.Sprintf(`{"key": "a",  "ts": "1999-03-01 08:%s", "extra": %v}`+"\n", at, extra)
	}
	late := line("00:59", `"whole"`)
	lines := []string{line("00:10", 1), line("05:02", 2), "\n" + line("05:03", `"text"`) + "broken\n" + late + line("05:04", 3)}
	for name, query := range map[string]string{
		"tumbling": perMinuteCounts,
		"median":   "SELECT time_bucket(INTERVAL '1 minute', ts) AS t, median(length(key))::INT AS n FROM input GROUP BY t",
		"hopping":  "SELECT time_buckets(INTERVAL '1 minute', INTERVAL '30 s', ts) AS t, count(*) AS n FROM input GROUP BY t",
		"session":  "SELECT session_start(INTERVAL '1 minute', ts) AS t, count(*) AS n FROM input GROUP BY t",
		"distinct": "SELECT DISTINCT time_bucket(INTERVAL '1 minute', ts) AS t, key FROM input",
		"stages":   "SELECT ts FROM input WHERE second(ts) <> 3;" + perMinuteCounts,
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s := runAppended(t, query, &pb.Follow{}, lines...)
				input := strings.Join(lines, "")
				want := []string{"broken", strings.TrimSpace(late)}
				if !slices.Equal(s.deadLetterTexts(), want) {
					t.Fatalf("got the dead letters %q, want %q", s.deadLetterTexts(), want)
				}
				if got := s.deadLetters[1]; got.Offset != int64(strings.Index(input, late)) || !got.IsLate {
					t.Errorf("got %+v, want a late record at %d", got, strings.Index(input, late))
				}
			})
		})
	}
}

// The exact time doesn't reach the window, so the late row can't be traced to its record.
func TestLateRecords_KeepWholeRowOfEarlierStage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		query := "SELECT time_bucket(INTERVAL '1 minute', ts) AS t, key FROM input;SELECT t, count(*) AS n FROM input GROUP BY t"
		s := runAppended(t, query, &pb.Follow{}, record{0, "a"}.line(), record{300, "b"}.line(), record{30, "c"}.line())
		if got := s.deadLetterTexts(); !slices.Equal(got, []string{`{"t":"1970-01-01T00:00:00","key":"c"}`}) {
			t.Errorf("got the dead letters %q", got)
		}
	})
}

func TestLateRecords_AreDroppedOnRequest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := runAppended(t, perMinuteCounts, &pb.Follow{DropLate: true}, record{0, "a"}.line(), record{300, "b"}.line(), record{30, "c"}.line())
		if len(s.deadLetters) != 0 || note.StreamLate.FindIn(s.notes) == nil {
			t.Errorf("got the dead letters %q and the notes %v", s.deadLetterTexts(), s.notes)
		}
	})
}

// flushedLines returns the input of a producer that has a record each second, and sends them at an interval.
func flushedLines(interval, flushes int) []string {
	lines := make([]string, interval*flushes+1)
	now := int(time.Now().Unix())
	lines[0] = record{now, "a"}.line()
	for i := range interval * flushes {
		lines[(i/interval+1)*interval] += record{now + i, "a"}.line()
	}
	return lines
}

func TestIdle_DefaultWaitsForProducerThatFlushesRarely(t *testing.T) {
	query := "SELECT time_bucket(INTERVAL '7 s', ts) AS t, count(*) AS n FROM input GROUP BY t"
	synctest.Test(t, func(t *testing.T) {
		if s := runAppended(t, query, &pb.Follow{}, flushedLines(10, 4)...); len(s.deadLetters) > 0 || len(s.notes) > 0 {
			t.Errorf("got the dead letters %q and the notes %v", s.deadLetterTexts(), s.notes)
		}
	})
	synctest.Test(t, func(t *testing.T) {
		s := runAppended(t, query, &pb.Follow{}, flushedLines(80, 1)...)
		if note.StreamLateAfterIdle.FindIn(s.notes) == nil || note.StreamLate.FindIn(s.notes) != nil {
			t.Errorf("the notes don't blame idleness: %v", s.notes)
		}
	})
}

func TestLocalTimeWindows_WaitForRepeatedHour(t *testing.T) {
	var lines []string
	for _, at := range []string{"00:10", "00:40", "01:10", "01:40", "02:10", "02:40", "00:20"} {
		lines = append(lines, `{"ts":"1999-10-31T`+at+`:00Z"}`+"\n")
	}
	bucket := func(time string) string { return "time_bucket(INTERVAL '30 minutes', " + time + ")" }
	count := func(key string) string { return "SELECT " + key + " AS t, count(*) AS n FROM input GROUP BY t" }
	const local = "ts AT TIME ZONE 'Europe/Berlin'"
	for name, query := range map[string]string{
		"at time zone":  count(bucket(local)),
		"function":      count(bucket("timezone('Europe/Berlin', ts)")),
		"cast":          count(bucket("ts::TIMESTAMP")),
		"subquery":      "SELECT " + bucket("l") + " AS t, count(*) AS n FROM (SELECT " + local + " AS l FROM input) GROUP BY t",
		"stages":        "SELECT " + local + " AS l FROM input;" + count(bucket("l")),
		"earlier start": "SELECT " + bucket(local) + " AS w FROM input;" + count("w"),
		"hopping":       count("time_buckets(INTERVAL '30 minutes', INTERVAL '30 minutes', " + local + ")"),
		"session":       count("session_start(INTERVAL '10 minutes', " + local + ")"),
		"distinct":      "SELECT DISTINCT ON (ts, " + bucket(local) + ") ts FROM input;" + count(bucket(local)),
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s := newUnplannedStream(t, lines)
				s.follow, s.timeZone = &pb.Follow{}, "Europe/Berlin"
				s.plan(&workpb.JobContext{Job: 1, JobId: "job", Spec: &pb.JobSpec{TimeZone: s.timeZone}}, query)
				must.OK(t, s.newDriver().checkpointUntil(1000))
				// The last record is really late, which shows that windows still close.
				if got := s.counts(); !slices.Equal(got, []int{2, 2, 1, 1}) || len(s.deadLetters) != 1 {
					t.Errorf("got %v and the dead letters %q", s.to.rows, s.deadLetterTexts())
				}
			})
		})
	}
}
