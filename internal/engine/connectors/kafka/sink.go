package kafka

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"math"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/network"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/schema"
	"github.com/millrace/millrace/internal/engine/sink"
)

const (
	// defaultBatchBytes is the batch size limit that is assumed if a topic's max.message.bytes can't be read.
	defaultBatchBytes = 1_000_012
	// maxBatchBytes caps the size of a batch, so that a request stays below the brokers' default size limit.
	maxBatchBytes = 64 << 20
	// batchOverhead is the room for the headers around one message, in bytes.
	batchOverhead = 128
	// epochRecords limits the records in one transaction of a finite job, because consumers can't read them until
	// the transaction ends.
	epochRecords = 20_000
	// transactionTime is how long the brokers keep a transaction open.
	transactionTime = time.Minute
	// stopTime is how long a cancelled job tries to end its transaction.
	stopTime = 2 * time.Second
)

// Sink writes to a Kafka topic. It writes an epoch's messages and its committed offsets in one
// transaction.
type Sink struct {
	To *pb.Kafka
	// Network limits the addresses that the sink may connect to.
	Network *network.Rules
	// Job identifies the writer.
	Job string
	// Bookmark is the bookmark.Prefix of an incremental job. If it is set, Job is derived from it.
	Bookmark string
	// Ends is true for a finite job, and false for a stream. Only a finite job fails if the brokers don't answer.
	Ends bool

	// clients are two Kafka clients that are used alternately. After a commit, a broker delays the same client's
	// next transaction for a while.
	clients  [2]*kgo.Client
	turn     int
	limit    int               // the topic's maximum batch size, in bytes
	base     []byte            // the base of the last committed offsets
	prefixes map[string][]byte // the message prefix for each Avro schema
	sink.Rejects
}

// Check fails if the job may not write to the topic. For a finite job, it also fails if the brokers don't answer.
func (k *Sink) Check(ctx context.Context) error {
	if err := cmp.Or(k.checkTopic(), k.checkRegistry()); err != nil || !k.Ends {
		return err
	}
	client, err := Connect(ctx, k.Network, k.To)
	if _, explained := errors.AsType[*processor.Failure](err); explained {
		return err
	} else if err != nil {
		return processor.Ineligible("%v: check the brokers' addresses, and the settings tls and user", err)
	}
	client.Close()
	return nil
}

// topicName matches the names that Kafka allows.
const topicName = `^[\w.-]{1,249}$`

func (k *Sink) checkTopic() error {
	topic := k.To.GetTopics()[0]
	if topic == progressTopic {
		return processor.Fatal("the topic %s holds the progress of all jobs: choose another in sink.kafka.topics", progressTopic)
	}
	if !regexp.MustCompile(topicName).MatchString(topic) {
		return processor.Fatal("a topic can't be named %.300q: use up to 249 ASCII letters, digits, dots, underscores and hyphens", topic)
	}
	return nil
}

// CheckColumns implements sink.ColumnChecker.
func (k *Sink) CheckColumns(_ context.Context, names []string) error {
	for _, name := range names {
		if err := schema.CheckAvroName(name); err != nil && k.To.GetRegistry() != "" {
			return processor.Fatal("%v", err)
		}
	}
	_, err := k.keyIn(names)
	return err
}

// keyIn returns the index of the column that becomes the message key; -1 if messages have no key.
func (k *Sink) keyIn(names []string) (int, error) {
	key := k.To.GetKey()
	if key == "" {
		return -1, nil
	}
	if at := slices.IndexFunc(names, func(name string) bool { return sqlname.Equal(name, key) }); at >= 0 {
		return at, nil
	}
	return -1, processor.Fatal("sink.kafka.key is %q, but the results have the columns %.500s", key, strings.Join(names, ", "))
}

// EpochRecords implements sink.Receiver.
func (k *Sink) EpochRecords() int64 { return epochRecords }

