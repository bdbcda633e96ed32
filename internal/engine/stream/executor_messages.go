package stream

import (
	"bytes"
	"context"
	"io"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// envelopeColumns returns the names of the message metadata columns, such as the Kafka offset, that the first step
// reads; see format.EnvelopeColumns.
func envelopeColumns(plan *workpb.StreamStep) []string {
	if steps := slices.Concat(plan.GetRows(), plan.GetPartial()); len(steps) > 0 {
		return format.EnvelopeOf(steps[0].GetSql().GetColumns())
	}
	return nil
}

// messagePart wraps a piece that consists of Kafka messages as an input part for the first step.
func messagePart(p sources.Piece, of *pb.Source) processor.Part {
	var err error
	if of.GetEncoding() != "" {
		p, err = decodeMessages(p, of)
	}
	return processor.Part{
		Name: p.Name, Given: p.Name, Offset: p.From, Bytes: int64(len(p.Text)), Fields: p.Columns, Messages: p.Ends,
		Open: func(context.Context) (io.ReadCloser, error) { return io.NopCloser(bytes.NewReader(p.Text)), err },
	}
}

// bisectMessages cuts a piece of messages in two, like halves. If the piece is a single message, it sets the piece's
// start to that message's offset.
func bisectMessages(p sources.Piece) (first, second []sources.Piece) {
	size := 0
	for _, end := range p.Ends[:len(p.Ends)/2] {
		size += end.Bytes
	}
	if size == 0 {
		p.From = p.Ends[0].Position - 1
		return []sources.Piece{p}, nil
	}
	head, tail := p.Cut(size)
	return []sources.Piece{head}, []sources.Piece{tail}
}

// decodeMessages converts each message in a piece to UTF-8. This may change the messages' lengths.
func decodeMessages(p sources.Piece, of *pb.Source) (sources.Piece, error) {
	var text bytes.Buffer
	rest := p.Text
	ends := slices.Clone(p.Ends)
	for i, end := range ends {
		message, err := source.Decoded(bytes.NewReader(rest[:end.Bytes]), of)
		if err != nil {
			return p, err
		}
		size, err := text.ReadFrom(message)
		if err != nil {
			return p, err
		}
		rest = rest[end.Bytes:]
		ends[i].Bytes = int(size)
	}
	p.Text = text.Bytes()
	p.Ends = ends
	return p, nil
}
