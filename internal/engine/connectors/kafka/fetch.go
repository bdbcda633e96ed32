package kafka

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"slices"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/access/netpolicy"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// The size of a fetch starts at initialFetchBytes, and doubles up to maxFetchBytes. It starts small because many
// batches need only a few messages. Compressed messages can take far more memory than these sizes.
const initialFetchBytes, maxFetchBytes = 32 << 10, 512 << 10

// errEmptyFetch means that a broker's response had none of the wanted offsets.
var errEmptyFetch = errors.New("the broker sends no messages")

// NewClient returns a client for ReadOffsetRange. Unlike Connect, it doesn't test the connection first, because
// ReadOffsetRange reports all errors.
func NewClient(rules *netpolicy.Rules, spec *pb.Kafka) (*kgo.Client, error) {
	return newBrokerDialer(rules, spec).newClient()
}

// ReadOffsetRange returns the committed messages at the offsets [from, to) of a partition. After an error of the type
// *OffsetGap, the caller may continue with the messages that follow the gap.
//
// It sends its own fetch requests instead of using a consumer. A consumer would wait forever if the last offset has no
// message, and wouldn't notice if the topic was recreated under the same name.
func ReadOffsetRange(ctx context.Context, client *kgo.Client, p *workpb.Partition, from, to int64) iter.Seq2[[]*kgo.Record, error] {
	return func(yield func([]*kgo.Record, error) bool) {
		f := &rangeFetcher{
			client: client, partition: p, nextOffset: from, endOffset: to,
			nextFetchBytes: initialFetchBytes, decompressor: kgo.DefaultDecompressor(),
		}
		for f.nextOffset < to {
			messages, err := f.fetchWithRetries(ctx)
			if gap, is := errors.AsType[*OffsetGap](err); is {
				f.nextOffset = cmp.Or(gap.EndOffset, to)
			} else if err != nil {
				err = fmt.Errorf("read %s at offset %d: %w",
					PartitionName(p.Topic, p.Number), f.nextOffset, explainReadDenied(err, p.Topic))
				f.nextOffset = to // ends the loop
			}
			if !yield(messages, err) {
				return
			}
		}
	}
}

// rangeFetcher reads a range of offsets.
type rangeFetcher struct {
	client                *kgo.Client
	partition             *workpb.Partition
	nextOffset, endOffset int64
	nextFetchBytes        int32 // the size of the next fetch
	decompressor          kgo.Decompressor

	leaderBroker *kgo.Broker // nil until refreshLeader has succeeded
	topicID      [16]byte
}

// fetchWithRetries calls fetchOnce with retries. It retries long enough to survive a leader election.
func (f *rangeFetcher) fetchWithRetries(ctx context.Context) ([]*kgo.Record, error) {
	// The planner has seen the topic, so a broker that doesn't know it may only be behind.
	isRetryable := func(err error) bool {
		return isFailoverError(err) || errors.Is(err, kerr.UnknownTopicOrPartition) || err == errEmptyFetch
	}
	return retryDuringFailover(ctx, isRetryable, func() ([]*kgo.Record, error) {
		messages, err := f.fetchOnce(ctx)
		if err != nil {
			f.leaderBroker = nil
		}
		return messages, err
	})
}

// refreshLeader finds the partition's leader. It also checks that the topic is still the one in the plan.
func (f *rangeFetcher) refreshLeader(ctx context.Context) error {
	topics, err := fetchTopicMetadata(ctx, f.client, f.partition.Topic)
	if err != nil {
		return err
	}
	f.topicID = topics[f.partition.Topic].TopicID
	if FormatTopicID(f.topicID) != f.partition.TopicId {
		return &OffsetGap{Partition: f.partition}
	}
	for _, p := range topics[f.partition.Topic].Partitions {
		if p.Partition == f.partition.Number && p.Leader >= 0 {
			f.leaderBroker = f.client.Broker(int(p.Leader))
			return nil
		}
	}
	return kerr.LeaderNotAvailable
}

// fetchOnce returns the next messages, and moves past their offsets.
func (f *rangeFetcher) fetchOnce(ctx context.Context) ([]*kgo.Record, error) {
	response, err := f.sendFetchRequest(ctx)
	if err != nil {
		return nil, err
	}

	options := kgo.ProcessFetchPartitionOpts{
		Offset: f.nextOffset, IsolationLevel: kgo.ReadCommitted(), Topic: f.partition.Topic, Partition: f.partition.Number,
	}
	got, next := kgo.ProcessFetchPartition(options, response, f.decompressor, nil)
	if errors.Is(got.Err, kerr.OffsetOutOfRange) {
		return nil, f.diagnoseOffsetOutOfRange(ctx)
	}
	if got.Err != nil || next <= f.nextOffset {
		return nil, cmp.Or(got.Err, errEmptyFetch)
	}

	f.nextOffset = next
	f.nextFetchBytes = min(2*f.nextFetchBytes, maxFetchBytes)
	return slices.DeleteFunc(got.Records, func(m *kgo.Record) bool { return m.Offset >= f.endOffset }), nil
}

// sendFetchRequest sends one fetch request.
func (f *rangeFetcher) sendFetchRequest(ctx context.Context) (*kmsg.FetchResponseTopicPartition, error) {
	const readCommitted, firstVersionWithIDs = 1, 13
	if f.leaderBroker == nil {
		if err := f.refreshLeader(ctx); err != nil {
			return nil, err
		}
	}

	request := kmsg.NewPtrFetchRequest()
	wanted := kmsg.NewFetchRequestTopicPartition()
	wanted.Partition = f.partition.Number
	wanted.FetchOffset = f.nextOffset
	wanted.PartitionMaxBytes = f.nextFetchBytes
	request.ReplicaID = -1
	request.IsolationLevel = readCommitted
	request.MinBytes = 1
	request.MaxWaitMillis = 1000
	request.Topics = []kmsg.FetchRequestTopic{{
		Topic: f.partition.Topic, TopicID: f.topicID, Partitions: []kmsg.FetchRequestTopicPartition{wanted},
	}}

	response, err := request.RequestWith(ctx, f.leaderBroker)
	if err != nil {
		return nil, err
	}
	// An older broker identifies the topic only by its name, so check that the topic wasn't recreated meanwhile.
	if response.Version < firstVersionWithIDs {
		if err := f.refreshLeader(ctx); err != nil {
			return nil, err
		}
	}
	if len(response.Topics) == 0 || len(response.Topics[0].Partitions) == 0 {
		return nil, cmp.Or(kerr.ErrorForCode(response.ErrorCode), errEmptyFetch)
	}
	return &response.Topics[0].Partitions[0], nil
}

// diagnoseOffsetOutOfRange returns an error that explains why the next offset is missing from the partition.
func (f *rangeFetcher) diagnoseOffsetOutOfRange(ctx context.Context) error {
	starts, err := kadm.NewClient(f.client).ListStartOffsets(ctx, f.partition.Topic)
	start, _ := starts.Lookup(f.partition.Topic, f.partition.Number)
	if err = cmp.Or(err, start.Err); err != nil {
		return err
	}
	// If the offset isn't before the partition's start, it is past the end: the topic was truncated or recreated.
	if start.Offset <= f.nextOffset {
		return &OffsetGap{Partition: f.partition}
	}
	return &OffsetGap{Partition: f.partition, StartOffset: f.nextOffset, EndOffset: min(start.Offset, f.endOffset)}
}