// Fence aborts the transactions of the job's earlier writers, and then reads the last committed offsets. If it read them
// first, an earlier writer could still commit newer offsets.
func (k *Sink) Fence(ctx context.Context) ([]byte, error) {
	if err := k.prepare(ctx); err != nil {
		return nil, err
	}
	for i := range k.clients {
		client, err := Connect(ctx, k.Network, k.To, kgo.TransactionalID(fmt.Sprintf("millrace-%s-%d", k.Job, i)), kgo.TransactionTimeout(transactionTime),
			kgo.ProducerLinger(0),
			kgo.ProducerBatchMaxBytesFn(k.batchBytes),
			kgo.AllowAutoTopicCreation(),
			kgo.RecordDeliveryTimeout(time.Minute),
			kgo.RecordPartitioner(partitioner{}))
		if err != nil {
			return nil, err
		}
		k.clients[i] = client
		if _, _, err := client.ProducerID(ctx); err != nil {
			return nil, fmt.Errorf("begin to write to Kafka: %w", Denied(err, "Write on the transactional IDs with the prefix millrace-"))
		}
	}
	return k.last(ctx, math.MaxInt64)
}

// prepare makes sure that the output topic and the progress topic exist.
func (k *Sink) prepare(ctx context.Context) error {
	if err := k.checkTopic(); err != nil {
		return err
	}
	client, err := Connect(ctx, k.Network, k.To)
	if err != nil {
		return err
	}
	defer client.Close()
	if err := k.findTopic(ctx, client, true); errors.Is(err, kerr.UnknownTopicOrPartition) {
		return processor.Fatal("the brokers have no topic %s, and don't create it: check its name, or create it", k.To.GetTopics()[0])
	} else if err != nil {
		return err
	}
	k.readLimit(ctx, client)
	return createProgressTopic(ctx, client)
}

// readLimit sets k.limit to the size of the largest batch that the topic accepts.
func (k *Sink) readLimit(ctx context.Context, client *kgo.Client) {
	k.limit = defaultBatchBytes
	// Ignore the error and keep the default limit, because the user may lack the permission to read the config.
	topics, _ := kadm.NewClient(client).DescribeTopicConfigs(ctx, k.To.GetTopics()[0])
	for _, topic := range topics {
		for _, config := range topic.Configs {
			if n, err := strconv.Atoi(config.MaybeValue()); err == nil && config.Key == "max.message.bytes" {
				k.limit = min(n, maxBatchBytes)
			}
		}
	}
}

func (k *Sink) batchBytes(topic string) int32 {
	if topic == k.To.GetTopics()[0] {
		return int32(k.limit)
	}
	return defaultBatchBytes
}

// rejectLarge dead-letters the messages that exceed the topic's limit, and returns the others.
func (k *Sink) rejectLarge(messages []*kgo.Record) ([]*kgo.Record, error) {
	fitting := messages[:0]
	for _, m := range messages {
		size := len(m.Key) + len(m.Value)
		most := k.limit - batchOverhead
		if size <= most {
			fitting = append(fitting, m)
		} else if err := k.Reject(m.Value, fmt.Sprintf("the message has %d bytes, and the topic %s accepts %d (max.message.bytes)", size, m.Topic, most)); err != nil {
			return nil, err
		}
	}
	return fitting, nil
}

// Commit writes an epoch.
func (k *Sink) Commit(ctx context.Context, r *sink.Results, offsets []byte) error {
	messages, err := k.messages(ctx, r)
	if err == nil {
		messages, err = k.rejectLarge(messages)
	}
	if err != nil {
		return err
	}
	head, base := sink.SplitOffsets(offsets)
	messages = append(messages, k.offsetMessages(head, base)...)
	client := k.clients[k.turn%len(k.clients)]
	k.turn++
	if k.Ends {
		var done func()
		ctx, done = limitTransaction(ctx, client)
		defer done()
	}
	if err := client.BeginTransaction(); err != nil {
		return fmt.Errorf("write to Kafka: %w", err)
	}
	err = firstError(client.ProduceSync(ctx, messages...))
	if err == nil {
		err = client.EndTransaction(ctx, kgo.TryCommit)
	} else {
		err = errors.Join(err, client.EndTransaction(ctx, kgo.TryAbort))
	}
	if err != nil {
		return fmt.Errorf("write to Kafka: %w", cmp.Or(context.Cause(ctx), err))
	}
	k.base = base
	return nil
}

