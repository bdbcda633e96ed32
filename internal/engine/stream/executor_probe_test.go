//go:build cgo

package stream_test

import (
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// Each window's result must be written once and be complete, however the query expresses the window and wherever
// its filter is. The input neither ends nor becomes idle, so the last window can be closed only by a record that
// the filter drops.
func TestWindows_FilteredRecordsAdvanceWatermark(t *testing.T) {
	longtest.Skip(t)
	write := strings.NewReplacer("BUCKET", "time_bucket(INTERVAL '10 s', ts)", "HOPS", "time_buckets(INTERVAL '10 s', INTERVAL '10 s', ts)",
		"SIZE", "INTERVAL '10 s'", "KEPT", "key <> 'dropped'", "COUNT", "key, count(*) AS n").Replace
	for i, query := range []string{
		"FROM input WHERE KEPT; SELECT BUCKET AS t, COUNT FROM input GROUP BY ALL",
		"FROM input WHERE KEPT; SELECT HOPS AS t, COUNT FROM input GROUP BY ALL",
		"FROM input SEMI JOIN (VALUES ('a'), ('b')) v(key) USING (key); SELECT BUCKET AS t, key, len(list(key)) AS n FROM input GROUP BY ALL",
		"SELECT epoch(ts) AS s, key FROM input; FROM input WHERE KEPT; SELECT make_timestamp((s * 1e6)::BIGINT) AS ts, key FROM input; SELECT BUCKET AS t, COUNT FROM input GROUP BY ALL",
		"SELECT unnest([ts]) AS ts, key FROM input; FROM input WHERE KEPT; SELECT BUCKET AS t, COUNT FROM input GROUP BY ALL",
		"FROM input WHERE KEPT; SELECT time_bucket(SIZE, ts + to_seconds(0 * ascii(key))) AS t, COUNT FROM input GROUP BY ALL",
		"SELECT DISTINCT ON (ts, key) * FROM input WHERE KEPT; SELECT BUCKET AS t, COUNT FROM input GROUP BY ALL",
		"SELECT DISTINCT ON (ts, key, t) BUCKET AS t, key FROM input WHERE KEPT; SELECT t, COUNT FROM input GROUP BY ALL",
		"SELECT BUCKET AS t, key FROM input WHERE KEPT; SELECT t, COUNT FROM input GROUP BY ALL",
		"SELECT BUCKET + SIZE AS e, key FROM input; SELECT e - SIZE AS t, COUNT FROM input WHERE KEPT GROUP BY ALL",
		"SELECT BUCKET + SIZE AS e, COUNT FROM input WHERE KEPT GROUP BY ALL; SELECT e - SIZE AS t, key, sum(n)::INT AS n FROM input GROUP BY ALL",
		"SELECT HOPS - SIZE AS e, COUNT FROM input WHERE KEPT GROUP BY ALL; SELECT e + SIZE AS t, key, n FROM input",
		"SELECT epoch_ms(ms) AS t, key, n FROM (SELECT epoch_ms(BUCKET) AS ms, COUNT FROM input WHERE KEPT GROUP BY ALL)",
		"WITH w(s, key) AS (SELECT epoch(BUCKET)::BIGINT, key FROM input WHERE KEPT) SELECT epoch_ms(s * 1000) AS t, COUNT FROM w GROUP BY s, key",
		"SELECT strftime(BUCKET, '%Y-%m-%dT%H:%M:%S') AS t, COUNT FROM input WHERE KEPT GROUP BY ALL",
	} {
		t.Run(fmt.Sprint(i), func(t *testing.T) {
			t.Parallel()
			const start, end = 1_500_000_000, 1_500_000_060 // both are starts of windows
			kept := &replayableSource{fragments: map[string][]record{}, seed: uint64(i)}
			for at := start; at < end; at++ {
				kept.fragments["f"] = append(kept.fragments["f"], record{at, "a"}, record{at, "b"})
			}
			all := &replayableSource{fragments: map[string][]record{"f": append(kept.fragments["f"], record{end, "dropped"})}, seed: kept.seed}
			follow := &pb.Follow{Latency: durationpb.New(time.Millisecond), Late: durationpb.New(0), Idle: durationpb.New(time.Hour)}
			to := &flakyTable{random: rand.New(rand.NewPCG(kept.seed, 7))}
			p := newLeaseRunner(t, &workpb.JobContext{JobId: "job"}, write(query), follow, &sequentialSource{replayableSource: all}, all, to)
			defer p.closeStep()
			for began := time.Now(); len(to.rows) < len(kept.counts()) && time.Since(began) < 2*time.Minute; {
				p.runLease()
			}
			if missing := kept.missingIn(t, to.rows); missing > 0 {
				t.Errorf("%s: %d records are missing in %v", query, missing, to.rows)
			}
		})
	}
}
