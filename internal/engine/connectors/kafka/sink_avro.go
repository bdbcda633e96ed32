package kafka

import (
	"context"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/schema"
	"github.com/millrace/millrace/internal/engine/processor"
)

// maxSchemasPerWriter limits how many schemas one writer may add to the schema registry.
const maxSchemasPerWriter = 100

// checkRegistryAllowed fails if the job names a schema registry that this worker is not allowed to reach.
func (s *Sink) checkRegistryAllowed() error {
	if s.Spec.GetRegistry() == "" {
		return nil
	}
	_, err := NewSchemaRegistry(s.NetworkRules, s.Spec.GetRegistry())
	return err
}

// appendAvroMessages appends a message for each row of a batch, which consists of the schema's registry ID and the row
// in Avro. It dead-letters the rows that Avro can't represent.
func (s *Sink) appendAvroMessages(
	ctx context.Context, messages []*kgo.Record, batch arrow.RecordBatch, keyOf func(int) []byte,
) ([]*kgo.Record, error) {
	topic := s.Spec.GetTopics()[0]
	w, err := schema.NewAvroWriter(topic, batch)
	if err != nil {
		return nil, processor.Fatal("%v", err)
	}
	prefix, err := s.registerSchemaOnce(ctx, w.SchemaJSON)
	if err != nil {
		return nil, err
	}

	var values []byte // one buffer for the values of all messages
	for row := range int(batch.NumRows()) {
		start := len(values)
		if values, err = w.AppendRow(append(values, prefix...), row); err == nil {
			messages = append(messages, &kgo.Record{Topic: topic, Key: keyOf(row), Value: values[start:]})
		} else if err := s.Reject(format.FormatRowAsJSON(batch, row), err.Error()); err != nil {
			return nil, err
		}
	}
	return messages, nil
}

// registerSchemaOnce returns the bytes that precede each message with the given schema. A registry outage fails the
// commit, just as a broker outage does.
func (s *Sink) registerSchemaOnce(ctx context.Context, avro string) ([]byte, error) {
	if prefix := s.idPrefixesBySchema[avro]; prefix != nil {
		return prefix, nil
	}
	if len(s.idPrefixesBySchema) >= maxSchemasPerWriter {
		return nil, processor.Fatal("the results have had %d different schemas: declare the last stage's columns", maxSchemasPerWriter)
	}

	registry, err := NewSchemaRegistry(s.NetworkRules, s.Spec.GetRegistry())
	if err != nil {
		return nil, err
	}
	defer registry.Close()
	prefix, err := registry.RegisterAvroSchema(ctx, s.Spec.GetTopics()[0], avro)
	if err != nil {
		return nil, err
	}

	if s.idPrefixesBySchema == nil {
		s.idPrefixesBySchema = map[string][]byte{}
	}
	s.idPrefixesBySchema[avro] = prefix
	return prefix, nil
}