// firstError returns the first error among a transaction's messages. If access was denied, the error names every
// denied topic. Older brokers deny all topics of a transaction together, so the first topic may not be the cause.
func firstError(results kgo.ProduceResults) error {
	var denied []string
	for _, r := range results {
		if errors.Is(r.Err, kerr.TopicAuthorizationFailed) && !slices.Contains(denied, r.Record.Topic) {
			denied = append(denied, r.Record.Topic)
		}
	}
	if len(denied) > 0 {
		return Denied(kerr.TopicAuthorizationFailed, "Write on the topic "+strings.Join(denied, " and on "))
	}
	return results.FirstErr()
}

// limitTransaction returns the context for one transaction. The context lasts stopTime longer than ctx, so that
// the transaction can be ended: an open transaction blocks the topic's consumers. If the context expires, the
// client is closed, since it would otherwise wait forever for a dead broker.
func limitTransaction(ctx context.Context, client *kgo.Client) (_ context.Context, done func()) {
	limited, cancel := context.WithTimeoutCause(context.WithoutCancel(ctx), transactionTime, errors.New("the brokers don't answer"))
	keepClient := context.AfterFunc(limited, client.Close)
	detach := context.AfterFunc(ctx, func() { time.AfterFunc(stopTime, cancel) })
	return limited, func() {
		keepClient()
		detach()
		cancel()
	}
}

// messages converts results to Kafka messages. Each line of text becomes one message, and so does each row,
// encoded as JSON or Avro.
func (k *Sink) messages(ctx context.Context, r *sink.Results) (messages []*kgo.Record, err error) {
	topic := k.To.GetTopics()[0]
	for line := range bytes.Lines(r.Text) {
		key, err := k.keyOfLine(line)
		if err != nil {
			return nil, err
		}
		messages = append(messages, &kgo.Record{Topic: topic, Key: key, Value: bytes.TrimRight(line, "\n")})
	}
	for _, batch := range r.Records {
		if batch.NumRows() == 0 {
			continue
		}
		keyOf := func(int) []byte { return nil }
		if at, err := k.keyIn(format.Distinct(batch.Schema())); err != nil {
			return nil, err
		} else if at >= 0 {
			keyOf = keysOf(batch, at)
		}
		if k.To.GetRegistry() != "" {
			if messages, err = k.appendAvro(ctx, messages, batch, keyOf); err != nil {
				return nil, err
			}
			continue
		}
		row := 0
		for line := range bytes.Lines(sink.JSONLines(batch, r.Note)) {
			message := &kgo.Record{Topic: topic, Key: keyOf(row), Value: bytes.TrimRight(line, "\n")}
			messages = append(messages, message)
			row++
		}
	}
	return messages, nil
}

// keyOfLine returns the key of a result that is a line of JSON: nil for null, the content of a string, and the JSON of
// any other value. If messages have no key, it returns nil, and the line may be any text.
func (k *Sink) keyOfLine(line []byte) ([]byte, error) {
	if k.To.GetKey() == "" {
		return nil, nil
	}
	var fields map[string]json.RawMessage
	if err := json.Unmarshal(line, &fields); err != nil {
		return nil, processor.Fatal("sink.kafka.key is %q, but the result %.200q is not a JSON object: return a dict", k.To.GetKey(), line)
	}
	value, isExact := fields[k.To.GetKey()]
	if !isExact {
		names := slices.Sorted(maps.Keys(fields))
		at, err := k.keyIn(names)
		if err != nil {
			return nil, err
		}
		value = fields[names[at]]
	}
	switch value[0] {
	case 'n':
		return nil, nil
	case '"':
		var text string
		err := json.Unmarshal(value, &text)
		return []byte(text), err
	}
	return value, nil
}

// keysOf returns a function that gives a row's key: nil for NULL, the bytes of a BLOB, and the text of any other value.
func keysOf(batch arrow.RecordBatch, column int) func(row int) []byte {
	textOf := format.ValueTexts(batch)
	blobs, isBlob := batch.Column(column).(interface{ Value(int) []byte })
	return func(row int) []byte {
		switch text, null := textOf([]byte{}, row, column); {
		case null:
			return nil
		case isBlob:
			return append(text[:0], blobs.Value(row)...)
		default:
			return text
		}
	}
}

// Close ends the connection.
func (k *Sink) Close() error {
	for _, client := range k.clients {
		if client != nil {
			client.Close()
		}
	}
	return nil
}
