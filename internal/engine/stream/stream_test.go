//go:build cgo

package stream_test

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"math/rand/v2"
	"runtime"
	"slices"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/connectors/webhook"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/stream"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// Each window is written exactly once, however the input is cut and interleaved, and whatever fails. A window
// includes all of its records except the late records, and these are counted as late.
func TestExactlyOnce_Windows(t *testing.T) {
	longtest.Skip(t)
	for seed := range longtest.Size[uint64](3, 16) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			t.Parallel()
			r := rand.New(rand.NewPCG(seed, 1))
			jitter, lateness := r.IntN(8), r.IntN(8)
			from, to := randomLog(r, jitter), &flakyTable{random: r, fails: []float64{0, 0.1, 0.4}[r.IntN(3)]}
			query := "SELECT time_bucket(INTERVAL '10 s', ts) AS t, key, count(*) AS n FROM input GROUP BY t, key"
			if r.IntN(2) == 0 { // also test an aggregate that can't be split into partial aggregates
				query = "SELECT time_bucket(INTERVAL '10 s', ts) AS t, key, len(list(key)) AS n FROM input GROUP BY t, key"
			}
			late := runToEnd(t, query, &pb.Follow{
				Latency: durationpb.New(time.Millisecond), Late: durationpb.New(time.Duration(lateness) * time.Second), Idle: durationpb.New(time.Hour), KeepLate: true,
			}, from, from, to)
			missing := from.missingIn(t, to.rows)
			if missing != late || jitter <= lateness && late > 0 {
				t.Errorf("%d records are missing, and %d were late, by up to %d s where %d are allowed", missing, late, jitter, lateness)
			}
		})
	}
}

// Later records may have fields that no record in the sample had, however large the sample was.
func TestSchema_AcceptsFieldsMissingFromSample(t *testing.T) {
	const n = 30
	first := record{1_500_000_000, "a"}
	from, to := &replayableSource{fragments: map[string][]record{}, sample: bytes.Repeat([]byte(first.line()), 100_000)}, &flakyTable{random: rand.New(rand.NewPCG(1, 6))}
	for range n {
		from.fragments["f"] = append(from.fragments["f"], record{first.at, `a","more":"b`})
	}
	runToEnd(t, "SELECT time_bucket(INTERVAL '10 s', ts) AS t, key, count(*) AS n FROM input GROUP BY t, key", &pb.Follow{}, from, from, to)
	if len(to.rows) != 1 || to.rows[0].N != n {
		t.Errorf("%+v was told of %d records", to.rows, n)
	}
}

// sequentialSource is a test log whose fragments are read one after the other. The input ends only when the test ends
// it.
type sequentialSource struct {
	*replayableSource
	ends bool
}

func (l *sequentialSource) Run(ctx context.Context, _ sources.TextFormat, from sources.Positions, to *sources.Buffer) error {
	names := slices.Sorted(maps.Keys(l.fragments))
	for _, name := range names {
		to.MarkHasInput(name)
	}
	for _, name := range names {
		one := &replayableSource{fragments: map[string][]record{name: l.fragments[name]}, seed: l.seed}
		if err := one.Run(ctx, sources.TextFormat{}, from, to); err != nil {
			return err
		}
		for size := int64(1); size > 0 && ctx.Err() == nil; size, _, _, _ = to.PendingInput() {
			runtime.Gosched()
		}
	}
	if !l.ends {
		<-ctx.Done()
	}
	return nil
}

