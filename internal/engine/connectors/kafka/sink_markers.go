package kafka

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/millrace/millrace/internal/base/sleep"
	"github.com/millrace/millrace/internal/engine/sink"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// An incremental job leaves a marker in its output, which shows how far the job's bookmark has been committed there. A
// topic has no place for one, so the marker is part of the job's committed offsets in progressTopic.

// After a topic is created, the brokers are polled for its ID up to maxTopicCreationPolls times, at intervals of
// topicCreationPollInterval.
const maxTopicCreationPolls, topicCreationPollInterval = 100, 100 * time.Millisecond

// ReadMarkers implements sink.MarkerReader. It returns only the marker of the job's own bookmark, because many jobs
// often write to one topic.
func (s *Sink) ReadMarkers(ctx context.Context) (sink.BookmarkMarkers, error) {
	if err := s.Check(ctx); err != nil {
		return sink.BookmarkMarkers{}, err
	}
	client, err := Connect(ctx, s.NetworkRules, s.Spec)
	if err != nil {
		return sink.BookmarkMarkers{}, err
	}
	defer client.Close()

	if err := s.resolveTopicAndWriterID(ctx, client, false); errors.Is(err, kerr.UnknownTopicOrPartition) {
		return sink.BookmarkMarkers{}, nil
	} else if err != nil {
		return sink.BookmarkMarkers{}, err
	}

	offsets, err := s.LastOffsets(ctx)
	if err != nil {
		return sink.BookmarkMarkers{}, err
	}
	if len(offsets) > 0 {
		return sink.ParseOffsetMarkers(offsets)
	}

	// The marker isn't stored with the messages, so it can vanish without them.
	partitions, err := ListPartitions(ctx, client, s.Spec)
	hasBeenWritten := slices.ContainsFunc(partitions, func(p *workpb.Partition) bool { return mayHaveHadMessages(ctx, client, p) })
	return sink.BookmarkMarkers{MayHaveLostMarker: hasBeenWritten}, err
}

// mayHaveHadMessages reports whether a partition may ever have had a committed message. Aborted transactions use up
// offsets too, but only a user who may read the topic can tell them apart, and only until they are deleted.
func mayHaveHadMessages(ctx context.Context, client *kgo.Client, p *workpb.Partition) bool {
	if p.From > 0 {
		return true
	}
	for messages, err := range ReadOffsetRange(ctx, client, p, p.From, p.To) {
		if err != nil || len(messages) > 0 {
			return true
		}
	}
	return false
}

// resolveTopicAndWriterID fails if the output topic is missing. For a job with a bookmark, it also sets s.WriterID, the
// name under which the committed offsets are stored. The name depends on the topic's ID, so a topic that was deleted
// and recreated starts without committed offsets.
func (s *Sink) resolveTopicAndWriterID(ctx context.Context, client *kgo.Client, create bool) error {
	topic := s.Spec.GetTopics()[0]
	for polls := 1; ; polls++ {
		id, err := fetchOrCreateTopicID(ctx, client, topic, create)
		if err == nil && s.BookmarkPrefix != "" {
			s.WriterID = fmt.Sprintf("%s-%.12x", s.BookmarkPrefix, sha256.Sum256(fmt.Append(nil, topic, id)))
		}
		if mayAppear := create && kerr.IsRetriable(err) && polls < maxTopicCreationPolls; !mayAppear {
			return ExplainAccessDenied(err, "Write on the topic "+topic+", and Create if it doesn't exist")
		}
		if err := sleep.For(ctx, topicCreationPollInterval); err != nil {
			return err
		}
	}
}

// fetchOrCreateTopicID returns a topic's ID. If create is true, it also asks the brokers to auto-create a missing
// topic.
func fetchOrCreateTopicID(ctx context.Context, client *kgo.Client, topic string, create bool) (id [16]byte, err error) {
	request := &kmsg.MetadataRequest{Topics: []kmsg.MetadataRequestTopic{{Topic: &topic}}, AllowAutoTopicCreation: create}
	response, err := request.RequestWith(ctx, client)
	if err != nil || len(response.Topics) != 1 {
		return id, cmp.Or(err, errors.New("the brokers don't describe the topic"))
	}
	if err := kerr.ErrorForCode(response.Topics[0].ErrorCode); err != nil {
		return id, fmt.Errorf("the topic %s: %w", topic, err)
	}
	return response.Topics[0].TopicID, nil
}
