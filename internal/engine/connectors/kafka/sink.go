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
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/engine/access/netpolicy"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/schema"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
)

const (
	// defaultProduceBatchBytes is the batch size limit that is assumed if a topic's max.message.bytes can't be read.
	defaultProduceBatchBytes = 1_000_012
	// maxProduceBatchBytes caps the size of a batch, so that a request stays below the brokers' default size limit.
	maxProduceBatchBytes = 64 << 20
	// batchOverheadBytes is the room for the headers around one message, in bytes.
	batchOverheadBytes = 128
	// maxRecordsPerTransaction limits the records in one transaction of a finite job, because consumers can't read them
	// until the transaction ends.
	maxRecordsPerTransaction = 20_000
	// transactionTimeout is how long the brokers keep a transaction open.
	transactionTimeout = time.Minute
	// transactionGracePeriod is how long a cancelled job tries to end its transaction.
	transactionGracePeriod = 2 * time.Second
)

// Sink writes to a Kafka topic exactly once, for consumers that use read_committed.
//
// Results arrive in epochs, each with the input offsets that it reaches. Commit writes an epoch's messages to the
// output topic and its offsets to progressTopic, in one transaction. After a crash, the next writer calls Fence, which
// aborts any open transaction and returns the offsets from which to continue. Fence must precede Commit.
type Sink struct {
	Spec *pb.Kafka
	// NetworkRules limits the addresses that the sink may connect to.
	NetworkRules *netpolicy.Rules
	// WriterID identifies the job across restarts. Its transactional IDs and its keys in progressTopic derive from it.
	WriterID string
	// BookmarkPrefix is the bookmark.IDPrefixForName of an incremental job. If it is set, WriterID is derived from it.
	BookmarkPrefix string
	// IsFiniteJob is true for a finite job, and false for a stream. Only a finite job fails if the brokers don't
	// answer.
	IsFiniteJob bool

	// producers are two Kafka clients that are used alternately. After a commit, a broker delays the same client's
	// next transaction for a while.
	producers            [2]*kgo.Client
	nextProducerIndex    int
	topicMaxBatchBytes   int               // the topic's maximum batch size, in bytes
	committedOffsetsBase []byte            // the rarely changing part of the last committed offsets; see sink.SplitOffsets
	idPrefixesBySchema   map[string][]byte // the message prefix for each Avro schema
	sink.RejectHandler
}

// Check fails if the job may not write to the topic. For a finite job, it also fails if the brokers don't answer, or
// report that the progress topic isn't compacted.
func (s *Sink) Check(ctx context.Context) error {
	if err := s.checkTopicName(); err != nil {
		return err
	}
	if err := s.checkRegistryAllowed(); err != nil || !s.IsFiniteJob {
		return err
	}

	client, err := Connect(ctx, s.NetworkRules, s.Spec)
	if _, explained := errors.AsType[*processor.Failure](err); explained {
		return err
	} else if err != nil {
		return processor.Ineligible("%v: check the brokers' addresses, and the settings tls and user", err)
	}
	defer client.Close()

	// Fence checks this too, but only after the job has computed its whole result.
	if err := checkProgressTopicCompacted(ctx, client, 0); !errors.Is(err, kerr.UnknownTopicOrPartition) {
		return err
	}
	return nil
}

// validTopicNamePattern matches the names that Kafka allows.
const validTopicNamePattern = `^[\w.-]{1,249}$`

func (s *Sink) checkTopicName() error {
	topic := s.Spec.GetTopics()[0]
	if topic == progressTopic {
		return processor.Fatal("the topic %s holds the progress of all jobs: choose another in sink.kafka.topics", progressTopic)
	}
	if !regexp.MustCompile(validTopicNamePattern).MatchString(topic) {
		return processor.Fatal("a topic can't be named %.300q: use up to 249 ASCII letters, digits, dots, underscores and hyphens", topic)
	}
	return nil
}

// CheckColumns implements sink.ColumnChecker.
func (s *Sink) CheckColumns(_ context.Context, names []string) error {
	for _, name := range names {
		if err := schema.CheckAvroName(name); err != nil && s.Spec.GetRegistry() != "" {
			return processor.Fatal("%v", err)
		}
	}
	_, err := s.keyColumnIndex(names)
	return err
}

// keyColumnIndex returns the index of the column that becomes the message key; -1 if messages have no key.
func (s *Sink) keyColumnIndex(names []string) (int, error) {
	key := s.Spec.GetKey()
	if key == "" {
		return -1, nil
	}
	if at := slices.IndexFunc(names, func(name string) bool { return sqlname.Equal(name, key) }); at >= 0 {
		return at, nil
	}
	return -1, processor.Fatal("sink.kafka.key is %q, but the results have the columns %.500s", key, strings.Join(names, ", "))
}

