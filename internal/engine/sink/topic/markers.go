package topic

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/millrace/millrace/internal/engine/kafka"
	"github.com/millrace/millrace/internal/engine/sink"
)

// A new topic is asked for its ID up to creationPolls times, with creationPause in between.
const creationPolls, creationPause = 100, 100 * time.Millisecond

// Markers implements sink.Marked. It sees only the job's own marker, because topics are often shared.
func (k *Kafka) Markers(ctx context.Context) (sink.Markers, error) {
	if err := k.Check(ctx); err != nil {
		return sink.Markers{}, err
	}
	if err := k.nameMark(ctx, false); errors.Is(err, kerr.UnknownTopicOrPartition) {
		return sink.Markers{}, nil
	} else if err != nil {
		return sink.Markers{}, err
	}
	mark, err := k.Last(ctx)
	if err != nil {
		return sink.Markers{}, err
	}
	return sink.MarkersInMark(mark)
}

// nameMark sets Job for the sends of a bookmark. The name has the topic's ID, so a topic that is made again has no mark.
func (k *Kafka) nameMark(ctx context.Context, create bool) error {
	if k.Bookmark == "" {
		return nil
	}
	client, err := kafka.Connect(ctx, k.Network, k.To)
	if err != nil {
		return err
	}
	defer client.Close()
	topic := k.To.GetTopics()[0]
	request := &kmsg.MetadataRequest{Topics: []kmsg.MetadataRequestTopic{{Topic: &topic}}, AllowAutoTopicCreation: create}
	for polls := 1; ; polls++ {
		answer, err := request.RequestWith(ctx, client)
		if err != nil || len(answer.Topics) != 1 {
			return cmp.Or(err, errors.New("the brokers don't describe the topic"))
		}
		if err = kerr.ErrorForCode(answer.Topics[0].ErrorCode); err == nil {
			k.Job = fmt.Sprintf("%s-%.12x", k.Bookmark, sha256.Sum256(fmt.Append(nil, topic, answer.Topics[0].TopicID)))
			return nil
		}
		if mayAppear := create && kerr.IsRetriable(err) && polls < creationPolls; !mayAppear {
			return fmt.Errorf("the topic %s: %w", topic, err)
		}
		select {
		case <-time.After(creationPause):
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}
