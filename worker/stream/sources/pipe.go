package sources

import (
	"context"
	"io"
	"slices"
	"time"

	"github.com/millrace/millrace/worker/source"
)

// pipeName is the fragment that a pipe is, by the name that standard input has in queries.
const pipeName = "/dev/stdin"

// Pipe is an input that can be read once: standard input.
type Pipe struct {
	chunks chan chunk
	head   []byte // what Sample has read
	ended  error  // what ended it while that was read
}

type chunk struct {
	text []byte
	err  error
}

// NewPipe begins to read. That ends with the input, or with the process.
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
	// sampled is how much of an input is looked at to know its columns, in bytes, and
	// sampleFor how long more of it is waited for once there is a record.
	sampled   = 1 << 20
	sampleFor = 100 * time.Millisecond
)

// Sample waits for a record behind a first line, which may be a header, for a moment; one
// line will do then.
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
	if p.ended != nil && p.ended != io.EOF {
		return nil, "", p.ended
	}
	if p.ended == io.EOF {
		return slices.Clone(p.head), "", nil
	}
	return whole(p.head), "", nil
}

// Since knows no place: nothing of a pipe can be left out.
func (p *Pipe) Since(context.Context, time.Time) (Positions, error) { return nil, nil }

// whole returns a copy of a text's whole lines.
func whole(text []byte) []byte { return slices.Clone(source.WholeLines(text)) }

// Run gives what is read. It can be called once, for nobody can read it again.
func (p *Pipe) Run(ctx context.Context, text Text, _ Positions, to *Buffer) error {
	to.Expect(pipeName)
	c := &cutter{text: text, name: pipeName, to: to}
	put := func(records []byte, from int64) error {
		if len(records) == 0 {
			return nil
		}
		return to.Put(ctx, Piece{Fragment: pipeName, Name: pipeName, From: from, To: c.at, Text: records, Came: time.Now()})
	}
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
		}
		var quiet <-chan time.Time
		if c.holding() {
			quiet = time.After(quietFor)
		}
		select {
		case next = <-p.chunks:
		case <-quiet:
			next = chunk{err: put(c.last())}
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}
