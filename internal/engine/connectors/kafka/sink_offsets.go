package kafka

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/millrace/millrace/internal/engine/sink"
)

// sinkPartitioner sends committed offsets to partition 0, because an operator may have created the progress topic with
// several partitions.
type sinkPartitioner struct{}

// ForTopic returns the partitioner for a topic. The output topic gets the client's default partitioner, which
// hashes keys in the same way as the Java client.
func (sinkPartitioner) ForTopic(topic string) kgo.TopicPartitioner {
	if topic == progressTopic {
		return kgo.ManualPartitioner().ForTopic(topic)
	}
	return kgo.UniformBytesPartitioner(64<<10, true, true, nil).ForTopic(topic)
}

// encodeOffsetMessages returns the messages that store the committed offsets. The chunks of their base come first, and
// are left out if the base is unchanged. The last message holds their head.
func (s *Sink) encodeOffsetMessages(head, base []byte) (messages []*kgo.Record) {
	last := &kgo.Record{Topic: progressTopic, Key: []byte(s.WriterID), Value: head}
	changed := !bytes.Equal(base, s.committedOffsetsBase)
	for chunk := range slices.Chunk(base, sink.MaxOffsetsHeadBytes) {
		key := fmt.Sprintf("%s/%d", s.WriterID, len(last.Headers))
		last.Headers = append(last.Headers, kgo.RecordHeader{Key: key})
		if changed {
			messages = append(messages, &kgo.Record{Topic: progressTopic, Key: []byte(key), Value: chunk})
		}
	}
	return append(messages, last)
}

// openTransactionWaitTimeout is how long LastOffsets waits for an open transaction of the job to end. Some waiting is
// needed, because a commit takes a moment to reach all partitions. The wait is limited, because a dead writer's
// transaction stays open until the next Fence, or until transactionTimeout has passed.
const openTransactionWaitTimeout = 3 * time.Second

// LastOffsets returns the last committed offsets of the job.
func (s *Sink) LastOffsets(ctx context.Context) ([]byte, error) {
	offsets, err := s.readLastOffsets(ctx, openTransactionWaitTimeout)
	if errors.Is(err, errNoProgressTopic) {
		return nil, nil
	}
	return offsets, err
}

// readLastOffsets returns the job's last committed offsets. It treats a transaction that is still open after the
// timeout as aborted.
func (s *Sink) readLastOffsets(ctx context.Context, timeout time.Duration) ([]byte, error) {
	if err := s.checkTopicName(); err != nil {
		return nil, err
	}

	var head []byte
	var base [][]byte
	chunks := map[string][]byte{}
	err := s.scanProgressTopic(ctx, timeout, func(r *kgo.Record) {
		if key := string(r.Key); key != s.WriterID {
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
		return nil, fmt.Errorf("read the topic %s: %w", progressTopic, ExplainAccessDenied(err, progressTopicPermissions))
	}
	return sink.JoinOffsets(head, slices.Concat(base...)), nil
}

// scanProgressTopic calls visit for each of the job's committed messages in the progress topic. It reads at the
// isolation level "read uncommitted", and tracks the transactions itself. With "read committed", the open transaction
// of one frozen job would hide the later messages of all jobs.
func (s *Sink) scanProgressTopic(ctx context.Context, timeout time.Duration, visit func(*kgo.Record)) error {
	fromStart := map[string]map[int32]kgo.Offset{progressTopic: {0: kgo.NewOffset().AtStart()}}
	reader, err := Connect(ctx, s.NetworkRules, s.Spec,
		kgo.ConsumePartitions(fromStart), kgo.FetchIsolationLevel(kgo.ReadUncommitted()), kgo.KeepControlRecords())
	if err != nil {
		return err
	}
	defer reader.Close()

	nextOffset, endOffset, err := listProgressOffsets(ctx, reader)
	if err != nil {
		return err
	}

	// The job's messages wait in a queue until their transaction ends, so that they are visited in order.
	var pending pendingMessageQueue
	poll := func(ctx context.Context) error {
		fetches := reader.PollFetches(ctx)
		fetches.EachRecord(func(r *kgo.Record) {
			nextOffset = r.Offset + 1
			if r.Attrs.IsControl() {
				pending.applyTransactionMarker(r)
			} else if r.Offset < endOffset && s.ownsProgressKey(string(r.Key)) {
				pending = append(pending, pendingMessage{r, r.Attrs.IsTransactional()})
			}
			for ; len(pending) > 0 && !pending[0].isTransactionOpen; pending = pending[1:] {
				visit(pending[0].Record)
			}
		})
		return fetches.Err0()
	}

	// Read up to the end that the topic had at the start, and then wait for the job's open transactions to end.
	for err == nil && nextOffset < endOffset {
		err = poll(ctx)
	}
	waitCtx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	for err == nil && len(pending) > 0 {
		err = poll(waitCtx)
	}
	if ctx.Err() != nil || !errors.Is(err, waitCtx.Err()) {
		return err
	}

	// If the wait has timed out, skip the open transactions, and visit the committed messages queued behind them.
	for _, m := range pending {
		if !m.isTransactionOpen {
			visit(m.Record)
		}
	}
	return nil
}

func (s *Sink) ownsProgressKey(key string) bool {
	return key == s.WriterID || strings.HasPrefix(key, s.WriterID+"/")
}

// pendingMessageQueue holds messages in order, starting at the first message whose transaction is still open.
type pendingMessageQueue []pendingMessage

type pendingMessage struct {
	*kgo.Record
	isTransactionOpen bool
}

// applyTransactionMarker applies a Kafka control record, which commits or aborts a transaction. The record's key holds
// a two-byte version and a two-byte type. Type 1 means a commit.
func (q *pendingMessageQueue) applyTransactionMarker(marker *kgo.Record) {
	committed := len(marker.Key) >= 4 && marker.Key[2] == 0 && marker.Key[3] == 1
	kept := (*q)[:0]
	for _, m := range *q {
		if !m.isTransactionOpen || m.ProducerID != marker.ProducerID {
			kept = append(kept, m)
		} else if committed {
			kept = append(kept, pendingMessage{Record: m.Record})
		}
	}
	*q = kept
}
