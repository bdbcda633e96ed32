package kafka

import (
	"cmp"
	"context"
	"slices"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// If a topic has a schema registry, its messages are converted to JSON. So the topic is planned like a JSON input,
// except that the columns come from the schemas instead of a guess.

// columnsFromRegistry returns the columns of the topics' latest schemas, and of the schemas of sampled messages.
func (in *topicSource) columnsFromRegistry(ctx context.Context, sample []*kgo.Record) ([]*workpb.Column, error) {
	spec := in.spec.GetKafka()
	decoder, err := newDecoder(in.env.Network, spec, 0)
	if err != nil {
		return nil, err
	}
	defer decoder.Close()

	var columns []*workpb.Column
	var firstBadMessage error
	for _, topic := range spec.GetTopics() {
		messages := slices.DeleteFunc(slices.Clone(sample), func(m *kgo.Record) bool { return m.Topic != topic || len(m.Value) == 0 })
		schemas, badMessage, err := decoder.CollectTopicSchemas(ctx, topic, messages)
		if err != nil {
			return nil, err
		}
		for _, s := range schemas {
			columns, _ = s.ExtendColumns(columns)
		}
		firstBadMessage = cmp.Or(firstBadMessage, badMessage)
	}

	if len(columns) == 0 && firstBadMessage != nil {
		return nil, processor.Fatal("no schema is known for %s: %v", in.joinTopicNames(), firstBadMessage)
	}
	return columns, nil
}

// fetchNewestMessages returns the last messages of some partitions.
func (in *topicSource) fetchNewestMessages(ctx context.Context) ([]*kgo.Record, error) {
	spec := in.spec.GetKafka()
	client, err := Connect(ctx, in.env.Network, spec)
	if err != nil {
		return nil, err
	}
	defer client.Close()

	partitions, err := ListPartitions(ctx, client, spec)
	if err != nil {
		return nil, err
	}

	for _, partition := range partitions {
		partition.From = max(partition.From, partition.To-newestOffsetsToSample)
	}
	sample, err := in.sampleTopics(ctx, client, partitions)
	if err != nil {
		return nil, err
	}
	return sample.messages, nil
}
