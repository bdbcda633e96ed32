package attempt

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/workv1"
)

const (
	// maxShare is the highest share that is reported for a batch that is still running.
	maxShare = 0.99
	// readAhead is how many bytes a step may have read but not processed, unless it counts calls.
	readAhead = 1 << 20
)

// gauge estimates the finished share of a batch.
type gauge struct {
	rows, plain, packed int64         // the size of the input: its records if known, and its uncompressed and compressed bytes
	unpacked            atomic.Int64  // the part of packed that has been read
	ahead               int64         // see readAhead
	written             *atomic.Int64 // the results of a query over the whole input; otherwise nil

	mu      sync.Mutex
	measure func() float64 // see processor.Attempt.Track
	highest float64
}

// addGauge adds a gauge to a batch whose progress the coordinator can't infer from the bytes read: a stage's only
// batch, or a batch of whole compressed files. It returns the context for the steps.
func (b *batch) addGauge(ctx context.Context, in processor.Input) context.Context {
	isPacked := func(p processor.Part) bool { return p.Compressed && p.Whole && b.job.GetStage().GetCalls() == nil }
	if !b.attempt.OnlyBatch && !slices.ContainsFunc(in.Parts, isPacked) {
		return ctx
	}
	g, stage := &gauge{}, b.job.GetStage()
	for _, p := range in.Parts {
		g.rows += p.Rows + max(p.ToRow-p.FromRow, 0)
		if p.Compressed {
			g.packed += p.Bytes
		} else {
			g.plain += p.Bytes
		}
	}
	if stage.GetCalls() == nil {
		g.ahead = readAhead
	}
	if b.attempt.OnlyBatch && slices.ContainsFunc(stage.GetSteps(), func(s *workpb.Step) bool { return s.GetSql() != nil }) {
		g.written, g.ahead = &b.tap.records, 0
	}
	b.attempt.Track = g.track
	b.live.gauge.Store(g)
	return source.CountStored(ctx, &g.unpacked)
}

func (g *gauge) track(measure func() float64) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.measure = measure
}

// share returns the estimate, given the input that has been read. The estimate never decreases. A nil gauge
// returns 0.
func (g *gauge) share(records, bytes int64) float32 {
	if g == nil {
		return 0
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	share := g.shareRead(records, bytes)
	if g.measure != nil {
		share = g.measure()
		records = int64(share * float64(g.rows))
	}
	if g.written != nil { // a window or a sort does about half of its work after the last read
		share *= (1 + ratio(g.written.Load(), float64(records))) / 2
	}
	g.highest = min(max(g.highest, share), maxShare)
	return float32(g.highest)
}

func (g *gauge) shareRead(records, bytes int64) float64 {
	if g.rows > 0 {
		return ratio(records, float64(g.rows))
	}
	bytes = min(bytes, g.plain+g.unpacked.Load()) // steps count decompressed bytes
	return ratio(bytes-g.ahead, float64(g.plain+g.packed))
}

// ratio returns a share from 0 to 1.
func ratio(part int64, whole float64) float64 {
	if part <= 0 || whole <= 0 {
		return 0
	}
	return min(float64(part)/whole, 1)
}
