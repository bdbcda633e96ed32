package streaming

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/millrace/millrace/internal/engine/kafka"
	"github.com/millrace/millrace/internal/engine/processor"
)

// marks is the compacted topic that holds each job's mark. The head has the key JOB. The base
// is cut into chunks with the keys JOB/0, JOB/1 and so on, which the head's headers list.
const marks = "millrace-progress"

// markMessages returns the chunks of the base if it has changed, and then the head.
func (k *Kafka) markMessages(head, base []byte) (messages []*kgo.Record) {
	last, changed := &kgo.Record{Topic: marks, Key: []byte(k.Job), Value: head}, !bytes.Equal(base, k.base)
	for chunk := range slices.Chunk(base, MaxHeadBytes) {
		key := fmt.Sprintf("%s/%d", k.Job, len(last.Headers))
		last.Headers = append(last.Headers, kgo.RecordHeader{Key: key})
		if changed {
			messages = append(messages, &kgo.Record{Topic: marks, Key: []byte(key), Value: chunk})
		}
	}
	return append(messages, last)
}

// Last returns the last mark of the job.
func (k *Kafka) Last(ctx context.Context) ([]byte, error) {
	if k.To.GetTopics()[0] == marks {
		return nil, processor.Fatal("the topic %s holds the progress of all jobs: choose another in sink.kafka.topics", marks)
	}
	var head []byte
	var base [][]byte
	chunks := map[string][]byte{}
	err := k.scanMarks(ctx, func(r *kgo.Record) {
		if key := string(r.Key); strings.HasPrefix(key, k.Job+"/") {
			chunks[key] = r.Value
		} else if key == k.Job {
			head, base = r.Value, nil
			for _, header := range r.Headers {
				base = append(base, chunks[header.Key])
			}
		}
	})
	if err == nil && slices.ContainsFunc(base, func(chunk []byte) bool { return chunk == nil }) {
		err = errors.New("a part of the job's progress is missing")
	}
	if err != nil {
		return nil, fmt.Errorf("read the topic %s: %w", marks, err)
	}
	return JoinMark(head, slices.Concat(base...)), nil
}

// scanMarks visits all committed messages. It waits for other jobs' open transactions, because
// they hide the messages that were committed after they began.
func (k *Kafka) scanMarks(ctx context.Context, visit func(*kgo.Record)) error {
	reader, err := kafka.Connect(ctx, k.Network, k.To, kgo.ConsumePartitions(map[string]map[int32]kgo.Offset{marks: {0: kgo.NewOffset().AtStart()}}),
		kgo.FetchIsolationLevel(kgo.ReadCommitted()), kgo.KeepControlRecords())
	if err != nil {
		return err
	}
	defer reader.Close()
	ends, err := kadm.NewClient(reader).ListEndOffsets(ctx, marks)
	if err == nil {
		err = ends.Error()
	}
	if errors.Is(err, kerr.UnknownTopicOrPartition) {
		return nil
	}
	end, _ := ends.Lookup(marks, 0)
	for at := int64(0); err == nil && at < end.Offset; {
		fetches := reader.PollFetches(ctx)
		err = fetches.Err0()
		fetches.EachRecord(func(r *kgo.Record) {
			if at = r.Offset + 1; !r.Attrs.IsControl() {
				visit(r)
			}
		})
	}
	return err
}
