package kafka

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
)

// progressTopic is the name of the compacted topic that holds each job's committed offsets. They have a head and an optional
// base; see sink.Sink. The head is stored under the job's name, JOB. The base is cut into chunks with the keys
// JOB/0, JOB/1 and so on. The headers of the head's message list these chunks.
const progressTopic = "millrace-progress"

// progressRights are the permissions that a writer needs on the progress topic.
const progressRights = "Read and Write on the topic " + progressTopic

// createProgressTopic creates the progress topic, unless it exists. It checks for the topic first, because few users have
// permission to create topics. It asks for small segments, because every job reads the whole topic when it starts,
// and Kafka compacts only closed segments. Some hosted services refuse the segment setting.
func createProgressTopic(ctx context.Context, client *kgo.Client) error {
	_, err := topicID(ctx, client, progressTopic, false)
	if !errors.Is(err, kerr.UnknownTopicOrPartition) {
		return Denied(err, progressRights)
	}
	for _, config := range []map[string]*string{
		{"cleanup.policy": new("compact"), "segment.bytes": new("16777216"), "delete.retention.ms": new("3600000")},
		{"cleanup.policy": new("compact")},
	} {
		_, err = kadm.NewClient(client).CreateTopic(ctx, 1, -1, config, progressTopic)
		if err == nil || errors.Is(err, kerr.TopicAlreadyExists) {
			return nil
		}
	}
	if errors.Is(err, kerr.TopicAuthorizationFailed) || errors.Is(err, kerr.PolicyViolation) {
		return processor.Fatal("the topic %s is missing, and the user may not create it: ask Kafka's administrator to create it with cleanup.policy=compact", progressTopic)
	}
	return fmt.Errorf("make the topic %s: %w", progressTopic, err)
}

// partitioner sends committed offsets to partition 0, because an operator may have created the progress topic with several
// partitions.
type partitioner struct{}

// ForTopic returns the partitioner for a topic. The output topic gets the client's default partitioner, which
// hashes keys in the same way as the Java client.
func (partitioner) ForTopic(topic string) kgo.TopicPartitioner {
	if topic == progressTopic {
		return kgo.ManualPartitioner().ForTopic(topic)
	}
	return kgo.UniformBytesPartitioner(64<<10, true, true, nil).ForTopic(topic)
}

// offsetMessages returns the messages that store the committed offsets. The chunks of their base come first, and are left out
// if the base is unchanged. The last message holds their head.
func (k *Sink) offsetMessages(head, base []byte) (messages []*kgo.Record) {
	last := &kgo.Record{Topic: progressTopic, Key: []byte(k.Job), Value: head}
	changed := !bytes.Equal(base, k.base)
	for chunk := range slices.Chunk(base, sink.MaxHeadBytes) {
		key := fmt.Sprintf("%s/%d", k.Job, len(last.Headers))
		last.Headers = append(last.Headers, kgo.RecordHeader{Key: key})
		if changed {
			messages = append(messages, &kgo.Record{Topic: progressTopic, Key: []byte(key), Value: chunk})
		}
	}
	return append(messages, last)
}

// commitTime is how long Last waits for an open transaction of the job to end. Some waiting is needed, because a
// commit takes a moment to reach all partitions. The wait is limited, because a dead writer's transaction stays
// open until the next Fence, or until transactionTime has passed.
const commitTime = 3 * time.Second

// Last returns the last committed offsets of the job.
func (k *Sink) Last(ctx context.Context) ([]byte, error) { return k.last(ctx, commitTime) }

// last returns the job's last committed offsets. The argument patience is how long to wait for an open transaction. After that
// time, the transaction is treated as aborted.
func (k *Sink) last(ctx context.Context, patience time.Duration) ([]byte, error) {
	if err := k.checkTopic(); err != nil {
		return nil, err
	}
	var head []byte
	var base [][]byte
	chunks := map[string][]byte{}
	err := k.scanOffsets(ctx, patience, func(r *kgo.Record) {
		if key := string(r.Key); key != k.Job {
			chunks[key] = r.Value
		} else {
			head = r.Value
			base = nil
			for _, header := range r.Headers {
				base = append(base, chunks[header.Key])
			}
		}
	})
	if err == nil && slices.ContainsFunc(base, func(chunk []byte) bool { return chunk == nil }) {
		err = errors.New("a part of the job's progress is missing")
	}
	if err != nil {
		return nil, fmt.Errorf("read the topic %s: %w", progressTopic, Denied(err, progressRights))
	}
	return sink.JoinOffsets(head, slices.Concat(base...)), nil
}

// scanOffsets calls visit for each of the job's committed messages in the progress topic. It reads at the isolation
// level "read uncommitted", and tracks the transactions itself. With "read committed", the open transaction of one
// frozen job would hide the later messages of all jobs.
func (k *Sink) scanOffsets(ctx context.Context, patience time.Duration, visit func(*kgo.Record)) error {
	reader, err := Connect(ctx, k.Network, k.To, kgo.ConsumePartitions(map[string]map[int32]kgo.Offset{
		progressTopic: {0: kgo.NewOffset().AtStart()},
	}),
		kgo.FetchIsolationLevel(kgo.ReadUncommitted()), kgo.KeepControlRecords())
	if err != nil {
		return err
	}
	defer reader.Close()
	ends, err := kadm.NewClient(reader).ListEndOffsets(ctx, progressTopic)
	if err == nil {
		err = ends.Error()
	}
	if errors.Is(err, kerr.UnknownTopicOrPartition) {
		return nil
	}
	end, _ := ends.Lookup(progressTopic, 0)
	var own transactions
	var at int64
	poll := func(ctx context.Context) error {
		fetches := reader.PollFetches(ctx)
		fetches.EachRecord(func(r *kgo.Record) {
			at = r.Offset + 1
			if r.Attrs.IsControl() {
				own.end(r)
			} else if r.Offset < end.Offset && k.owns(string(r.Key)) {
				own = append(own, written{r, r.Attrs.IsTransactional()})
			}
			for ; len(own) > 0 && !own[0].open; own = own[1:] {
				visit(own[0].Record)
			}
		})
		return fetches.Err0()
	}
	for err == nil && at < end.Offset {
		err = poll(ctx)
	}
	waiting, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	for err == nil && len(own) > 0 {
		err = poll(waiting)
	}
	if ctx.Err() != nil || !errors.Is(err, waiting.Err()) {
		return err
	}
	for _, m := range own {
		if !m.open {
			visit(m.Record)
		}
	}
	return nil
}

func (k *Sink) owns(key string) bool { return key == k.Job || strings.HasPrefix(key, k.Job+"/") }

// transactions holds messages in order, starting at the first message whose transaction is still open.
type transactions []written

type written struct {
	*kgo.Record
	open bool
}

// end applies a Kafka control record, which commits or aborts a transaction. The record's key holds a two-byte
// version and a two-byte type. Type 1 means a commit.
func (t *transactions) end(marker *kgo.Record) {
	committed := len(marker.Key) >= 4 && marker.Key[2] == 0 && marker.Key[3] == 1
	kept := (*t)[:0]
	for _, m := range *t {
		if !m.open || m.ProducerID != marker.ProducerID {
			kept = append(kept, m)
		} else if committed {
			kept = append(kept, written{Record: m.Record})
		}
	}
	*t = kept
}
