package kafka

import (
	"context"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/schema"
)

// maxSchemas limits how many schemas one writer may add to the schema registry.
const maxSchemas = 100

// checkRegistry fails if the job names a schema registry that this worker is not allowed to reach.
func (k *Sink) checkRegistry() error {
	if k.To.GetRegistry() == "" {
		return nil
	}
	_, err := NewRegistry(k.Network, k.To.GetRegistry())
	return err
}

// appendAvro appends a message for each row of a batch. It dead-letters the rows that Avro can't hold.
func (k *Sink) appendAvro(
	ctx context.Context, messages []*kgo.Record, batch arrow.RecordBatch, keyOf func(int) []byte,
) ([]*kgo.Record, error) {
	topic := k.To.GetTopics()[0]
	w, err := schema.NewAvroWriter(topic, batch)
	if err != nil {
		return nil, processor.Fatal("%v", err)
	}
	prefix, err := k.prefixOf(ctx, w.Schema)
	if err != nil {
		return nil, err
	}
	var values []byte
	for row := range int(batch.NumRows()) {
		start := len(values)
		if values, err = w.Append(append(values, prefix...), row); err == nil {
			messages = append(messages, &kgo.Record{Topic: topic, Key: keyOf(row), Value: values[start:]})
		} else if err := k.Reject(format.RowText(batch, row), err.Error()); err != nil {
			return nil, err
		}
	}
	return messages, nil
}

// prefixOf returns the bytes that precede each message with the given schema. A registry outage fails the commit,
// just as a broker outage does.
func (k *Sink) prefixOf(ctx context.Context, avro string) ([]byte, error) {
	if prefix := k.prefixes[avro]; prefix != nil {
		return prefix, nil
	}
	if len(k.prefixes) >= maxSchemas {
		return nil, processor.Fatal("the results have had %d different schemas: declare the last stage's columns", maxSchemas)
	}
	registry, err := NewRegistry(k.Network, k.To.GetRegistry())
	if err != nil {
		return nil, err
	}
	defer registry.Close()
	prefix, err := registry.Register(ctx, k.To.GetTopics()[0], avro)
	if err != nil {
		return nil, err
	}
	if k.prefixes == nil {
		k.prefixes = map[string][]byte{}
	}
	k.prefixes[avro] = prefix
	return prefix, nil
}
