package kafka

import (
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sr"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sleep"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/access/netpolicy"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/schema"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
)

// This file decodes messages in the wire format of Confluent's schema registry. Such a message consists of a zero byte,
// a four-byte schema ID and a payload in Avro, Protobuf or JSON. For Protobuf, the payload begins with a list of
// indexes that selects a message type in the schema's file.
//
// Errors are of two kinds. A badMessageError concerns one message, which becomes a bad record. Any other error, such as
// an outage of the registry, stops the reader, because it would otherwise discard good messages.

const (
	// schemaPrefixBytes is the length of a message's prefix: a zero byte, and the schema's ID.
	schemaPrefixBytes = 5
	// maxProtobufNestingDepth limits how deeply a message's type may be nested in its Protobuf file.
	maxProtobufNestingDepth = 32
	// maxCachedSchemas is how many schemas a Decoder remembers.
	maxCachedSchemas = 1000
	// maxRegistryReplicaLag is how long a registry may take to learn the schema of a message that was just written.
	maxRegistryReplicaLag = 5 * time.Second
	// A topic's subjects in the registry are named after the topic, with these suffixes.
	valueSubjectSuffix, keySubjectSuffix = "-value", "-key"
)

// hasSchemaPrefix reports whether a message seems to begin with the ID of a schema.
func hasSchemaPrefix(message []byte) bool {
	const highestID = 1 << 24
	return len(message) >= schemaPrefixBytes && message[0] == 0 && readSchemaID(message) > 0 && readSchemaID(message) < highestID
}

func readSchemaID(message []byte) int { return int(binary.BigEndian.Uint32(message[1:])) }

// badMessageError says why a message can't be read. Other messages may be good.
type badMessageError string

func (e badMessageError) Error() string { return string(e) }

func badMessageErrorf(format string, args ...any) error {
	return badMessageError(fmt.Sprintf(format, args...))
}

// Decoder converts messages to JSON, if they start with the ID of a schema in a schema registry. A nil *Decoder
// leaves messages unchanged. A Decoder is not safe for concurrent use.
type Decoder struct {
	*SchemaRegistry
	// OnOutdatedSchema is called if a message's schema lacks a field, and the topic's latest schema has a default or a
	// former name for that field. It may be nil.
	OnOutdatedSchema func(*pb.Note)

	maxRecordBytes int
	jsonBuffer     []byte

	schemasByID         map[int]*parsedSchema
	notFoundAtByID      map[int]time.Time       // when the registry last reported each ID as unknown
	comparedWithLatest  map[*schema.Schema]bool // the schemas that warnIfSchemaOutdated has already checked
	hasKeySchemaByTopic map[string]bool         // whether the registry has a subject for each topic's keys
}

// parsedSchema is a schema from the registry, ready for decoding.
type parsedSchema struct {
	schema             *schema.Schema            // nil for Protobuf
	protoFile          *schema.ProtoFile         // nil unless the schema is Protobuf
	protoSchemasByName map[string]*schema.Schema // the message types of protoFile that were used so far
}

// newDecoder returns the decoder for a job's topics, or nil if they have no registry. The argument maxRecordBytes
// limits a record's text.
func newDecoder(rules *netpolicy.Rules, spec *pb.Kafka, maxRecordBytes int64) (*Decoder, error) {
	if spec.GetRegistry() == "" {
		return nil, nil
	}
	r, err := NewSchemaRegistry(rules, spec.GetRegistry())
	if err != nil {
		return nil, err
	}
	return &Decoder{
		SchemaRegistry:      r,
		maxRecordBytes:      int(maxRecordBytes),
		schemasByID:         map[int]*parsedSchema{},
		notFoundAtByID:      map[int]time.Time{},
		comparedWithLatest:  map[*schema.Schema]bool{},
		hasKeySchemaByTopic: map[string]bool{},
	}, nil
}

// Close frees the connections.
func (d *Decoder) Close() {
	if d != nil {
		d.SchemaRegistry.Close()
	}
}

