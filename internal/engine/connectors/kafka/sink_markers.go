package kafka

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/millrace/millrace/internal/engine/sink"
)

// After a topic is created, the brokers are polled for its ID up to creationPolls times, at intervals of
// creationPause.
const creationPolls, creationPause = 100, 100 * time.Millisecond

// Markers implements sink.Marked. It returns only the marker of the job's own bookmark, because many jobs often
// write to one topic.
func (k *Sink) Markers(ctx context.Context) (sink.Markers, error) {
	if err := k.Check(ctx); err != nil {
		return sink.Markers{}, err
	}
	client, err := Connect(ctx, k.Network, k.To)
	if err != nil {
		return sink.Markers{}, err
	}
	defer client.Close()
	if err := k.findTopic(ctx, client, false); errors.Is(err, kerr.UnknownTopicOrPartition) {
		return sink.Markers{}, nil
	} else if err != nil {
		return sink.Markers{}, err
	}
	offsets, err := k.Last(ctx)
	if err != nil {
		return sink.Markers{}, err
	}
	return sink.MarkersInOffsets(offsets)
}

// findTopic fails if the output topic is missing. For a job with a bookmark, it also sets k.Job, the name under
// which the committed offsets are stored. The name depends on the topic's ID, so a topic that was deleted and recreated starts
// without committed offsets.
func (k *Sink) findTopic(ctx context.Context, client *kgo.Client, create bool) error {
	topic := k.To.GetTopics()[0]
	for polls := 1; ; polls++ {
		id, err := topicID(ctx, client, topic, create)
		if err == nil && k.Bookmark != "" {
			k.Job = fmt.Sprintf("%s-%.12x", k.Bookmark, sha256.Sum256(fmt.Append(nil, topic, id)))
		}
		if mayAppear := create && kerr.IsRetriable(err) && polls < creationPolls; !mayAppear {
			return Denied(err, "Write on the topic "+topic+", and Create if it doesn't exist")
		}
		select {
		case <-time.After(creationPause):
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

// topicID returns a topic's ID. If create is true, it also asks the brokers to auto-create a missing topic.
func topicID(ctx context.Context, client *kgo.Client, topic string, create bool) (id [16]byte, err error) {
	request := &kmsg.MetadataRequest{Topics: []kmsg.MetadataRequestTopic{{Topic: &topic}}, AllowAutoTopicCreation: create}
	answer, err := request.RequestWith(ctx, client)
	if err != nil || len(answer.Topics) != 1 {
		return id, cmp.Or(err, errors.New("the brokers don't describe the topic"))
	}
	if err := kerr.ErrorForCode(answer.Topics[0].ErrorCode); err != nil {
		return id, fmt.Errorf("the topic %s: %w", topic, err)
	}
	return answer.Topics[0].TopicID, nil
}