// After the whole stream has paused, the watermark waits for all fragments, even for those that were idle before
// the pause. Otherwise the new records of one fragment would make the new records of another fragment late.
func TestWindows_WaitForAllFragmentsAfterPause(t *testing.T) {
	longtest.Skip(t)
	r := rand.New(rand.NewPCG(1, 5))
	before, all := &replayableSource{fragments: map[string][]record{}}, &replayableSource{fragments: map[string][]record{}}
	const start, pause = 1_500_000_000, 1_500_000_100 // both are starts of windows
	for _, name := range []string{"a", "b"} {
		for at := start; at < pause+100; at++ {
			all.fragments[name] = append(all.fragments[name], record{at, "k"})
		}
		before.fragments[name] = all.fragments[name][:pause-start]
	}
	from, to := &sequentialSource{replayableSource: before}, &flakyTable{random: r}
	follow := &pb.Follow{Latency: durationpb.New(time.Millisecond), Late: durationpb.New(0), Idle: durationpb.New(10 * time.Millisecond)}
	p := newLeaseRunner(t, &workpb.JobContext{JobId: "job"}, "SELECT time_bucket(INTERVAL '10 s', ts) AS t, key, count(*) AS n FROM input GROUP BY t, key", follow, from, before, to)
	for len(to.rows) < len(before.counts()) {
		p.runLease()
	}
	p.closeStep()
	from.replayableSource, from.ends, p.step = all, true, p.newStep()
	for !p.ended {
		p.runLease()
	}
	want := all.counts()
	for _, got := range to.rows {
		if of := (row{T: got.T, Key: got.Key}); want[of] != got.N {
			t.Errorf("%+v was told, and there are %d", got, want[of])
		}
	}
	if len(to.rows) != len(want) || p.late > 0 {
		t.Errorf("%d windows were told of %d, and %d records were late", len(to.rows), len(want), p.late)
	}
}

// When a job replaces another, the new job writes every window that the old job has not written, and each window
// has all of its records. This holds no matter when the replacement happens.
func TestReplacement_WritesExactlyTheMissingWindows(t *testing.T) {
	longtest.Skip(t)
	for seed := range longtest.Size[uint64](3, 16) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			t.Parallel()
			r := rand.New(rand.NewPCG(seed, 4))
			from, to := randomLog(r, 3), &flakyTable{random: r, fails: []float64{0, 0.2}[r.IntN(2)]}
			follow := &pb.Follow{Latency: durationpb.New(time.Millisecond), Late: durationpb.New(4 * time.Second), Idle: durationpb.New(time.Hour)}
			queries := []string{
				"SELECT time_bucket(INTERVAL '10 s', ts) AS t, key, count(*) AS n FROM input GROUP BY t, key",
				"SELECT time_bucket(INTERVAL '10 s', ts) AS t, key, len(list(key)) AS n FROM input GROUP BY t, key",
			}
			old := newLeaseRunner(t, &workpb.JobContext{JobId: "old"}, queries[r.IntN(2)], follow, from, from, to)
			for range r.IntN(8) {
				old.runLease()
			}
			next := newLeaseRunner(t, &workpb.JobContext{JobId: "next", WriterId: "old"}, queries[r.IntN(2)], follow, from, from, to)
			if r.IntN(2) == 0 { // the new job starts from the old job's checkpoint
				next.checkpoint = old.checkpoint
			}
			for next.leases == 0 {
				next.runLease()
			}
			for range r.IntN(4) {
				old.runLease()
			}
			if old.closeStep(); old.ended {
				return
			}
			for !next.ended {
				next.runLease()
			}
			want := from.counts()
			for _, got := range to.rows {
				if of := (row{T: got.T, Key: got.Key}); want[of] != got.N {
					t.Errorf("%+v was told, and there are %d, or it was told twice", got, want[of])
				} else {
					delete(want, of)
				}
			}
			if len(want) > 0 {
				t.Errorf("nothing was told of %v", want)
			}
		})
	}
}

