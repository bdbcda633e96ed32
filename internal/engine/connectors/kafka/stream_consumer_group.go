package kafka

import (
	"cmp"
	"context"
	"maps"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"

	"github.com/millrace/millrace/internal/base/sleep"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/stream/sources"
)

const (
	// groupCommitInterval is how often changed offsets are committed to a consumer group.
	groupCommitInterval = time.Second
	// groupRecommitInterval is how often unchanged offsets are committed again, so that Kafka doesn't expire them.
	groupRecommitInterval = time.Minute
	// finalGroupCommitTimeout is the timeout for the final offset commit when a stream ends.
	finalGroupCommitTimeout = 3 * time.Second
)

// groupOffsetCommitter commits the processed positions to a Kafka consumer group, so that monitoring tools can show the
// lag. A failed commit doesn't stop the job.
type groupOffsetCommitter struct {
	consumerGroup string
	admin         *kadm.Client
	buffer        *sources.Buffer

	committedOffsets    sources.Positions
	committedAt         time.Time
	hasLastCommitFailed bool
}

// run commits offsets until ctx ends, and then once more.
func (g *groupOffsetCommitter) run(ctx context.Context) {
	for sleep.For(ctx, groupCommitInterval) == nil {
		g.commitProcessedOffsets(ctx)
	}

	last, cancel := context.WithTimeout(context.WithoutCancel(ctx), finalGroupCommitTimeout)
	defer cancel()
	g.commitProcessedOffsets(last)
}

// commitProcessedOffsets commits the offsets if they have changed, or are due for renewal. Of consecutive failures,
// only the first causes a warning.
func (g *groupOffsetCommitter) commitProcessedOffsets(ctx context.Context) {
	positions := g.buffer.ProcessedPositions()
	isUpToDate := maps.Equal(positions, g.committedOffsets) && time.Since(g.committedAt) < groupRecommitInterval
	if len(positions) == 0 || isUpToDate {
		return
	}

	offsets := kadm.Offsets{}
	for key, at := range positions {
		topic, number, _ := parsePartitionKey(key)
		offsets.AddOffset(topic, number, at, -1)
	}

	responses, err := g.admin.CommitOffsets(ctx, g.consumerGroup, offsets)
	if err = cmp.Or(err, responses.Error()); err == nil {
		g.committedOffsets = positions
		g.committedAt = time.Now()
	} else if !g.hasLastCommitFailed {
		g.buffer.AddNote(note.GroupNotCommitted.New("group", g.consumerGroup, "error", err.Error()))
	}
	g.hasLastCommitFailed = err != nil
}
