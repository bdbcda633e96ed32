//go:build cgo

package stream_test

import (
	"context"
	"math/rand/v2"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/stream"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// slowStore is a checkpoint's destination that stalls for 2 s after the first line is written.
type slowStore struct {
	memoryOutput
	writes int
}

func (s *slowStore) Write(p []byte) (int, error) {
	if s.writes++; s.writes == 2 {
		time.Sleep(2 * time.Second)
	}
	return s.memoryOutput.Write(p)
}

// A record comes each second. Records that arrive during a checkpoint are written at once and counted once,
// whether the same driver continues or a new driver takes over.
func TestCheckpoint_ResultsContinueDuringAsyncWrite(t *testing.T) {
	longtest.Skip(t)
	stream.AlwaysLarge(t)
	for _, replaced := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			line := record{1_500_000_000, "a"}.line()
			from := &scriptedSource{replayableSource{sample: []byte(line)}, slices.Repeat([]map[string]string{{"f": line}}, 7)}
			to := &flakyTable{random: rand.New(rand.NewPCG(1, 1))}
			step := planStream(t, &workpb.JobContext{JobId: "job"}, "SELECT key, count(*) AS n FROM input GROUP BY key", &pb.Follow{}, from, stream.Deps{
				CheckpointInterval: 2500 * time.Millisecond,
				OpenSource:         func(context.Context) (sources.Source, error) { return from, nil },
				OpenSink:           func() (sink.Sink, error) { return &flakyTableWriter{flakyTable: to}, nil },
			})()
			defer step.Close()
			a, first, read, ended := attempt(0, 1), &slowStore{}, int64(0), false
			a.ReportRead, a.MarkLastBatch = func(records, _ int64) { read += records }, func() { ended = true }
			a.FinishOutput = func() error { time.Sleep(time.Second); return nil }
			if err := step.Run(t.Context(), a, checkpointOf(nil), first); err != nil || len(to.rows) != 5 || read != 2 {
				t.Fatalf("the first lease wrote %v and counted %d records, want 5 rows and 2: %v", to.rows, read, err)
			}
			if replaced {
				step.Close()
			}
			for checkpoint := first.Bytes(); !ended; {
				out := &memoryOutput{}
				a.StartPosition++
				if err := step.Run(t.Context(), a, checkpointOf(checkpoint), out); err != nil {
					t.Fatal(err)
				}
				checkpoint = out.Bytes()
			}
			if len(to.rows) != 7 || to.rows[6].N != 7 || read != 7 {
				t.Errorf("replaced %t: wrote %v and counted %d records, want 7", replaced, to.rows, read)
			}
		})
	}
}
