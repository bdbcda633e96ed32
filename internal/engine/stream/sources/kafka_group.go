package sources

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"

	"github.com/millrace/millrace/internal/engine/kafka"
)

const (
	// groupEvery is how often changed offsets are committed to a consumer group.
	groupEvery = time.Second
	// renewEvery is how often unchanged offsets are committed again, so that Kafka doesn't expire them.
	renewEvery = time.Minute
	// lastCommitWait is the timeout for the final offset commit when a stream ends.
	lastCommitWait = 3 * time.Second
)

// SetProcessed records that all records before the given positions have been processed.
func (b *Buffer) SetProcessed(positions Positions) {
	b.lock.Lock()
	defer b.lock.Unlock()
	for fragment := range b.processed {
		b.processed[fragment] = max(b.processed[fragment], positions[fragment])
	}
	b.writes = true
}

// trackProcessed starts to track how far a fragment has been processed, with the given initial position.
func (b *Buffer) trackProcessed(fragment string, from int64) {
	b.lock.Lock()
	defer b.lock.Unlock()
	b.processed[fragment] = from
}

// processedPositions returns how far each partition has been processed. It returns nil until SetProcessed is first
// called. Before then, this job may only be preparing to replace another job, and must not commit offsets.
func (b *Buffer) processedPositions() Positions {
	b.lock.Lock()
	defer b.lock.Unlock()
	if !b.writes {
		return nil
	}
	return maps.Clone(b.processed)
}

// group commits the processed positions to a Kafka consumer group, so that monitoring tools can show the lag. A
// failed commit doesn't stop the job.
type group struct {
	name   string
	admin  *kadm.Client
	buffer *Buffer

	sent    Positions
	sentAt  time.Time
	failing bool
}

// run commits offsets until ctx ends, and then once more.
func (g *group) run(ctx context.Context) {
	for {
		select {
		case <-time.After(groupEvery):
			g.commit(ctx)
		case <-ctx.Done():
			last, cancel := context.WithTimeout(context.WithoutCancel(ctx), lastCommitWait)
			defer cancel()
			g.commit(last)
			return
		}
	}
}

func (g *group) commit(ctx context.Context) {
	positions := g.buffer.processedPositions()
	if len(positions) == 0 || maps.Equal(positions, g.sent) && time.Since(g.sentAt) < renewEvery {
		return
	}
	offsets := kadm.Offsets{}
	for key, at := range positions {
		topic, number, _ := kafka.ParseKey(key)
		offsets.AddOffset(topic, number, at, -1)
	}
	answers, err := g.admin.CommitOffsets(ctx, g.name, offsets)
	if err = cmp.Or(err, answers.Error()); err == nil {
		g.sent = positions
		g.sentAt = time.Now()
	} else if !g.failing {
		g.buffer.note(fmt.Sprintf("the consumer group %s gets no offsets: %v (check that the user has the right Read on the group, and that it has no consumers)", g.name, err))
	}
	g.failing = err != nil
}
