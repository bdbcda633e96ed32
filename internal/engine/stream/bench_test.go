//go:build cgo && unix

package stream_test

import (
	"context"
	"fmt"
	"math/rand/v2"
	"syscall"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/stream/sources"
)

// trickleSource is a source that delivers a few records at a time, as soon as the previous records are taken.
type trickleSource struct {
	*replayableSource
	epochs, records int
}

func (d *trickleSource) Run(ctx context.Context, _ sources.TextFormat, _ sources.Positions, to *sources.Buffer) error {
	at, tick := 1_500_000_000_000, time.NewTicker(100*time.Microsecond)
	defer tick.Stop()
	for e := range int64(d.epochs) {
		p := sources.Chunk{Fragment: "f", DisplayName: "f", From: e, To: e + 1, ProducedAt: time.Now()}
		for i := range d.records {
			at += 10
			line := record{at / 1000, fmt.Sprint(i)}.line()
			p.Text, p.MessageEnds = append(p.Text, line...), append(p.MessageEnds, sources.MessageEnd{Bytes: len(line), Position: e + 1})
		}
		if err := to.Put(ctx, p); err != nil {
			return err
		}
		for size := int64(1); size > 0; size, _, _, _ = to.PendingInput() {
			select {
			case <-tick.C:
			case <-ctx.Done():
				return ctx.Err()
			}
		}
	}
	return nil
}

// BenchmarkEpoch measures the cost of an epoch of 100 records. It reports the whole process's CPU time as
// cpu-ns/op. Wall time would mislead, because a stream pauses between epochs for a time that depends on their
// cost.
func BenchmarkEpoch(b *testing.B) {
	for name, query := range map[string]string{
		"rows":    "SELECT ts AS t, key, 1 AS n FROM input WHERE key = '1'",
		"windows": "SELECT time_bucket(INTERVAL '10 s', ts) AS t, key, count(*) AS n FROM input GROUP BY t, key",
		"changes": "SELECT key, count(*) AS n FROM input GROUP BY key",
	} {
		b.Run(name, func(b *testing.B) {
			r := rand.New(rand.NewPCG(1, 1))
			before := processCPUTime(b)
			from := &trickleSource{replayableSource: randomLog(r, 0), epochs: b.N, records: 100}
			runToEnd(b, query, &pb.Follow{Latency: durationpb.New(time.Microsecond)}, from, from.replayableSource, &flakyTable{random: r})
			b.ReportMetric(float64(processCPUTime(b)-before)/float64(b.N), "cpu-ns/op")
		})
	}
}

// processCPUTime returns the CPU time that this process has used.
func processCPUTime(b *testing.B) time.Duration {
	var used syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &used); err != nil {
		b.Fatal(err)
	}
	return time.Duration(used.Utime.Nano() + used.Stime.Nano())
}
