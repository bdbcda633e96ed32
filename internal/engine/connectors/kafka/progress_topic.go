package kafka

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/millrace/millrace/internal/engine/processor"
)

// This file creates the topic that stores the jobs' progress, and checks that Kafka keeps its messages. A job whose
// progress has expired looks like a new job, and would send its results again.

// progressTopic is the name of the compacted topic that stores each job's committed offsets. The offsets consist of a
// small head, which changes with each commit, and an optional large base, which rarely does; see sink.SplitOffsets. The
// head is stored under the key WriterID. The base is cut into chunks with the keys WriterID/0, WriterID/1 and so on,
// which the headers of the head's message list.
const progressTopic = "millrace-progress"

// progressTopicPermissions are the permissions that a writer needs on the progress topic.
const progressTopicPermissions = "Read and Write on the topic " + progressTopic

// errNoProgressTopic means that a broker doesn't know the progress topic. Before Fence, it may not exist yet.
var errNoProgressTopic = errors.New("the topic is missing")

// createProgressTopic creates the progress topic, unless it exists. It checks for the topic first, because few users
// have permission to create topics. It asks for small segments, because every job reads the whole topic when it starts,
// and Kafka compacts only closed segments. Some hosted services refuse the segment setting.
func createProgressTopic(ctx context.Context, client *kgo.Client, outputTopic string) error {
	_, err := fetchOrCreateTopicID(ctx, client, progressTopic, false)
	if !errors.Is(err, kerr.UnknownTopicOrPartition) {
		return ExplainAccessDenied(err, progressTopicPermissions)
	}

	for _, replicas := range progressReplicationFactors(ctx, client, outputTopic) {
		for _, config := range []map[string]*string{
			{"cleanup.policy": new("compact"), "segment.bytes": new("16777216"), "delete.retention.ms": new("3600000")},
			{"cleanup.policy": new("compact")},
		} {
			_, err = kadm.NewClient(client).CreateTopic(ctx, 1, replicas, config, progressTopic)
			if err == nil || errors.Is(err, kerr.TopicAlreadyExists) {
				return nil
			}
		}
	}

	if errors.Is(err, kerr.TopicAuthorizationFailed) || errors.Is(err, kerr.PolicyViolation) {
		return processor.Fatal("the topic %s is missing, and the user may not create it: ask Kafka's administrator to create it with cleanup.policy=compact",
			progressTopic)
	}
	return fmt.Errorf("create the topic %s: %w", progressTopic, err)
}

// progressReplicationFactors returns the replication factors to try for a new progress topic. The brokers' default comes
// last, because it is 1 unless an operator has changed it, and the loss of that one broker would stop all jobs that
// write. The topic gets three replicas, like Kafka's own topic for transactions, or more if the output has more.
func progressReplicationFactors(ctx context.Context, client *kgo.Client, outputTopic string) []int16 {
	const usual, brokersDefault = 3, -1
	topics, _ := fetchTopicMetadata(ctx, client, outputTopic) // after an error, the output counts as unreplicated
	if partitions := topics[outputTopic].Partitions; len(partitions) > 0 && len(partitions[0].Replicas) > 1 {
		ofOutput := int16(len(partitions[0].Replicas))
		return []int16{max(usual, ofOutput), ofOutput, brokersDefault}
	}
	return []int16{usual, brokersDefault}
}

// listProgressOffsets returns the range of offsets in the progress topic's first partition. It fails if the topic isn't
// compacted.
func listProgressOffsets(ctx context.Context, client *kgo.Client) (start, end int64, _ error) {
	admin := kadm.NewClient(client)
	start, err := listProgressOffset(ctx, admin.ListStartOffsets)
	if errors.Is(err, kerr.UnknownTopicOrPartition) {
		return 0, 0, fmt.Errorf("%w: %w", errNoProgressTopic, err)
	} else if err != nil {
		return 0, 0, err
	}
	end, err = listProgressOffset(ctx, admin.ListEndOffsets)
	if err != nil {
		return 0, 0, err
	}
	return start, end, checkProgressTopicCompacted(ctx, client, start)
}

func listProgressOffset(ctx context.Context, list func(context.Context, ...string) (kadm.ListedOffsets, error)) (int64, error) {
	return retryDuringFailover(ctx, isFailoverError, func() (int64, error) {
		offsets, err := list(ctx, progressTopic)
		return offsets[progressTopic][0].Offset, cmp.Or(err, offsets.Error())
	})
}

// checkProgressTopicCompacted fails if Kafka may delete a job's last progress. If the user may not read the topic's
// configuration, it relies on the topic's start offset, which retention advances but compaction doesn't.
func checkProgressTopicCompacted(ctx context.Context, client *kgo.Client, startOffset int64) error {
	switch policy, err := fetchTopicSetting(ctx, client, progressTopic, "cleanup.policy"); {
	case err != nil:
		return err
	case policy == "" && startOffset > 0:
		return processor.Fatal("Kafka has deleted messages of the topic %s, so jobs could repeat their output: "+
			"ask Kafka's administrator to set cleanup.policy=compact on it, and to give the user the right DescribeConfigs on it, "+
			"so that Millrace can verify the setting", progressTopic)
	case policy != "" && policy != "compact":
		return processor.Fatal("the topic %s has cleanup.policy=%.40s, so Kafka would delete the progress of jobs, "+
			"and they could repeat their output: ask Kafka's administrator to set cleanup.policy=compact on it", progressTopic, policy)
	}
	return nil
}

// fetchTopicSetting returns one value of a topic's configuration, or "" if the brokers don't reveal it.
func fetchTopicSetting(ctx context.Context, client *kgo.Client, topic, key string) (string, error) {
	described, err := retryDuringFailover(ctx, isFailoverError, func() (kadm.ResourceConfig, error) {
		topics, err := kadm.NewClient(client).DescribeTopicConfigs(ctx, topic)
		described, missingErr := topics.On(topic, nil)
		return described, cmp.Or(err, missingErr, described.Err)
	})
	if err != nil && !meansHiddenConfig(err) {
		return "", fmt.Errorf("read %s of the topic %s: %w", key, topic, err)
	}
	for _, config := range described.Configs {
		if config.Key == key {
			return config.MaybeValue(), nil
		}
	}
	return "", nil
}

// meansHiddenConfig reports whether the user may not read a configuration, or the service has no request for that.
func meansHiddenConfig(err error) bool {
	_, isDenied := errors.AsType[*kadm.AuthError](err)
	// The client doesn't export its error for a request that the brokers don't advertise.
	return isDenied || errors.Is(err, kerr.UnsupportedVersion) || strings.Contains(err.Error(), "broker is too old")
}
