package sources

import (
	"bytes"
	"context"
	"maps"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// appendReader puts the parts that an appendParser finds into the buffer.
type appendReader struct {
	*recordSplitter
	parser       appendParser
	lastProducer string
}

func newAppendReader(format TextFormat, position int64, to *Buffer) *appendReader {
	producers := map[string]ProducerState{}
	maps.Copy(producers, format.Producers)
	splitter := &recordSplitter{format: format, fragmentID: stdinFragment, displayName: stdinFragment, buffer: to, position: position}
	return &appendReader{recordSplitter: splitter, parser: appendParser{format: format, producers: producers}}
}

// readMessage reads a message that has text, or that stands for damaged input.
func (r *appendReader) readMessage(ctx context.Context, m InputMessage) error {
	switch {
	case m.SkippedBytes > 0:
		return r.skip(ctx, m.SkippedBytes, SkippedInput{Note: note.SkippedDamage.New("records", m.SkippedRecords)})
	case m.Append == nil:
		return r.putText(ctx, m.Text)
	case r.position == 0 && r.format.Format == textreader.CSV && !m.Append.GetTruncated():
		rest, err := r.readFirstHeader(ctx, m.Text)
		if err != nil || len(rest) == 0 {
			return err
		}
		return r.readAppend(ctx, rest, m.Append)
	}
	return r.readAppend(ctx, m.Text, m.Append)
}

// readFirstHeader reads the stream's preamble and header, which may take several appends. It returns the text after them.
func (r *appendReader) readFirstHeader(ctx context.Context, text []byte) (rest []byte, _ error) {
	size, header := r.format.ScanHeader(slices.Concat(r.pendingText, text), false)
	if size < 0 {
		if wholeBytes, _ := r.format.CompleteRecords(text, false); wholeBytes < len(text) && r.format.SkipLines == 0 {
			return text, nil // it ends in an open quote, so a later append has the header
		}
		return nil, r.putText(ctx, text)
	}
	size -= len(r.pendingText)
	if err := r.putText(ctx, text[:size]); err != nil || header == nil {
		return text[size:], err
	}

	state := ProducerState{Columns: strings.Join(headerNames(&r.format.Dialect, header), nameSeparator)}
	r.parser.producers[firstHeaderKey] = state
	return text[size:], r.skip(ctx, 0, SkippedInput{Producers: map[string]ProducerState{firstHeaderKey: state}})
}

func (r *appendReader) readAppend(ctx context.Context, text []byte, info *workpb.AppendInfo) error {
	producer := info.GetProducer()
	if producer != r.lastProducer {
		if err := r.flush(ctx); err != nil {
			return err
		}
	}
	r.lastProducer = producer

	state := r.parser.producers[producer]
	for _, part := range r.parser.parse(text, info) {
		var skipped SkippedInput
		if part.state != state {
			state = part.state
			skipped.Producers = map[string]ProducerState{producer: state}
		}

		var err error
		switch {
		case part.hasRecords:
			r.columns = r.parser.chunkColumns(state)
			err = r.putRecords(ctx, part.text, info)
		case len(part.text) > 0, skipped.Producers != nil:
			err = r.skipText(ctx, part.text, part.rejection, skipped)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// putRecords delivers an append's records. A record of several lines may continue in the next append, because a client
// can't tell when it is complete. If another producer came in between, its rest is a dead letter.
func (r *appendReader) putRecords(ctx context.Context, text []byte, info *workpb.AppendInfo) error {
	pattern := r.format.RecordStartPattern
	if pattern == nil || info.GetFromPosition() == 0 || len(r.pendingText) > 0 || r.oversizedRecord != nil {
		return r.putText(ctx, text)
	}

	size := 0
	for line := range bytes.Lines(text) {
		if pattern.Match(textreader.TrimLineEnd(line)) {
			break
		}
		size += len(line)
	}
	if size > 0 {
		if err := r.skipText(ctx, text[:size], reasonContinuesRecord, SkippedInput{}); err != nil {
			return err
		}
	}
	return r.putText(ctx, text[size:])
}

func (r *appendReader) putText(ctx context.Context, text []byte) error {
	records, from := r.appendText(text)
	return r.deliverRecords(ctx, records, from)
}

// flush delivers the record that is waiting for more lines, if there is one.
func (r *appendReader) flush(ctx context.Context) error {
	records, from := r.takeRemainder()
	return r.deliverRecords(ctx, records, from)
}

// skipText moves past text, which becomes a dead letter if it has a rejection.
func (r *appendReader) skipText(ctx context.Context, text []byte, rejection string, piece SkippedInput) error {
	if rejection != "" && len(bytes.TrimSpace(text)) > 0 {
		piece.DeadLetter = format.NewBadRecord(r.displayName, r.position+int64(len(r.pendingText)), text, rejection)
	}
	return r.skip(ctx, int64(len(text)), piece)
}

func (r *appendReader) skip(ctx context.Context, size int64, piece SkippedInput) error {
	if err := r.flush(ctx); err != nil {
		return err
	}
	r.position += size
	piece.To = r.position
	return r.buffer.putSkipped(ctx, r.newChunk(nil, piece.To, piece.To), piece)
}
