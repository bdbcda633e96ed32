package format

import (
	"cmp"
	"context"
	"io"
	"slices"

	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/reader"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// The names of the columns that describe a Kafka message.
const (
	KafkaKey       = "kafka_key"
	KafkaTime      = "kafka_time"
	KafkaTopic     = "kafka_topic"
	KafkaPartition = "kafka_partition"
	KafkaOffset    = "kafka_offset"
	KafkaHeaders   = "kafka_headers"
)

var envelopeColumns = []*workpb.Column{
	{Name: KafkaKey, Type: "VARCHAR"}, {Name: KafkaTime, Type: reader.TimestampTZ}, {Name: KafkaTopic, Type: "VARCHAR"},
	{Name: KafkaPartition, Type: "BIGINT"}, {Name: KafkaOffset, Type: "BIGINT"}, {Name: KafkaHeaders, Type: "MAP(VARCHAR, VARCHAR)"},
}

// EnvelopeColumns returns the columns that describe a Kafka message.
func EnvelopeColumns() []*workpb.Column { return slices.Clone(envelopeColumns) }

func hasMessages(part processor.Part) bool { return len(part.Messages) > 0 }

// messageBlocks is Blocks for a text of messages.
func messageBlocks(ctx context.Context, text io.Reader, messages []reader.Message, buffer func() []byte, yield func(reader.Block, error) bool) {
	for len(messages) > 0 {
		memory, n, size := buffer(), 1, messages[0].Bytes
		for ; n < len(messages) && size+messages[n].Bytes <= len(memory); n++ {
			size += messages[n].Bytes
		}
		if size > len(memory) {
			memory = make([]byte, size)
		}
		_, err := io.ReadFull(text, memory[:size])
		if err = cmp.Or(err, ctx.Err()); !yield(reader.Block{Text: memory[:size], Messages: messages[:n]}, err) || err != nil {
			return
		}
		messages = messages[n:]
	}
}
