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

// messageMetadataColumns returns the names of the message metadata columns, such as the Kafka offset, that the first step
// reads; see format.KafkaMetadataColumns.
func messageMetadataColumns(plan *workpb.StreamStep) []string {
	if steps := slices.Concat(plan.GetRows(), plan.GetPartial()); len(steps) > 0 {
		return format.KafkaMetadataNames(steps[0].GetSql().GetColumns())
	}
	return nil
}

// messagesAsInputPart wraps a piece that consists of Kafka messages as an input part for the first step.
func messagesAsInputPart(p sources.Chunk, of *pb.Source) processor.Part {
	var err error
	if of.GetEncoding() != "" {
		p, err = decodeMessages(p, of)
	}
	return processor.Part{
		Name: p.DisplayName, UserPath: p.DisplayName, Offset: p.From, EstimatedBytes: int64(len(p.Text)), CSVHeaderNames: p.Columns, Messages: p.MessageEnds,
		OpenText: func(context.Context) (io.ReadCloser, error) { return io.NopCloser(bytes.NewReader(p.Text)), err },
	}
}

// bisectMessages cuts a piece of messages in two, like halves. If the piece is a single message, it sets the piece's
// start to that message's offset.
func bisectMessages(p sources.Chunk) (first, second []sources.Chunk) {
	size := 0
	for _, end := range p.MessageEnds[:len(p.MessageEnds)/2] {
		size += end.Bytes
	}
	if size == 0 {
		p.From = p.MessageEnds[0].Position - 1
		return []sources.Chunk{p}, nil
	}
	head, tail := p.SplitAtByte(size)
	return []sources.Chunk{head}, []sources.Chunk{tail}
}

// decodeMessages converts each message in a piece to UTF-8. This may change the messages' lengths.
func decodeMessages(p sources.Chunk, of *pb.Source) (sources.Chunk, error) {
	var text bytes.Buffer
	rest := p.Text
	ends := slices.Clone(p.MessageEnds)
	for i, end := range ends {
		message, err := source.NewUTF8Reader(bytes.NewReader(rest[:end.Bytes]), of)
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
	p.MessageEnds = ends
	return p, nil
}
