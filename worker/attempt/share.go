package attempt

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

const (
	// maxShare is the highest progress that a running batch reports, as a fraction.
	maxShare = 0.99
	// readAhead is how many bytes a step may have read but not yet processed. It doesn't apply to a step that
	// counts its calls.
	readAhead = 1 << 20
)

// gauge estimates what fraction of a batch is done.
type gauge struct {
	// The size of the input. rows is the number of records, if known. plain is the size of the uncompressed files
	// in bytes, and packed is the size of the compressed files.
	rows, plain, packed int64
	unpacked            atomic.Int64 // the bytes read so far from the compressed files
	ahead               int64        // bytes that may be read but not yet processed; see readAhead
	// written counts the output records if the step is a query over the whole input. Otherwise it is nil.
	written *atomic.Int64

	mu      sync.Mutex
	measure func() float64 // the step's own estimate; see processor.Attempt.Track
	highest float64
}

// addGauge adds a gauge that estimates a batch's progress, if the coordinator can't infer the progress from the
// bytes read. This applies to a stage's only batch, and to a batch of whole compressed files. It returns the
// context for the steps.
func (b *batch) addGauge(ctx context.Context, in processor.Input) context.Context {
	isPacked := func(p processor.Part) bool { return p.Compressed && p.Whole && b.job.GetStage().GetCalls() == nil }
	if !b.attempt.OnlyBatch && !slices.ContainsFunc(in.Parts, isPacked) {
		return ctx
	}
	g := &gauge{}
	stage := b.job.GetStage()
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
		g.written = &b.tap.records
		g.ahead = 0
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

// share estimates what fraction of the batch is done, from the records and bytes that were read. The estimate
// never decreases. A nil gauge returns 0.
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
	// Take the output into account too, because a window function or a sort does about half of its work after the
	// last read.
	if g.written != nil {
		share *= (1 + ratio(g.written.Load(), float64(records))) / 2
	}
	g.highest = min(max(g.highest, share), maxShare)
	return float32(g.highest)
}

func (g *gauge) shareRead(records, bytes int64) float64 {
	if g.rows > 0 {
		return ratio(records, float64(g.rows))
	}
	// Steps count decompressed bytes, so cap their count at the bytes actually read from the files.
	bytes = min(bytes, g.plain+g.unpacked.Load())
	return ratio(bytes-g.ahead, float64(g.plain+g.packed))
}

// ratio returns part divided by whole, clamped to the range from 0 to 1.
func ratio(part int64, whole float64) float64 {
	if part <= 0 || whole <= 0 {
		return 0
	}
	return min(float64(part)/whole, 1)
}
