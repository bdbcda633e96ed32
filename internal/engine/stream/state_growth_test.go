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
)

// The field v is at first an integer, and u.w is at first null. Commits fail and checkpoints are lost at random.
func TestExactlyOnce_GrowingColumns(t *testing.T) {
	const records = 200
	values := func(r record) (v float64, w string, total int) {
		switch {
		case r.at < 50:
			return 1, "null", 2
		case r.at < 120:
			return 1.5, "null", 3
		}
		return 2, "4", 8
	}
	const amount = "2 * v + coalesce(u.w::BIGINT, 0)"
	for seed, query := range []string{
		"SELECT key, (" + amount + ")::BIGINT AS n FROM input",
		"SELECT time_bucket(INTERVAL '1 minute', ts) AS t, key, sum(" + amount + ")::BIGINT AS n FROM input GROUP BY ALL",
		"SELECT DISTINCT ON (ts, v) key, (" + amount + ")::BIGINT AS n FROM input",
	} {
		from := &replayableSource{fragments: map[string][]record{}, seed: uint64(seed), moreFields: func(r record) string {
			v, w, _ := values(r)
			return fmt.Sprintf(`,"v":%v,"u":{"w":%s}`, v, w)
		}}
		want := map[string]int{}
		for at := range records {
			r := record{at, fmt.Sprint("k", at%3)}
			from.fragments["a"] = append(from.fragments["a"], r)
			_, _, total := values(r)
			want[r.key] += total
		}
		if isDistinct := seed == 2; isDistinct {
			from.fragments["a"] = append(from.fragments["a"], from.fragments["a"]...)
		}

		to := &flakyTable{random: rand.New(rand.NewPCG(uint64(seed), 1)), fails: 0.3}
		runToEnd(t, query, &pb.Follow{Latency: durationpb.New(time.Millisecond)}, from, from, to)
		got := map[string]int{}
		for _, row := range to.rows {
			got[row.Key] += row.N
		}
		if !maps.Equal(got, want) {
			t.Errorf("%s: got %v, want %v", query, got, want)
		}
	}
}
