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

// This file handles chunks of Kafka messages. A message is one record even if it contains line breaks, so such a chunk
// stores the messages back to back in Text, and lists the length of each in MessageEnds. An entry's Position is the
// offset after its message.

// messageMetadataColumns returns the names of the message metadata columns, such as the Kafka offset, that the first
// step reads; see format.KafkaMetadataColumns.
func messageMetadataColumns(plan *workpb.StreamStep) []string {
	if steps := slices.Concat(plan.GetRows(), plan.GetPartial()); len(steps) > 0 {
		return format.KafkaMetadataNames(steps[0].GetSql().GetColumns())
	}
	return nil
}

// messagesAsInputPart wraps a chunk that consists of Kafka messages as input for the first step. A decoding error is
// returned when the step opens the input.
func messagesAsInputPart(chunk sources.Chunk, spec *pb.Source) processor.Part {
	var err error
	if spec.GetEncoding() != "" {
		chunk, err = decodeMessages(chunk, spec)
	}
	return processor.Part{
		Name: chunk.DisplayName, UserPath: chunk.DisplayName, Offset: chunk.From,
		EstimatedBytes: int64(len(chunk.Text)), CSVHeaderNames: chunk.Columns, Messages: chunk.MessageEnds,
		OpenText: func(context.Context) (io.ReadCloser, error) { return io.NopCloser(bytes.NewReader(chunk.Text)), err },
	}
}

// bisectMessages cuts a chunk of messages in two, for bisectChunks. A single message is returned as the first half,
// with From set to its exact offset, so that a dead letter identifies it.
func bisectMessages(chunk sources.Chunk) (first, second []sources.Chunk) {
	size := 0
	for _, end := range chunk.MessageEnds[:len(chunk.MessageEnds)/2] {
		size += end.Bytes
	}
	if size == 0 {
		chunk.From = chunk.MessageEnds[0].Position - 1
		return []sources.Chunk{chunk}, nil
	}
	head, tail := chunk.SplitAtByte(size)
	return []sources.Chunk{head}, []sources.Chunk{tail}
}

// decodeMessages converts each message in a chunk to UTF-8. This may change the messages' lengths.
func decodeMessages(chunk sources.Chunk, spec *pb.Source) (sources.Chunk, error) {
	var text bytes.Buffer
	rest := chunk.Text
	ends := slices.Clone(chunk.MessageEnds)
	for i, end := range ends {
		message, err := source.NewUTF8Reader(bytes.NewReader(rest[:end.Bytes]), spec)
		if err != nil {
			return chunk, err
		}
		size, err := text.ReadFrom(message)
		if err != nil {
			return chunk, err
		}
		rest = rest[end.Bytes:]
		ends[i].Bytes = int(size)
	}
	chunk.Text = text.Bytes()
	chunk.MessageEnds = ends
	return chunk, nil
}
