//go:build cgo

package stream_test

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/stream"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// Each key passes the DISTINCT exactly once, however the input is cut and whatever fails. This also holds if a
// GROUP BY follows the DISTINCT.
func TestDistinct_PassesEachKeyOnce(t *testing.T) {
	longtest.Skip(t)
	stream.AlwaysLarge(t)
	const bucket = "time_bucket(INTERVAL '10 s', ts)"
	text := func(at int) string { return time.Unix(int64(at), 0).UTC().Format(jsonTimeLayout) }
	bySecond := func(r record) row { return row{T: text(r.at), Key: r.key} }
	byWindow := func(r record) row { return row{T: text(r.at / 10 * 10), Key: r.key} }
	byKey := func(r record) row { return row{Key: r.key} }
	cases := []struct {
		query      string
		key, group func(record) row
		changes    bool
	}{
		{"SELECT DISTINCT " + bucket + " AS t, key, 1 AS n FROM input", byWindow, byWindow, false},
		{"SELECT DISTINCT ts AS t, key, 1 AS n FROM input", bySecond, bySecond, false},
		{"SELECT DISTINCT ON (ascii(key)) * FROM input; SELECT key, 1 AS n FROM input", byKey, byKey, false},
		{"SELECT DISTINCT ON (t, 2) " + bucket + " AS t, key, 1 AS n FROM input", byWindow, byWindow, false},
		{"SELECT DISTINCT * FROM input; SELECT " + bucket + " AS t, key, count(*) AS n FROM input GROUP BY ALL", bySecond, byWindow, false},
		{"SELECT DISTINCT ON (ts, key, " + bucket + ") * FROM input; SELECT " + bucket + " AS t, key, len(list(key)) AS n FROM input GROUP BY ALL", bySecond, byWindow, false},
		{"SELECT DISTINCT ON (key, " + bucket + ") key FROM input; SELECT key, count(*) AS n FROM input GROUP BY key", byWindow, byKey, true},
	}
	for seed, c := range cases {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			r := rand.New(rand.NewPCG(uint64(seed), 11))
			from, to := &sequentialSource{replayableSource: randomLog(r, 0), ends: true}, &flakyTable{random: r, fails: 0.3}
			runToEnd(t, c.query, &pb.Follow{Latency: durationpb.New(time.Millisecond), Idle: durationpb.New(time.Hour)}, from, from.replayableSource, to)
			seen, want, got := map[row]bool{}, map[row]int{}, map[row]int{}
			for _, records := range from.fragments {
				for _, r := range records {
					if !seen[c.key(r)] {
						seen[c.key(r)] = true
						want[c.group(r)]++
					}
				}
			}
			for _, written := range to.rows {
				got[row{T: written.T, Key: written.Key}] = written.N
			}
			if !maps.Equal(got, want) || !c.changes && len(to.rows) != len(want) {
				t.Errorf("%s: got %v, want %v", c.query, to.rows, want)
			}
		})
	}
}

// A DISTINCT with ORDER BY remembers a key across window boundaries and across replays. The key passes again only
// after a long enough gap.
func TestDistinct_RemembersKeysForAllowedLateness(t *testing.T) {
	longtest.Skip(t)
	const distinct = "SELECT DISTINCT ON (key) * FROM input ORDER BY ts;"
	for seed, next := range []string{
		"SELECT ts AS t, key, 1 AS n FROM input",
		"SELECT min(ts) AS t, key, count(*) AS n FROM input GROUP BY key, time_bucket(INTERVAL '3 s', ts)",
	} {
		from, want := &replayableSource{fragments: map[string][]record{}}, map[row]int{}
		for i := range 60 {
			at := 1_500_000_000 + i
			first := record{at, fmt.Sprint("k", i%20)}
			from.fragments["f"] = append(from.fragments["f"], first)
			want[row{T: time.Unix(int64(at), 0).UTC().Format(jsonTimeLayout), Key: first.key, N: 1}]++
			if i >= 9 { // add a duplicate, 5 s after the key's first row and 4 s out of order
				from.fragments["f"] = append(from.fragments["f"], record{at - 4, fmt.Sprint("k", (i-9)%20)})
			}
		}
		to := &flakyTable{random: rand.New(rand.NewPCG(uint64(seed), 11)), fails: 0.3}
		follow := &pb.Follow{Latency: durationpb.New(time.Millisecond), Idle: durationpb.New(time.Hour), Late: durationpb.New(5 * time.Second)}
		late, got := runToEnd(t, distinct+next, follow, &sequentialSource{replayableSource: from, ends: true}, from, to), map[row]int{}
		for _, written := range to.rows {
			got[written]++
		}
		if late > 0 || !maps.Equal(got, want) {
			t.Errorf("%s: %d are late; got %v, want %v", next, late, got, want)
		}
	}
}

// When an update changes the query, the totals after a DISTINCT are rebuilt from all of the DISTINCT's windows,
// including the closed windows.
func TestDistinct_TotalsSurviveJobUpdate(t *testing.T) {
	longtest.Skip(t)
	const query = "SELECT DISTINCT * FROM input ORDER BY ts; SELECT key, count(%s) AS n FROM input GROUP BY key"
	from, to := &partialSource{replayableSource: &replayableSource{fragments: map[string][]record{}}, before: someStart + 50}, &flakyTable{random: rand.New(rand.NewPCG(1, 9))}
	for i := range 120 {
		from.fragments["f"] = append(from.fragments["f"], record{someStart + i/2, "a"})
	}
	p := newLeaseRunner(t, &workpb.JobContext{JobId: "old"}, fmt.Sprintf(query, "*"), lateBy(time.Second), from, from.replayableSource, to)
	for len(to.rows) == 0 || to.rows[len(to.rows)-1].N < 40 {
		p.untilWritten(to)
	}
	from.before = 0
	for p = newLeaseRunner(t, &workpb.JobContext{JobId: "next", WriterId: "old"}, fmt.Sprintf(query, "ts"), lateBy(time.Second), from, from.replayableSource, to); !p.ended; {
		p.runLease()
	}
	if last := to.rows[len(to.rows)-1]; last.N != 60 {
		t.Errorf("got %v, want a total of 60", last)
	}
}
