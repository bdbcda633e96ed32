package kafka

import (
	"cmp"
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"maps"
	"path"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// zeroTopicID is the ID that every topic has on brokers older than Kafka 2.8.
const zeroTopicID = "00000000000000000000000000000000"

// FormatTopicID formats a topic's ID for Partition.topic_id.
func FormatTopicID(id [16]byte) string { return hex.EncodeToString(id[:]) }

// PartitionName returns a partition's name for users, such as clicks/0.
func PartitionName(topic string, number int32) string { return topic + "/" + strconv.Itoa(int(number)) }

// PartitionKey identifies a partition independently of the brokers' addresses. It consists of the PartitionName, a
// slash, and the topic's ID.
func PartitionKey(p *workpb.Partition) string {
	return PartitionName(p.GetTopic(), p.GetNumber()) + "/" + p.GetTopicId()
}

// parsePartitionKey reverses PartitionKey.
func parsePartitionKey(key string) (topic string, number int32, id string) {
	topic, rest, _ := strings.Cut(key, "/")
	n, _ := strconv.ParseInt(path.Dir(rest), 10, 32)
	return topic, int32(n), path.Base(rest)
}

// ListPartitions returns the partitions that a job reads, in order. Each partition's range of offsets ends before the
// first transaction that is still open.
func ListPartitions(ctx context.Context, client *kgo.Client, spec *pb.Kafka) ([]*workpb.Partition, error) {
	partitions, err := retryDuringFailover(ctx, isFailoverError, func() ([]*workpb.Partition, error) {
		return listPartitionsOnce(ctx, client, spec)
	})
	if err != nil {
		return nil, fmt.Errorf("list the partitions of %s: %w", strings.Join(spec.GetTopics(), ", "), err)
	}
	return partitions, nil
}

func listPartitionsOnce(ctx context.Context, client *kgo.Client, spec *pb.Kafka) (partitions []*workpb.Partition, _ error) {
	ids, err := fetchTopicIDs(ctx, client, spec)
	if err != nil {
		return nil, err
	}

	// Offsets don't carry a topic's ID, so read the IDs before and after them.
	admin := kadm.NewClient(client)
	starts, startsErr := admin.ListStartOffsets(ctx, spec.GetTopics()...)
	ends, endsErr := admin.ListCommittedOffsets(ctx, spec.GetTopics()...)
	idsAfter, err := fetchTopicIDs(ctx, client, spec)
	startsFilterErr := dropUnselectedPartitions(spec, starts)
	endsFilterErr := dropUnselectedPartitions(spec, ends)
	if err = cmp.Or(err, startsErr, endsErr, startsFilterErr, endsFilterErr); err != nil {
		return nil, err
	}
	// A topic was recreated in the meantime, so the offsets may belong to either the old or the new topic.
	if !maps.Equal(ids, idsAfter) {
		return nil, errors.New("a topic was deleted and recreated while its offsets were being listed")
	}

	starts.Each(func(o kadm.ListedOffset) {
		end := max(ends[o.Topic][o.Partition].Offset, o.Offset)
		partitions = append(partitions, &workpb.Partition{
			Topic: o.Topic, TopicId: ids[o.Topic], Number: o.Partition, From: o.Offset, To: end,
		})
	})
	if len(partitions) == 0 {
		return nil, errors.New("the brokers report no partitions")
	}
	slices.SortFunc(partitions, func(a, b *workpb.Partition) int {
		return cmp.Or(cmp.Compare(a.Topic, b.Topic), cmp.Compare(a.Number, b.Number))
	})
	return partitions, nil
}

// dropUnselectedPartitions drops the partitions that a job doesn't read, and returns the first error among the
// remaining partitions.
func dropUnselectedPartitions(spec *pb.Kafka, offsets kadm.ListedOffsets) error {
	if wanted := spec.GetPartitions(); len(wanted) > 0 {
		for _, partitions := range offsets {
			maps.DeleteFunc(partitions, func(number int32, _ kadm.ListedOffset) bool {
				// Keep partition -1, which carries the topic's error.
				return number >= 0 && !slices.Contains(wanted, uint32(number))
			})
		}
	}
	return offsets.Error()
}

// fetchTopicIDs returns the ID of each topic. It fails if a topic lacks a partition that the job names.
func fetchTopicIDs(ctx context.Context, client *kgo.Client, spec *pb.Kafka) (map[string]string, error) {
	topics, err := fetchTopicMetadata(ctx, client, spec.GetTopics()...)
	ids := map[string]string{}
	for name, topic := range topics {
		ids[name] = FormatTopicID(topic.TopicID)
		for _, number := range spec.GetPartitions() {
			if n := len(topic.Partitions); int64(number) >= int64(n) {
				return nil, processor.Fatal("source.kafka.partitions has %d, but the partitions of the topic %s are 0 to %d",
					number, name, n-1)
			}
		}
	}
	return ids, err
}

// fetchTopicMetadata asks a broker about topics. It avoids package kadm, whose cache could return the ID of a deleted
// topic.
func fetchTopicMetadata(ctx context.Context, client *kgo.Client, names ...string) (map[string]kmsg.MetadataResponseTopic, error) {
	request := kmsg.NewPtrMetadataRequest()
	for _, name := range names {
		request.Topics = append(request.Topics, kmsg.MetadataRequestTopic{Topic: &name})
	}
	response, err := request.RequestWith(ctx, client)
	if err != nil {
		return nil, err
	}
	topics := map[string]kmsg.MetadataResponseTopic{}
	for _, topic := range response.Topics {
		name := *cmp.Or(topic.Topic, new(""))
		if err := kerr.ErrorForCode(topic.ErrorCode); err != nil {
			return nil, explainReadDenied(err, name)
		}
		topics[name] = topic
	}
	return topics, nil
}

// PartitionOffsets maps each PartitionKey to the next offset to read.
type PartitionOffsets map[string]int64

// FirstOffsetsAfter returns the offset of each partition's first message after the given time. If a partition has no
// such message, its end offset is used.
func FirstOffsetsAfter(
	ctx context.Context, client *kgo.Client, spec *pb.Kafka, partitions []*workpb.Partition, at time.Time,
) (PartitionOffsets, error) {
	first, err := retryDuringFailover(ctx, isFailoverError, func() (kadm.ListedOffsets, error) {
		first, err := kadm.NewClient(client).ListOffsetsAfterMilli(ctx, max(at.UnixMilli(), 0), spec.GetTopics()...)
		return first, cmp.Or(err, dropUnselectedPartitions(spec, first))
	})
	if err != nil {
		return nil, fmt.Errorf("find the first messages of %s: %w", strings.Join(spec.GetTopics(), ", "), err)
	}
	offsets := PartitionOffsets{}
	for _, p := range partitions {
		offsets[PartitionKey(p)] = min(max(first[p.Topic][p.Number].Offset, p.From), p.To)
	}
	return offsets, nil
}

// hasTopic reports whether o has offsets for a partition's topic. If the name matches but the ID doesn't, the topic was
// deleted and recreated.
func (o PartitionOffsets) hasTopic(p *workpb.Partition) (hasSameID, hasSameName bool) {
	for key := range o {
		if known, _, id := parsePartitionKey(key); known == p.Topic {
			hasSameName = true
			if id == p.TopicId {
				return true, true
			}
		}
	}
	return false, hasSameName
}

// checkTopicsOverlap fails if o has offsets for some topics, but for none of the given names. Reading the named topics
// might then repeat messages that were already read. Keys of o that don't identify a partition are ignored.
func (o PartitionOffsets) checkTopicsOverlap(names []string) error {
	var other string
	for key := range o {
		if topic, _, id := parsePartitionKey(key); slices.Contains(names, topic) {
			return nil
		} else if len(id) == len(zeroTopicID) && strings.Count(key, "/") == 2 {
			other = max(other, topic)
		}
	}
	if other == "" {
		return nil
	}
	return processor.FailWithNote(pb.OutcomeClass_OUTCOME_CLASS_FATAL, note.TopicsDiffer.New("topic", other))
}

// ResumeOffset returns the offset at which to continue reading a partition. If unread messages have been deleted, it
// also returns an OffsetGap that describes them.
func (o PartitionOffsets) ResumeOffset(p *workpb.Partition) (int64, *OffsetGap) {
	switch at, known := o[PartitionKey(p)]; {
	case !known:
		if hasSameID, hasSameName := o.hasTopic(p); hasSameName && !hasSameID {
			return p.From, &OffsetGap{Partition: p}
		}
		return p.From, nil
	case at < p.From:
		return p.From, &OffsetGap{Partition: p, StartOffset: at, EndOffset: p.From}
	// The saved offset is past the partition's end. If the broker has no topic IDs, this is the only sign that the
	// topic was recreated.
	case at > p.To && p.TopicId == zeroTopicID:
		return p.From, &OffsetGap{Partition: p}
	case at > p.To:
		return p.To, &OffsetGap{Partition: p}
	default:
		return at, nil
	}
}

// OffsetGap describes messages that were deleted before a job read them.
type OffsetGap struct {
	Partition *workpb.Partition
	// The offsets [StartOffset, EndOffset) were deleted. Both are 0 if the topic was recreated or truncated.
	StartOffset, EndOffset int64
}

// FailureNote returns the note to show if a job fails because of the gap.
func (g *OffsetGap) FailureNote() *pb.Note {
	if g.EndOffset == 0 {
		return note.TopicReplaced.New("topic", g.Partition.Topic)
	}
	return note.MessagesGone.New("first", fmt.Sprint(g.StartOffset), "last", fmt.Sprint(g.EndOffset-1),
		"partition", PartitionName(g.Partition.Topic, g.Partition.Number))
}

// SkippedNote returns the note to show if a job skips the gap and continues.
func (g *OffsetGap) SkippedNote() *pb.Note {
	if g.EndOffset == 0 {
		return note.SkippedMessages.New("messages", "any unread messages of the earlier topic "+g.Partition.Topic)
	}
	return note.SkippedMessages.New("messages", fmt.Sprintf("the offsets %d to %d of %s",
		g.StartOffset, g.EndOffset-1, PartitionName(g.Partition.Topic, g.Partition.Number)))
}

func (g *OffsetGap) Error() string { return g.FailureNote().GetText() }
