package runner

import (
	"bytes"
	"context"
	"errors"
	"io"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/bom"
	"github.com/millrace/millrace/internal/contract/rpc"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
)

// This file cuts standard input into appends. A stream reads each append on its own, so a cut must not fall inside a record,
// which in CSV may have quoted newlines. Of a record that doesn't fit into an append, only the beginning is sent.

const (
	// appendInterval is how long records are collected for one append.
	appendInterval = 50 * time.Millisecond
	// endOfInputDelay is how long the end of standard input is held back. Ctrl-C also stops the program that writes to
	// the pipe, and the end of the pipe must not overtake this process's own signal.
	endOfInputDelay = 100 * time.Millisecond
)

// inputBatch is the data of one append.
type inputBatch struct {
	text        []byte
	isTruncated bool // the text is the beginning of a record that is too long, or whose quote is never closed
}

// dialectFinder returns the dialect in which a stream reads its input, given the first bytes of that input. If
// isKnown is false, the dialect is a guess.
type dialectFinder func(start []byte) (_ *textreader.Dialect, isKnown bool)

// newDialectFinder returns a finder that uses a stream's plan. The plan is made from the first appends, so until then, the
// finder assumes that any text which may be CSV is CSV.
func (r *jobRun) newDialectFinder(ctx context.Context, id string) dialectFinder {
	src := r.spec.GetSource()
	in := processor.Input{Format: src.GetFormat(), Csv: src.GetCsv(), MaxRecordBytes: source.MaxRecordBytes(src)}
	isKnown := in.Format != pb.Format_FORMAT_UNSPECIFIED && in.Format != pb.Format_FORMAT_CSV || src.GetRecordStart() != ""

	return func(start []byte) (*textreader.Dialect, bool) {
		firstLine, _, _ := bytes.Cut(bytes.TrimSpace(bom.Trim(start)), []byte("\n"))
		mayBeCSV := in.Format == pb.Format_FORMAT_CSV || !bytes.HasPrefix(firstLine, []byte("{"))
		if !isKnown && mayBeCSV {
			if explained, err := rpc.ExplainJob(ctx, r.client, id); err == nil && explained.GetPlan() != nil {
				in.Format = explained.GetPlan().GetFormat()
				in.Csv = explained.GetPlan().GetCsv()
				isKnown = true
			}
		}

		assumed := in
		delimiter := source.MostFrequentDelimiter(firstLine)
		mayBeHeader := delimiter != "" && bytes.Count(firstLine, []byte(`"`))%2 == 0
		if !isKnown && mayBeCSV && mayBeHeader {
			assumed.Format = pb.Format_FORMAT_CSV
			if in.Csv.GetDelimiter() == "" {
				assumed.Csv = &pb.Csv{Delimiter: &delimiter}
			}
		}
		dialect, err := format.InputDialect(assumed)
		if err != nil || dialect.LinesEndInCR { // an append must end in a newline
			return &textreader.Dialect{}, false
		}
		return dialect, isKnown
	}
}

// batchCutter holds the input that has not been sent yet.
type batchCutter struct {
	findDialect  dialectFinder
	start        []byte // the first bytes of the input
	pending      []byte
	isInLongLine bool // the input up to the next newline is the rest of a line whose beginning has been sent
}

func (c *batchCutter) add(text []byte) {
	const startBytes = 4 << 10
	c.start = append(c.start, text[:min(len(text), startBytes-len(c.start))]...)
	if c.isInLongLine {
		var hasEnded bool
		_, text, hasEnded = bytes.Cut(text, []byte("\n"))
		c.isInLongLine = !hasEnded
	}
	c.pending = append(c.pending, text...)
}

