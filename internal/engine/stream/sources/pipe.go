package sources

import (
	"context"
	"io"
	"slices"
	"time"

	"github.com/millrace/millrace/internal/engine/source"
)

// pipeName is standard input's name as a fragment, and in queries.
const pipeName = "/dev/stdin"

// Pipe is an input that can be read once: standard input.
type Pipe struct {
	chunks chan chunk
	head   []byte // the text that Sample has read
	ended  error  // the error or io.EOF that Sample has met
}

type chunk struct {
	text []byte
	err  error
}

// NewPipe starts reading. The reader stops only with the input or the process.
func NewPipe(from io.Reader) *Pipe {
	p := &Pipe{chunks: make(chan chunk)}
	go func() {
		for {
			text := make([]byte, 64<<10)
			n, err := from.Read(text)
			p.chunks <- chunk{text[:n], err}
			if err != nil {
				return
			}
		}
	}()
	return p
}

const (
	// sampled is the size of a sample in bytes. sampleFor is how long Sample waits for more text after the first
	// line.
	sampled   = 1 << 20
	sampleFor = 100 * time.Millisecond
)

// Sample waits briefly for more than one line, because the first may be a header.
func (p *Pipe) Sample(ctx context.Context) ([]byte, string, error) {
	var enough <-chan time.Time
	for p.ended == nil && len(p.head) < sampled {
		select {
		case c := <-p.chunks:
			p.head, p.ended = append(p.head, c.text...), c.err
		case <-enough:
			return whole(p.head), "", nil
		case <-ctx.Done():
			return nil, "", context.Cause(ctx)
		}
		if enough == nil && len(source.WholeLines(p.head)) > 0 {
			enough = time.After(sampleFor)
		}
	}
	if p.ended == io.EOF {
		return slices.Clone(p.head), "", nil
	}
	return whole(p.head), "", p.ended
}

// Since returns no positions: a pipe is always read whole.
func (p *Pipe) Since(context.Context, time.Time) (Positions, error) { return nil, nil }

// whole returns a copy of a text's whole lines.
func whole(text []byte) []byte { return slices.Clone(source.WholeLines(text)) }

// Run delivers the pipe's records. It can be called only once.
func (p *Pipe) Run(ctx context.Context, text Text, _ Positions, to *Buffer) error {
	to.Hear(time.Now())
	to.Expect(pipeName)
	c := &cutter{text: text, id: pipeName, name: pipeName, to: to}
	put := func(records []byte, from int64) error { return c.put(ctx, records, from) }
	next := chunk{p.head, p.ended}
	for p.head = nil; ; {
		switch err := put(c.add(next.text)); {
		case err != nil:
			return err
		case next.err == io.EOF:
			return put(c.last())
		case next.err != nil:
			return next.err
		}
		select {
		case next = <-p.chunks:
			continue
		default:
			to.Rest(pipeName)
			to.Hear(time.Now())
		}
		var quiet <-chan time.Time
		if c.holding() {
			quiet = time.After(quietFor)
		}
		for waits := true; waits; {
			asked := time.Now()
			select {
			case next = <-p.chunks:
				waits = false
			case <-quiet:
				next, waits = chunk{err: put(c.last())}, false
			case <-time.After(hearEvery):
				to.Hear(asked) // not time.Now: the process may have been suspended while text arrived
			case <-ctx.Done():
				return context.Cause(ctx)
			}
		}
	}
}

// hearEvery is how often a silent pipe is confirmed to be empty.
const hearEvery = 100 * time.Millisecond
