package sources

import (
	"bytes"
	"cmp"
	"context"
	"io"
	"slices"
	"time"

	"github.com/millrace/millrace/internal/engine/source"
)

// stdinFragment is standard input's name as a fragment, and in queries.
const stdinFragment = "/dev/stdin"

// Pipe is a Source for standard input, which can be read only once. Sample therefore keeps the text that it reads, and
// Run delivers that text first.
type Pipe struct {
	reads       chan pipeRead
	sampledText []byte // the text that Sample has read
	sampleErr   error  // the error that Sample got from the reader, which may be io.EOF
}

// pipeRead is the result of one Read call.
type pipeRead struct {
	text []byte
	err  error
}

// NewPipe starts a goroutine that reads the pipe. The goroutine can't be stopped; it runs until the input ends or
// the process exits.
func NewPipe(from io.Reader) *Pipe {
	p := &Pipe{reads: make(chan pipeRead)}
	go func() {
		for {
			text := make([]byte, 64<<10)
			n, err := from.Read(text)
			p.reads <- pipeRead{text[:n], err}
			if err != nil {
				return
			}
		}
	}()
	return p
}

const (
	// SampleBytes is the size of a sample in bytes. SampleTimeout is how long Sample waits for more text after the
	// first line.
	SampleBytes   = 1 << 20
	SampleTimeout = 100 * time.Millisecond
	// maxFirstLineBytes is how far a sample looks for the end of a first line that is longer than SampleBytes.
	maxFirstLineBytes = 256 << 20
)

// Sample returns the start of the input. After the first line it waits briefly for more, because that line may be
// a header.
func (p *Pipe) Sample(ctx context.Context, check SampleCheck) ([]byte, string, error) {
	// The timeout is nil, and so never fires, until the first line is complete.
	var timeout <-chan time.Time
	firstLineBytes := 0 // 0 until that line is complete
	for p.sampleErr == nil && len(p.sampledText) < cmp.Or(firstLineBytes, maxFirstLineBytes)+SampleBytes {
		select {
		case read := <-p.reads:
			if end := bytes.IndexAny(read.text, "\r\n"); firstLineBytes == 0 && end >= 0 {
				firstLineBytes = len(p.sampledText) + end + 1
			}
			p.sampledText = append(p.sampledText, read.text...)
			p.sampleErr = read.err
		case <-timeout:
			if text := cloneWholeLines(p.sampledText); check(text, "") {
				return text, "", nil
			}
			timeout = nil // start it again after the next read
			continue
		case <-ctx.Done():
			return nil, "", context.Cause(ctx)
		}
		if timeout == nil && firstLineBytes > 0 && len(source.TrimPartialLine(p.sampledText)) > 0 {
			timeout = time.After(SampleTimeout)
		}
	}

	if p.sampleErr == io.EOF {
		return slices.Clone(p.sampledText), "", nil
	}
	return cloneWholeLines(p.sampledText), "", p.sampleErr
}

// Since returns no positions: a pipe is always read whole.
func (p *Pipe) Since(context.Context, time.Time) (Positions, error) { return nil, nil }

// cloneWholeLines returns a copy of the text without its incomplete last line.
func cloneWholeLines(text []byte) []byte { return slices.Clone(source.TrimPartialLine(text)) }

// WithoutLongLines returns a sample without the lines that are too long to be records, and so say nothing about the others.
func WithoutLongLines(sample []byte, maxRecordBytes int64) []byte {
	if int64(len(sample)) <= maxRecordBytes || !bytes.Contains(sample, []byte("\n")) {
		return sample
	}
	var kept []byte
	for line := range bytes.Lines(sample) {
		if int64(len(bytes.TrimSuffix(line, []byte("\n")))) <= maxRecordBytes {
			kept = append(kept, line...)
		}
	}
	return kept
}

// Run delivers the pipe's records. It can be called only once.
func (p *Pipe) Run(ctx context.Context, format TextFormat, _ Positions, to *Buffer) error {
	to.RecordSourceContact(time.Now())
	to.MarkHasInput(stdinFragment)
	to.MarkFragmentsAnnounced()

	splitter := &recordSplitter{format: format, fragmentID: stdinFragment, displayName: stdinFragment, buffer: to}
	deliver := func(records []byte, from int64) error { return splitter.deliverRecords(ctx, records, from) }
	next := pipeRead{p.sampledText, p.sampleErr}
	p.sampledText = nil

	for {
		switch err := deliver(splitter.appendText(next.text)); {
		case err != nil:
			return err
		case next.err == io.EOF:
			return deliver(splitter.takeRemainder())
		case next.err != nil:
			return next.err
		}

		// The pipe counts as idle only if no more text is ready.
		select {
		case next = <-p.reads:
			continue
		default:
			splitter.markIdleIfFlushed()
			to.RecordSourceContact(time.Now())
		}

		// Wait for more text. If none comes in time, a pending multi-line record counts as complete.
		var multilineTimeout <-chan time.Time
		if splitter.hasPendingMultilineRecord() {
			multilineTimeout = time.After(multilineRecordTimeout)
		}
		for isWaiting := true; isWaiting; {
			waitStartedAt := time.Now()
			select {
			case next = <-p.reads:
				isWaiting = false
			case <-multilineTimeout:
				next = pipeRead{err: deliver(splitter.takeRemainder())}
				isWaiting = false
			case <-time.After(pipeIdleReportInterval):
				// Pass the time from before the wait, not time.Now. The process may have been suspended since
				// then, while text arrived.
				to.RecordSourceContact(waitStartedAt)
			case <-ctx.Done():
				return context.Cause(ctx)
			}
		}
	}
}

// pipeIdleReportInterval is how often Pipe.Run reports to the buffer that a silent pipe is still empty.
const pipeIdleReportInterval = 100 * time.Millisecond
