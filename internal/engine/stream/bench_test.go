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

// dripping is a source that delivers a few records at a time, as soon as the previous records are taken.
type dripping struct {
	*log
	epochs, records int
}

func (d *dripping) Run(ctx context.Context, _ sources.Text, _ sources.Positions, to *sources.Buffer) error {
	at, tick := 1_500_000_000_000, time.NewTicker(100*time.Microsecond)
	defer tick.Stop()
	for e := range int64(d.epochs) {
		p := sources.Piece{Fragment: "f", Name: "f", From: e, To: e + 1, Came: time.Now()}
		for i := range d.records {
			at += 10
			line := record{at / 1000, fmt.Sprint(i)}.line()
			p.Text, p.Ends = append(p.Text, line...), append(p.Ends, sources.End{Bytes: len(line), Position: e + 1})
		}
		if err := to.Put(ctx, p); err != nil {
			return err
		}
		for size := int64(1); size > 0; size, _, _, _ = to.Waiting() {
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
			before := cpu(b)
			from := &dripping{log: random(r, 0), epochs: b.N, records: 100}
			play(b, query, &pb.Follow{Latency: durationpb.New(time.Microsecond)}, from, from.log, &table{random: r})
			b.ReportMetric(float64(cpu(b)-before)/float64(b.N), "cpu-ns/op")
		})
	}
}

// cpu returns the CPU time that this process has used.
func cpu(b *testing.B) time.Duration {
	var used syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &used); err != nil {
		b.Fatal(err)
	}
	return time.Duration(used.Utime.Nano() + used.Stime.Nano())
}