// MaxEpochRecords implements sink.UnstagedTarget.
func (s *Sink) MaxEpochRecords() int64 { return maxRecordsPerTransaction }

// Fence aborts the transactions of the job's earlier writers, and then reads the last committed offsets. If it read
// them first, an earlier writer could still commit newer offsets.
func (s *Sink) Fence(ctx context.Context) ([]byte, error) {
	if err := s.ensureTopicsExist(ctx); err != nil {
		return nil, err
	}

	// Requesting a producer ID makes the brokers fence earlier producers with the same transactional ID.
	for i := range s.producers {
		client, err := Connect(ctx, s.NetworkRules, s.Spec,
			kgo.TransactionalID(fmt.Sprintf("millrace-%s-%d", s.WriterID, i)),
			kgo.TransactionTimeout(transactionTimeout),
			kgo.ProducerLinger(0),
			kgo.ProducerBatchMaxBytesFn(s.maxBatchBytesForTopic),
			kgo.AllowAutoTopicCreation(),
			kgo.RecordDeliveryTimeout(time.Minute),
			kgo.RecordPartitioner(sinkPartitioner{}))
		if err != nil {
			return nil, err
		}
		s.producers[i] = client
		_, err = retryDuringFailover(ctx, isFailoverError, func() (int64, error) {
			id, _, err := client.ProducerID(ctx)
			return id, err
		})
		if err != nil {
			return nil, fmt.Errorf("begin to write to Kafka: %w",
				ExplainAccessDenied(err, "Write on the transactional IDs with the prefix millrace-"))
		}
	}

	return retryUntilTopicIsKnown(ctx, func() ([]byte, error) { return s.readLastOffsets(ctx, math.MaxInt64) })
}

// ensureTopicsExist makes sure that the output topic and the progress topic exist.
func (s *Sink) ensureTopicsExist(ctx context.Context) error {
	if err := s.checkTopicName(); err != nil {
		return err
	}
	client, err := Connect(ctx, s.NetworkRules, s.Spec)
	if err != nil {
		return err
	}
	defer client.Close()

	if err := s.resolveTopicAndWriterID(ctx, client, true); errors.Is(err, kerr.UnknownTopicOrPartition) {
		return processor.Fatal("the brokers have no topic %s, and don't create it: check its name, or create it", s.Spec.GetTopics()[0])
	} else if err != nil {
		return err
	}
	if err := s.loadTopicMaxBatchBytes(ctx, client); err != nil {
		return err
	}
	return createProgressTopic(ctx, client, s.Spec.GetTopics()[0])
}

// loadTopicMaxBatchBytes sets s.topicMaxBatchBytes to the size of the largest batch that the topic accepts.
func (s *Sink) loadTopicMaxBatchBytes(ctx context.Context, client *kgo.Client) error {
	setting, err := retryUntilTopicIsKnown(ctx, func() (string, error) {
		return fetchTopicSetting(ctx, client, s.Spec.GetTopics()[0], "max.message.bytes")
	})
	s.topicMaxBatchBytes = defaultProduceBatchBytes
	if n, err := strconv.Atoi(setting); err == nil {
		s.topicMaxBatchBytes = min(n, maxProduceBatchBytes)
	}
	return err
}

func (s *Sink) maxBatchBytesForTopic(topic string) int32 {
	if topic == s.Spec.GetTopics()[0] {
		return int32(s.topicMaxBatchBytes)
	}
	return defaultProduceBatchBytes
}

// deadLetterOversized dead-letters the messages that exceed the topic's limit, and returns the others.
func (s *Sink) deadLetterOversized(messages []*kgo.Record) ([]*kgo.Record, error) {
	fitting := messages[:0]
	for _, m := range messages {
		size := len(m.Key) + len(m.Value)
		maxBytes := s.topicMaxBatchBytes - batchOverheadBytes
		if size <= maxBytes {
			fitting = append(fitting, m)
			continue
		}
		reason := fmt.Sprintf("the message has %d bytes, and the topic %s accepts %d (max.message.bytes)", size, m.Topic, maxBytes)
		if err := s.Reject(m.Value, reason); err != nil {
			return nil, err
		}
	}
	return fitting, nil
}