// DecodedMessage is a message that was converted to a record.
type DecodedMessage struct {
	// Text is the record. It is valid until the next message is decoded. If BadRecordReason is set, Text is the
	// message's raw value.
	Text []byte
	// BadRecordReason says why the message is a bad record. It is empty for a good message.
	BadRecordReason string
	// Schema is the schema of the message's value, if it has one.
	Schema *schema.Schema
}

// Decode is like RecordText, but decodes the message with its schema from the registry. If metadataColumns contains the
// key column, Decode also replaces m.Key with the decoded key.
func (d *Decoder) Decode(
	ctx context.Context, m *kgo.Record, textFormat textreader.Format, metadataColumns []string,
) (decoded DecodedMessage, isRecord bool, err error) {
	if d == nil || len(m.Value) == 0 || m.Attrs.IsControl() {
		decoded.Text, isRecord = RecordText(m, textFormat, metadataColumns)
	} else {
		isRecord = true
		decoded.Text, decoded.Schema, err = d.decodeValue(ctx, m)
	}
	if bad, is := err.(badMessageError); is {
		return DecodedMessage{Text: m.Value, BadRecordReason: string(bad)}, true, nil
	}

	if d != nil && err == nil && isRecord && slices.Contains(metadataColumns, format.KafkaKeyColumn) {
		m.Key, err = d.decodeKey(ctx, m)
	}
	return decoded, isRecord, err
}

// decodeValue returns a message's value as one line of JSON, and its schema.
func (d *Decoder) decodeValue(ctx context.Context, m *kgo.Record) (text []byte, _ *schema.Schema, _ error) {
	s, data, err := d.resolveSchemaAndPayload(ctx, m.Value, m.Timestamp)
	if err != nil {
		return nil, nil, err
	}

	text, rest, err := s.AppendJSONRecord(d.jsonBuffer[:0], data, d.maxRecordBytes)
	d.jsonBuffer = text
	switch {
	case err == schema.ErrValueTooLong:
		err = badMessageErrorf("the message is longer than %d bytes as JSON: raise the job's source.max_record_bytes", d.maxRecordBytes)
	case err != nil:
		err = badMessageErrorf("the message doesn't fit its schema %d: %.300v", readSchemaID(m.Value), err)
	case len(rest) > 0:
		err = badMessageErrorf("the message doesn't fit its schema %d: %d bytes are left over", readSchemaID(m.Value), len(rest))
	default:
		if d.OnOutdatedSchema != nil && !d.comparedWithLatest[s] {
			d.comparedWithLatest[s] = true
			d.warnIfSchemaOutdated(ctx, m, s)
		}
		return text, s, nil
	}
	return nil, nil, err
}

// warnIfSchemaOutdated compares a message's schema with the topic's latest schema; see Decoder.OnOutdatedSchema. It
// ignores errors, because the message can be read without the comparison.
func (d *Decoder) warnIfSchemaOutdated(ctx context.Context, m *kgo.Record, s *schema.Schema) {
	const maxFieldListBytes = 500 // the maximum length of the list of fields, in bytes
	latest, _ := d.fetchLatestSchemas(ctx, m.Topic, []string{s.ProtoMessageName})
	if len(latest) == 0 {
		return
	}
	if fields := s.FieldsReadAsNull(latest[0]); len(fields) > 0 {
		d.OnOutdatedSchema(note.EarlierSchema.New("id", strconv.Itoa(readSchemaID(m.Value)),
			"fields", protocol.Truncate(strings.Join(fields, ", "), maxFieldListBytes)))
	}
}

