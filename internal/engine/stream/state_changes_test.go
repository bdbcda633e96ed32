//go:build cgo

package stream_test

import (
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

// A dry run writes each group once, however the input is divided into epochs and whatever faults occur.
func TestDryRun_WritesEachGroupOnce(t *testing.T) {
	longtest.Skip(t)
	queries := []string{
		"SELECT key, count(*) AS n FROM input GROUP BY key",
		"SELECT count(*) AS n FROM input",
		"SELECT time_bucket(INTERVAL '10 s', ts) AS t, key, count(*) AS n FROM input GROUP BY t, key",
		"SELECT time_bucket(INTERVAL '10 s', ts) AS t, key, len(list(key)) AS n FROM input GROUP BY t, key",
	}
	follow := &pb.Follow{Results: pb.Results_RESULTS_CHANGES, Latency: durationpb.New(time.Millisecond), Idle: durationpb.New(time.Hour)}
	for seed := range longtest.Size[uint64](1, 4) {
		r, kind := rand.New(rand.NewPCG(seed, 9)), seed%4
		from, to := &sequentialSource{replayableSource: randomLog(r, 0), ends: true}, &flakyTable{random: r, fails: 0.3}
		from.fragments["a"] = []record{{1_500_000_000, "only in the first epoch"}}
		p := newLeaseRunner(t, &workpb.JobContext{JobId: "job"}, queries[kind], follow, from, from.replayableSource, to, func(d *stream.Deps) { d.DryRun = true })
		for !p.ended {
			p.runLease()
		}
		want, got := map[row]int{}, map[row]int{}
		for group, n := range from.counts() {
			want[[]row{{Key: group.Key}, {}, group, group}[kind]] += n
		}
		for _, written := range to.rows {
			got[row{T: written.T, Key: written.Key}] = written.N
		}
		if len(to.rows) != len(want) || !maps.Equal(got, want) {
			t.Fatalf("seed %d: got %v, want %v", seed, to.rows, want)
		}
	}
}
