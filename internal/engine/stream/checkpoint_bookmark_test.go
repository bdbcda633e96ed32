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
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// Successive jobs share nothing but a bookmark and a sink. Together they must write each window exactly once, no
// matter where each job stops.
func TestBookmark_SuccessiveJobsWriteEachWindowOnce(t *testing.T) {
	longtest.Skip(t)
	follow := &pb.Follow{Latency: durationpb.New(time.Millisecond), Idle: durationpb.New(time.Hour)}
	for seed := range uint64(3) {
		r, objects := rand.New(rand.NewPCG(seed, 11)), store.NewMemory()
		from, to := &sequentialSource{replayableSource: randomLog(r, 0), ends: true}, &flakyTable{random: r, fails: 0.3}
		for n, ended := 0, false; !ended; n++ {
			count := []string{"count(*)", "count(*)", "len(list(key))"}[r.IntN(3)]
			query := "SELECT time_bucket(INTERVAL '10 s', ts) AS t, key, " + count + " AS n FROM input GROUP BY t, key"
			job := &workpb.JobContext{JobId: fmt.Sprint(n), Spec: &pb.JobSpec{Bookmark: "b"}}
			p := newLeaseRunner(t, job, query, follow, from, from.replayableSource, to, func(d *stream.Deps) { d.Store = objects })
			for leases := 1 + r.IntN(4+n); leases > 0 && !p.ended; leases-- {
				p.runLease()
			}
			p.closeStep()
			ended = p.ended
		}
		got := map[row]int{}
		for _, written := range to.rows {
			got[row{T: written.T, Key: written.Key}] += written.N
		}
		if want := from.counts(); len(to.rows) != len(want) || !maps.Equal(got, want) {
			t.Fatalf("seed %d: got %v, want %v", seed, to.rows, want)
		}
	}
}
