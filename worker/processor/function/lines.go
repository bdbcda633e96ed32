package function

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/millrace/millrace/worker/format"
	"github.com/millrace/millrace/worker/processor"
	text "github.com/millrace/millrace/worker/reader"
)

const (
	// chunkBytes is how much text is read at once. A record that is kept keeps that much alive.
	chunkBytes = 256 << 10
	minChunk   = 4 << 10
	// pulse is how often a slow function's progress is counted and its context is checked.
	pulse = 100 * time.Millisecond
)

// lines gives a function the records of text, without their line ends.
type lines struct {
	env     *env
	kept    bool // records may be kept, so no memory is used twice
	each    func(record []byte) error
	dialect *text.Dialect

	free    []byte      // memory for the next block
	read    int64       // bytes since they were last counted
	records int64       // records since they were last counted
	slow    atomic.Bool // a pulse has passed
}

func (l *lines) readPart(ctx context.Context, part processor.Part) error {
	l.slow.Store(false)
	beat := time.AfterFunc(pulse, func() { l.slow.Store(true) })
	defer beat.Stop()
	buffer := func() []byte {
		if len(l.free) < minChunk {
			l.free = make([]byte, chunkBytes)
		}
		return l.free
	}
	for block, err := range format.Blocks(ctx, part, l.dialect, buffer) {
		if ctx.Err() != nil {
			return ended(ctx)
		} else if err != nil {
			return err
		}
		if l.kept {
			l.free = l.free[min(len(block.Text), len(l.free)):]
		}
		l.env.at = place{part.Name, block.Offset}
		if err := l.giveAll(ctx, beat, block.Text); err != nil {
			return err
		}
		l.count()
	}
	return nil
}

// count reports what was read.
func (l *lines) count() {
	l.env.Read(l.records, l.read)
	l.records, l.read = 0, 0
}

// giveAll gives the function each record of a block.
func (l *lines) giveAll(ctx context.Context, beat *time.Timer, block []byte) error {
	for len(block) > 0 {
		size := l.dialect.End(block, true)
		if err := l.give(text.TrimLineEnd(block[:size])); err != nil {
			return err
		}
		block, l.read = block[size:], l.read+int64(size)
		if l.env.at.offset >= 0 {
			l.env.at.offset += int64(size)
		}
		if !l.slow.Load() { // a channel would cost more than a small record does
			continue
		}
		l.slow.Store(false)
		beat.Reset(pulse)
		l.count()
		if ctx.Err() != nil {
			return ended(ctx)
		}
	}
	return nil
}

// give gives the function a record, unless it is a comment or has an open quote.
func (l *lines) give(record []byte) error {
	if l.dialect.IsComment(record) {
		return nil
	}
	l.records++
	l.env.line = record
	if l.dialect.HasOpenQuote(record) {
		return l.env.Skip(l.env.bad(record, "a quote is never closed"))
	}
	return l.each(record)
}