// The user gets a note about records that have no event time, unless the query drops them or writes their results
// at once. The window of such records is written when the input ends.
func TestEventTime_NullTimesAreReported(t *testing.T) {
	longtest.Skip(t)
	const times, tumbles = "SELECT if(key = 'b', NULL, ts) AS ts, key FROM input; ", "time_bucket(INTERVAL '10 s', ts)"
	from := &replayableSource{fragments: map[string][]record{"f": {{someStart, "a"}, {someStart, "b"}, {someStart + 1, "a"}}}}
	for _, c := range []struct {
		count, where, window string
		results              pb.Results
		told, written        bool
	}{
		{"count(*)", "true", tumbles, 0, true, true},
		{"len(list(key))", "true", tumbles, 0, true, true},
		{"count(*)", "true", "time_buckets(INTERVAL '20 s', INTERVAL '10 s', ts)", 0, true, true},
		{"count(*)", "true", "session_start(INTERVAL '10 s', ts)", 0, true, true},
		{"count(*)", "ts IS NOT NULL", tumbles, 0, false, false},
		// This time equals someStart, so that no record is late.
		{"count(*)", "true", "time_bucket(INTERVAL '10 s', coalesce(ts, '2017-07-14 02:40:00'))", 0, false, true},
		{"count(*)", "true", tumbles, pb.Results_RESULTS_CHANGES, false, true},
	} {
		to := &flakyTable{random: rand.New(rand.NewPCG(1, 9))}
		query := times + fmt.Sprintf("SELECT %s AS t, key, %s AS n FROM input WHERE %s GROUP BY t, key", c.window, c.count, c.where)
		p := newLeaseRunner(t, &workpb.JobContext{JobId: "job"}, query, &pb.Follow{Results: c.results}, from, from, to)
		for !p.ended {
			p.runLease()
		}
		told := note.StreamTimeless.FindIn(p.notes).GetValues()["records"] == "1 record"
		if written := slices.ContainsFunc(to.rows, func(r row) bool { return r.Key == "b" }); told != c.told || written != c.written {
			t.Errorf("%s: the notes are %v, and the rows %v", query, p.notes, to.rows)
		}
	}
}

func TestEventTime_FutureTimesAreReportedOnce(t *testing.T) {
	const future = 7_000_000_000 // in the year 2191
	for _, c := range []struct {
		at    int
		where string
		want  int
	}{{someStart, "true", 0}, {future, "true", 1}, {future, "key = 'b'", 1}} {
		from := &replayableSource{fragments: map[string][]record{"f": slices.Repeat([]record{{c.at, "a"}}, 100)}}
		query := "SELECT time_bucket(INTERVAL '10 s', ts) AS t, count(*) AS n FROM input WHERE " + c.where + " GROUP BY t"
		p := newLeaseRunner(t, &workpb.JobContext{JobId: "job"}, query, &pb.Follow{}, from, from, &flakyTable{random: rand.New(rand.NewPCG(1, 9))})
		for !p.ended {
			p.runLease()
		}
		if notes := slices.DeleteFunc(p.notes, func(n *pb.Note) bool { return !note.StreamFutureTimes.Is(n) }); len(notes) != c.want {
			t.Errorf("%+v: got the notes %v", c, notes)
		}
	}
}

func TestReplacement_WarnsIfWindowSizeChanges(t *testing.T) {
	longtest.Skip(t)
	const query = "SELECT time_bucket(INTERVAL '%d s', ts) AS t, count(%s) AS n FROM input GROUP BY t"
	for size, want := range map[int]bool{10: false, 60: true} {
		from, to := &partialSource{replayableSource: &replayableSource{fragments: map[string][]record{}}, before: someStart + 50}, &flakyTable{random: rand.New(rand.NewPCG(1, 9))}
		for i := range 120 {
			from.fragments["f"] = append(from.fragments["f"], record{someStart + i, "a"})
		}
		p := newLeaseRunner(t, &workpb.JobContext{JobId: "old"}, fmt.Sprintf(query, 10, "*"), lateBy(time.Second), from, from.replayableSource, to)
		p.untilWritten(to)
		from.before = 0
		for p = newLeaseRunner(t, &workpb.JobContext{JobId: "next", WriterId: "old"}, fmt.Sprintf(query, size, "ts"), lateBy(time.Second), from, from.replayableSource, to); !p.ended; {
			p.runLease()
		}
		if told := note.OtherWindows.FindIn(p.notes) != nil; told != want {
			t.Errorf("windows of %d s: %v", size, p.notes)
		}
	}
}

