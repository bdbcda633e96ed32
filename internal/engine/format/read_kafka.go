package format

import (
	"bytes"
	"cmp"
	"context"
	"io"
	"iter"
	"slices"

	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// The names of the columns that describe a Kafka message.
const (
	KafkaKeyColumn       = "kafka_key"
	KafkaTimeColumn      = "kafka_time"
	KafkaTopicColumn     = "kafka_topic"
	KafkaPartitionColumn = "kafka_partition"
	KafkaOffsetColumn    = "kafka_offset"
	KafkaHeadersColumn   = "kafka_headers"
	// TombstoneColumn is a column that is true for a message without a value. A query gets such messages only if it
	// uses this column.
	TombstoneColumn = "kafka_tombstone"
)

// KafkaMetadataColumns returns the columns that describe a Kafka message. The caller may change them.
func KafkaMetadataColumns() []*workpb.Column {
	return []*workpb.Column{
		{Name: KafkaKeyColumn, Type: "VARCHAR"}, {Name: KafkaTimeColumn, Type: textreader.TimestampTZ}, {Name: KafkaTopicColumn, Type: "VARCHAR"},
		{Name: KafkaPartitionColumn, Type: "BIGINT"}, {Name: KafkaOffsetColumn, Type: "BIGINT"}, {Name: KafkaHeadersColumn, Type: "MAP(VARCHAR, VARCHAR)"},
		{Name: TombstoneColumn, Type: "BOOLEAN"},
	}
}

func hasKafkaMessages(part processor.Part) bool {
	return len(part.Messages) > 0 || part.FetchMessages != nil
}

// KafkaMetadataNames returns the names of the given columns that describe a Kafka message (see KafkaMetadataColumns).
func KafkaMetadataNames(columns []*workpb.Column) (names []string) {
	for _, c := range KafkaMetadataColumns() {
		if FindColumn(columns, c.GetName()) != nil {
			names = append(names, c.GetName())
		}
	}
	return names
}

// fetchMessageBlocks is like ReadTextBlocks, for a part whose messages must still be fetched from Kafka.
func fetchMessageBlocks(
	ctx context.Context, part processor.Part, maxRecordBytes int64, kafkaColumns []string, buffer func() []byte,
) iter.Seq2[textreader.Block, error] {
	return func(yield func(textreader.Block, error) bool) {
		isTooLong := func(m textreader.Message) bool { return int64(m.Bytes-1) > maxRecordBytes }
		for fetched, err := range part.FetchMessages(ctx, kafkaColumns) {
			if i := slices.IndexFunc(fetched.Messages, isTooLong); i >= 0 {
				err = processor.Fatal("the message%s is longer than %d bytes: raise the job's source.max_record_bytes",
					FormatPosition(part.Name, fetched.Messages[i].Position-1), maxRecordBytes)
			}
			if err != nil {
				yield(textreader.Block{}, err)
				return
			}
			if !yieldMessageBlocks(ctx, bytes.NewReader(fetched.Text), fetched.Messages, buffer, yield) {
				return
			}
		}
	}
}

// yieldMessageBlocks is like ReadTextBlocks, for the text of fetched messages. It reports whether the consumer wants
// more blocks.
func yieldMessageBlocks(
	ctx context.Context,
	text io.Reader,
	messages []textreader.Message,
	buffer func() []byte,
	yield func(textreader.Block, error) bool,
) bool {
	for len(messages) > 0 {
		// Take as many messages as fit into the buffer, but at least one.
		block := buffer()
		n := 1
		size := messages[0].Bytes
		for ; n < len(messages) && size+messages[n].Bytes <= len(block); n++ {
			size += messages[n].Bytes
		}
		if size > len(block) {
			block = make([]byte, size)
		}

		_, err := io.ReadFull(text, block[:size])
		if err = cmp.Or(err, ctx.Err()); !yield(textreader.Block{Text: block[:size], Messages: messages[:n]}, err) || err != nil {
			return false
		}
		messages = messages[n:]
	}
	return true
}