// decodeKey returns the text of a message's key: a string as it is, and any other value as JSON. It decodes keys only
// if the registry has a subject for them, because a plain number can look like a schema prefix. Other keys are returned
// unchanged.
func (d *Decoder) decodeKey(ctx context.Context, m *kgo.Record) ([]byte, error) {
	if len(m.Key) < schemaPrefixBytes || m.Key[0] != 0 {
		return m.Key, nil
	}

	if _, isCached := d.hasKeySchemaByTopic[m.Topic]; !isCached {
		_, has, err := d.fetchLatestSchemaID(ctx, m.Topic+keySubjectSuffix)
		if err != nil {
			return nil, err
		}
		d.hasKeySchemaByTopic[m.Topic] = has
	}
	if !d.hasKeySchemaByTopic[m.Topic] {
		return m.Key, nil
	}

	s, data, err := d.resolveSchemaAndPayload(ctx, m.Key, m.Timestamp)
	if _, isBadMessage := err.(badMessageError); isBadMessage {
		return m.Key, nil
	} else if err != nil {
		return nil, err
	}

	text, rest, err := s.AppendJSONValue(nil, data, d.maxRecordBytes)
	var unquoted string
	switch {
	case err != nil || len(rest) > 0:
		return m.Key, nil
	case string(text) == "null":
		return nil, nil
	case text[0] == '"' && json.Unmarshal(text, &unquoted) == nil:
		return []byte(unquoted), nil
	}
	return text, nil
}

// fetchLatestSchemaID returns the schema ID of a subject's latest version. It finds none if the subject has no
// versions, or if the user may not read it.
func (d *Decoder) fetchLatestSchemaID(ctx context.Context, subject string) (id int, found bool, err error) {
	s, err := d.fetchSchemaByVersion(ctx, subject, latestSchemaVersion)
	if denied, _ := errors.AsType[registryRejectedError](err); err == errSchemaNotRegistered || denied.httpStatus == http.StatusForbidden {
		return 0, false, nil
	}
	return s.ID, err == nil, err
}

// CollectTopicSchemas returns the schemas that determine a topic's columns. The latest schema of the topic's subject
// comes first, followed by the schemas of the sample messages, newest first. If a sample message has no usable schema,
// the first of the two errors says why.
func (d *Decoder) CollectTopicSchemas(
	ctx context.Context, topic string, sample []*kgo.Record,
) (schemas []*schema.Schema, badMessage, err error) {
	var names []string // the names of the Protobuf types in the sample
	for _, m := range slices.Backward(sample) {
		s, _, err := d.resolveSchemaAndPayload(ctx, m.Value, m.Timestamp)
		if _, isBadMessage := err.(badMessageError); isBadMessage {
			badMessage = err
		} else if err != nil {
			return nil, nil, err
		} else if !slices.Contains(schemas, s) {
			schemas = append(schemas, s)
			names = append(names, s.ProtoMessageName)
		}
	}
	latest, err := d.fetchLatestSchemas(ctx, topic, names)
	return append(latest, schemas...), badMessage, err
}

// fetchLatestSchemas returns the latest schema of a topic's values, if there is one. A Protobuf schema can define
// several message types, so the result then has one schema for each type in names that exists. If names is empty,
// it has the schema of the main type.
func (d *Decoder) fetchLatestSchemas(ctx context.Context, topic string, names []string) (schemas []*schema.Schema, _ error) {
	id, found, err := d.fetchLatestSchemaID(ctx, topic+valueSubjectSuffix)
	if !found {
		return nil, err
	}
	parsed, err := d.getOrFetchSchema(ctx, id, time.Now())
	if err != nil {
		return nil, err
	}

	if parsed.protoFile == nil {
		return []*schema.Schema{parsed.schema}, nil
	}
	if len(names) == 0 {
		names = []string{parsed.protoFile.RootMessageName()}
	}
	for _, name := range names {
		if s, err := parsed.protoFile.MessageSchema(name); err == nil {
			schemas = append(schemas, s)
		}
	}
	return schemas, nil
}

