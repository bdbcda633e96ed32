//go:build cgo

package stream_test

import (
	"context"
	"math/rand/v2"
	"slices"
	"testing"
	"testing/synctest"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/stream"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// One record arrives each second. The SQL function now() advances with the clock, except in steps whose result
// goes into the state.
func TestProcessingTime_NowIsFrozenOnlyInStateSteps(t *testing.T) {
	longtest.Skip(t)
	const stamp, group = "SELECT key, second(now()) AS n FROM input", "SELECT key, max(n) AS n FROM input GROUP BY key"
	for query, want := range map[string][]int{
		stamp:                             {1, 2, 3},
		stamp + ";" + group:               {0, 0, 0},
		stamp + ";" + group + ";" + stamp: {1, 2, 3},
	} {
		synctest.Test(t, func(t *testing.T) {
			line := record{1_500_000_000, "a"}.line()
			from := &scriptedSource{replayableSource{sample: []byte(line)}, slices.Repeat([]map[string]string{{"f": line}}, 3)}
			to := &flakyTable{random: rand.New(rand.NewPCG(1, 1))}
			step := planStream(t, &workpb.JobContext{JobId: "job"}, query, &pb.Follow{}, from, stream.Deps{
				OpenSource: func(context.Context) (sources.Source, error) { return from, nil },
				OpenSink:   func() (sink.Sink, error) { return &flakyTableWriter{flakyTable: to}, nil },
			})()
			defer step.Close()
			a := attempt(0, 1)
			a.MarkLastBatch = func() {}
			err := step.Run(t.Context(), a, checkpointOf(nil), &memoryOutput{})
			if err != nil || !slices.EqualFunc(to.rows, want, func(r row, n int) bool { return r.N == n }) {
				t.Errorf("%s: got %v, want %v: %v", query, to.rows, want, err)
			}
		})
	}
}