// The last result written for each group equals the result of a query over all records.
func TestChanges_LastResultEqualsBatchQuery(t *testing.T) {
	longtest.Skip(t)
	for seed := range longtest.Size[uint64](3, 12) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			t.Parallel()
			r := rand.New(rand.NewPCG(seed, 2))
			from, to := randomLog(r, 5), &flakyTable{random: r, fails: []float64{0, 0.1, 0.4}[r.IntN(3)]}
			runToEnd(t, "SELECT key, count(*) AS n FROM input GROUP BY key", &pb.Follow{Latency: durationpb.New(time.Millisecond)}, from, from, to)
			want, got := map[string]int{}, map[string]int{}
			for of, n := range from.counts() {
				want[of.Key] += n
			}
			for _, told := range to.rows {
				if told.N <= got[told.Key] {
					t.Errorf("%+v was told after %d", told, got[told.Key])
				}
				got[told.Key] = told.N
			}
			if !maps.Equal(got, want) {
				t.Errorf("%v, want %v", got, want)
			}
		})
	}
}

// A query that only filters writes each row once.
func TestExactlyOnce_FilteredRows(t *testing.T) {
	for seed := range longtest.Size[uint64](2, 10) {
		r := rand.New(rand.NewPCG(seed, 3))
		from, to := randomLog(r, 5), &flakyTable{random: r, fails: 0.3}
		runToEnd(t, "SELECT ts AS t, key, 1 AS n FROM input WHERE key <> 'b'", &pb.Follow{Latency: durationpb.New(time.Millisecond)}, from, from, to)
		want, got := map[string]int{}, map[string]int{}
		for of, n := range from.counts() {
			if of.Key != "b" {
				want[of.Key] += n
			}
		}
		for _, told := range to.rows {
			got[told.Key]++
		}
		if !maps.Equal(got, want) {
			t.Errorf("seed %d: %v, want %v", seed, got, want)
		}
	}
}

// An alert fires for as long as its row appears in every window. The test removes the row from the other windows
// both with WHERE and with HAVING, and also covers the end of the input.
func TestAlerts_FireWhileRowAppearsInEveryWindow(t *testing.T) {
	bad := []int{2, 3, 5, 8}
	from := &replayableSource{fragments: map[string][]record{"a": nil}}
	for i := range 9 * 12 {
		r := record{1_500_000_000 + 5*i, "ok"}
		if slices.Contains(bad, i/12) {
			r.key = "bad"
		}
		from.fragments["a"] = append(from.fragments["a"], r)
	}
	for _, of := range []string{"WHERE key = 'bad' GROUP BY t", "GROUP BY t HAVING bool_or(key = 'bad')"} {
		var told bytes.Buffer
		p := &leaseRunner{t: t, random: rand.New(rand.NewPCG(1, 1)), newStep: planStream(t, &workpb.JobContext{JobId: "job"},
			"SELECT time_bucket(INTERVAL '1 minute', ts) AS t, count(*) AS n FROM input "+of, &pb.Follow{Latency: durationpb.New(time.Millisecond)}, from, stream.Deps{
				CheckpointInterval: time.Minute,
				OpenSource:         func(context.Context) (sources.Source, error) { return from, nil },
				OpenSink:           func() (sink.Sink, error) { return &webhook.Webhook{Spec: &pb.Webhook{}, DryRunOutput: &told}, nil },
			})}
		for p.step = p.newStep(); !p.ended; {
			p.runLease()
		}
		var got []string
		for line := range bytes.Lines(told.Bytes()) {
			var alert struct {
				Status string
				Since  time.Time
			}
			if err := json.Unmarshal(line, &alert); err != nil {
				t.Fatal(err)
			}
			got = append(got, fmt.Sprintf("%s %d", alert.Status, (alert.Since.Unix()-1_500_000_000)/60))
		}
		if want := "[firing 2 resolved 2 firing 5 resolved 5 firing 8]"; fmt.Sprint(got) != want {
			t.Errorf("%s: %v, want %s", of, got, want)
		}
	}
}