// resolveSchemaAndPayload returns the schema of a message's value or key. It also returns the payload, which follows
// the schema's ID.
func (d *Decoder) resolveSchemaAndPayload(ctx context.Context, message []byte, writtenAt time.Time) (*schema.Schema, []byte, error) {
	// Reject negative IDs here. A registry treats one as a wrong URL, and its answer would look like an outage.
	if len(message) < schemaPrefixBytes || message[0] != 0 || readSchemaID(message) > math.MaxInt32 {
		return nil, nil, badMessageError("the message doesn't begin with a schema's ID: to read plain messages, leave out the registry")
	}

	id := readSchemaID(message)
	data := message[schemaPrefixBytes:]
	parsed, err := d.getOrFetchSchema(ctx, id, writtenAt)
	if err != nil {
		return nil, nil, err
	}
	if parsed.protoFile == nil {
		return parsed.schema, data, nil
	}

	// In Protobuf, a list of indexes selects one of the file's message types.
	indexes, data, err := new(sr.ConfluentHeader).DecodeIndex(data, maxProtobufNestingDepth)
	if err != nil {
		return nil, nil, badMessageErrorf("the message doesn't fit its schema %d: %v", id, err)
	}
	name, err := parsed.protoFile.MessageNameAt(indexes)
	if err != nil {
		return nil, nil, badMessageErrorf("the message doesn't fit its schema %d: %v", id, err)
	}
	if parsed.protoSchemasByName[name] == nil {
		parsed.protoSchemasByName[name], err = parsed.protoFile.MessageSchema(name)
		if err != nil {
			return nil, nil, d.unreadableSchemaError(id, err)
		}
	}
	return parsed.protoSchemasByName[name], data, nil
}

// getOrFetchSchema returns the schema with the given ID, for a message that was written at the given time. If the
// message is recent, it waits up to maxRegistryReplicaLag for the schema to reach the registry's replica.
func (d *Decoder) getOrFetchSchema(ctx context.Context, id int, writtenAt time.Time) (*parsedSchema, error) {
	if parsed := d.schemasByID[id]; parsed != nil {
		return parsed, nil
	}

	if len(d.schemasByID)+len(d.notFoundAtByID) >= maxCachedSchemas {
		clear(d.schemasByID)
		clear(d.notFoundAtByID)
		clear(d.comparedWithLatest)
	}

	// Remember an unknown ID for maxRegistryReplicaLag, so that a series of bad messages doesn't cause one request
	// each. While the message is new, however, keep polling.
	for isNew := false; isNew || time.Since(d.notFoundAtByID[id]) >= maxRegistryReplicaLag; {
		s, err := d.fetchSchemaByID(ctx, id)
		if err == nil {
			return d.parseAndCacheSchema(ctx, id, s)
		} else if err != errSchemaNotRegistered {
			return nil, err
		}
		d.notFoundAtByID[id] = time.Now()
		isNew = time.Since(writtenAt).Abs() < maxRegistryReplicaLag
		if isNew {
			if err := sleep.For(ctx, maxRegistryReplicaLag/10); err != nil {
				return nil, err
			}
		}
	}
	return nil, badMessageErrorf("the schema registry at %s has no schema %d: check that it is the producer's registry", d.address, id)
}

// parseAndCacheSchema parses a schema, and remembers it.
func (d *Decoder) parseAndCacheSchema(ctx context.Context, id int, s sr.Schema) (*parsedSchema, error) {
	references, err := d.fetchReferencedSchemas(ctx, s)
	if err != nil {
		return nil, err
	}
	parsed := &parsedSchema{protoSchemasByName: map[string]*schema.Schema{}}
	switch s.Type {
	case sr.TypeProtobuf:
		parsed.protoFile, err = schema.ParseProtobuf(context.WithoutCancel(ctx), s.Schema, references)
	case sr.TypeJSON:
		parsed.schema, err = schema.ParseJSONSchema(s.Schema, references)
	default:
		parsed.schema, err = schema.ParseAvro(s.Schema, references)
	}
	if err != nil {
		return nil, d.unreadableSchemaError(id, err)
	}
	d.schemasByID[id] = parsed
	return parsed, nil
}

// unreadableSchemaError returns the fatal error for a schema that can't be read. The messages are not treated as bad
// records, because then all messages with this schema would be lost.
func (d *Decoder) unreadableSchemaError(id int, err error) error {
	return processor.Fatal("the schema %d of the registry at %s can't be read: %.500v", id, d.address, err)
}