// Commit writes an epoch's messages and its offsets in one transaction.
func (s *Sink) Commit(ctx context.Context, r *sink.EpochResults, offsets []byte) error {
	messages, err := s.encodeMessages(ctx, r)
	if err != nil {
		return err
	}
	messages, err = s.deadLetterOversized(messages)
	if err != nil {
		return err
	}
	offsets, err = r.FinalOffsets(offsets)
	if err != nil {
		return err
	}

	head, base := sink.SplitOffsets(offsets)
	messages = append(messages, s.encodeOffsetMessages(head, base)...)

	client := s.producers[s.nextProducerIndex%len(s.producers)]
	s.nextProducerIndex++
	if s.IsFiniteJob {
		var done func()
		ctx, done = newTransactionContext(ctx, client)
		defer done()
	}

	if err := client.BeginTransaction(); err != nil {
		return fmt.Errorf("write to Kafka: %w", err)
	}
	err = firstProduceError(client.ProduceSync(ctx, messages...))
	if err == nil {
		err = client.EndTransaction(ctx, kgo.TryCommit)
	} else {
		err = errors.Join(err, client.EndTransaction(ctx, kgo.TryAbort))
	}
	if err != nil {
		return fmt.Errorf("write to Kafka: %w", cmp.Or(context.Cause(ctx), err))
	}
	s.committedOffsetsBase = base
	return nil
}

// firstProduceError returns the first error among a transaction's messages. If access was denied, the error names every
// denied topic. Older brokers deny all topics of a transaction together, so the first topic may not be the cause.
func firstProduceError(results kgo.ProduceResults) error {
	var denied []string
	for _, r := range results {
		if errors.Is(r.Err, kerr.TopicAuthorizationFailed) && !slices.Contains(denied, r.Record.Topic) {
			denied = append(denied, r.Record.Topic)
		}
	}
	if len(denied) > 0 {
		return ExplainAccessDenied(kerr.TopicAuthorizationFailed, "Write on the topic "+strings.Join(denied, " and on "))
	}
	return results.FirstErr()
}

// newTransactionContext returns the context for one transaction. The context lasts transactionGracePeriod longer than
// ctx, so that the transaction can be ended: an open transaction blocks the topic's consumers. If the context expires,
// the client is closed, since it would otherwise wait forever for a dead broker.
func newTransactionContext(ctx context.Context, client *kgo.Client) (_ context.Context, done func()) {
	limited, cancel := context.WithTimeoutCause(context.WithoutCancel(ctx), transactionTimeout, errors.New("the brokers don't answer"))
	cancelClientClose := context.AfterFunc(limited, client.Close)
	detach := context.AfterFunc(ctx, func() { time.AfterFunc(transactionGracePeriod, cancel) })
	return limited, func() {
		cancelClientClose()
		detach()
		cancel()
	}
}

// encodeMessages converts results to Kafka messages. Each line of text becomes one message, and so does each row,
// encoded as JSON or Avro.
func (s *Sink) encodeMessages(ctx context.Context, r *sink.EpochResults) (messages []*kgo.Record, err error) {
	topic := s.Spec.GetTopics()[0]
	for line := range bytes.Lines(r.Text) {
		key, err := s.extractKeyFromJSON(line)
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
		if at, err := s.keyColumnIndex(format.UniqueColumnNames(batch.Schema())); err != nil {
			return nil, err
		} else if at >= 0 {
			keyOf = newKeyExtractor(batch, at)
		}
		if s.Spec.GetRegistry() != "" {
			if messages, err = s.appendAvroMessages(ctx, messages, batch, keyOf); err != nil {
				return nil, err
			}
			continue
		}

		row := 0
		for line := range bytes.Lines(sink.EncodeJSONLines(batch, r.OnNote)) {
			message := &kgo.Record{Topic: topic, Key: keyOf(row), Value: bytes.TrimRight(line, "\n")}
			messages = append(messages, message)
			row++
		}
	}
	return messages, nil
}

// extractKeyFromJSON returns the key of a result that is a line of JSON: nil for null, the content of a string, and the
// JSON of any other value. If messages have no key, it returns nil, and the line may be any text.
func (s *Sink) extractKeyFromJSON(line []byte) ([]byte, error) {
	if s.Spec.GetKey() == "" {
		return nil, nil
	}
	var fields map[string]json.RawMessage
	if err := json.Unmarshal(line, &fields); err != nil {
		return nil, processor.Fatal("sink.kafka.key is %q, but the result %.200q is not a JSON object: return a dict",
			s.Spec.GetKey(), line)
	}

	value, isExact := fields[s.Spec.GetKey()]
	if !isExact {
		names := slices.Sorted(maps.Keys(fields))
		at, err := s.keyColumnIndex(names)
		if err != nil {
			return nil, err
		}
		value = fields[names[at]]
	}

	switch value[0] {
	case 'n': // null
		return nil, nil
	case '"':
		var text string
		err := json.Unmarshal(value, &text)
		return []byte(text), err
	}
	return value, nil
}

// newKeyExtractor returns a function that gives a row's key: nil for NULL, the bytes of a BLOB, and the text of any
// other value.
func newKeyExtractor(batch arrow.RecordBatch, column int) func(row int) []byte {
	textOf := format.NewCellFormatter(batch)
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
func (s *Sink) Close() error {
	for _, client := range s.producers {
		if client != nil {
			client.Close()
		}
	}
	return nil
}