// cut removes the next batch. The batch is empty if no record is complete. If isLast is true, no more input follows.
func (c *batchCutter) cut(isLast bool) inputBatch {
	dialect, isKnown := c.findDialect(c.start)
	size, _ := dialect.CompleteRecords(c.pending[:min(len(c.pending), api.MaxAppendBytes)], false)
	hasUnclosedQuote := false
	if size == 0 { // the first record is unfinished, too long, or has a quote that is never closed
		size = max(dialect.FirstRecordEnd(c.pending, isLast), 0)
		hasUnclosedQuote = size > 0 && dialect.FirstRecordEnd(c.pending[:size], false) < 0
	}
	if size == 0 && len(c.pending) >= api.MaxAppendBytes && !bytes.Contains(c.pending, []byte("\n")) {
		c.isInLongLine = true
		size = len(c.pending)
	}

	text := c.pending[:size]
	c.pending = c.pending[size:]
	if size > api.MaxAppendBytes || size > 0 && c.isInLongLine {
		return inputBatch{text: text[:api.MaxAppendBytes], isTruncated: true}
	}
	// Without the mark, the stream would take the next records for the rest of the quoted field. A guess is not enough,
	// because the mark makes a dead letter of what may be a line of plain text.
	return inputBatch{text: text, isTruncated: hasUnclosedQuote && isKnown && dialect.Format == textreader.CSV}
}

// end completes the last line of the input.
func (c *batchCutter) end() error {
	if len(c.pending) == 0 || bytes.HasSuffix(c.pending, []byte("\n")) {
		return nil
	}
	if err := c.checkLineEnds(); err != nil {
		return err
	}
	c.pending = append(c.pending, '\n')
	return nil
}

// checkLineEnds refuses an input whose lines end in carriage returns, because all of it would count as a single line.
func (c *batchCutter) checkLineEnds() error {
	isFirstLine := bytes.HasPrefix(c.pending, c.start) && !bytes.Contains(c.pending, []byte("\n"))
	if isFirstLine && bytes.ContainsRune(bytes.TrimSuffix(c.pending, []byte("\r")), '\r') {
		return errors.New(`its lines end in carriage returns, but a cluster needs newlines: pipe it through tr '\r' '\n'`)
	}
	return nil
}

// batchRecords divides its input into batches of whole records that each fit into an append. It keeps reading while the
// receiver is busy, until the next batch is full. It returns nil once it has sent all of the input.
func batchRecords(ctx context.Context, from io.Reader, findDialect dialectFinder, batches chan<- inputBatch) error {
	reads := readInBackground(ctx, from)
	ticks := time.Tick(appendInterval)
	cutter := &batchCutter{findDialect: findDialect}
	var next inputBatch
	var readErr error
	var isDue bool

	for ctx.Err() == nil {
		isFull := len(cutter.pending) >= api.MaxAppendBytes
		mustSend := isFull || readErr != nil
		if len(next.text) == 0 && len(cutter.pending) > 0 && (mustSend || isDue) {
			if err := cutter.checkLineEnds(); err != nil && isFull {
				return err
			}
			next = cutter.cut(readErr == io.EOF)
			isDue = false
			isFull = len(cutter.pending) >= api.MaxAppendBytes
		}

		// A nil channel disables its case.
		in, out := reads, batches
		switch {
		case len(next.text) == 0 && readErr == io.EOF:
			return nil
		case len(next.text) == 0 && readErr != nil:
			return readErr
		case len(next.text) == 0:
			out = nil
		case isFull || readErr != nil:
			in = nil
		}
		select {
		case read := <-in:
			cutter.add(read.text)
			readErr = read.err
			if readErr != io.EOF {
				continue
			}
			if err := cutter.end(); err != nil {
				return err
			}
		case out <- next:
			next = inputBatch{}
		case <-ticks:
			isDue = len(cutter.pending) > 0
		case <-ctx.Done():
		}
	}
	return ctx.Err()
}

// pipeRead is the result of one Read call.
type pipeRead struct {
	text []byte
	err  error
}

// readInBackground reads until an error. A read can't be cancelled, so the goroutine may be left behind.
func readInBackground(ctx context.Context, from io.Reader) <-chan pipeRead {
	reads := make(chan pipeRead)
	go func() {
		buffer := make([]byte, 256<<10)
		for err := error(nil); err == nil && ctx.Err() == nil; {
			var n int
			n, err = from.Read(buffer)
			if err == io.EOF {
				time.Sleep(endOfInputDelay)
			}
			select {
			case reads <- pipeRead{bytes.Clone(buffer[:n]), err}:
			case <-ctx.Done():
			}
		}
	}()
	return reads
}
