package state

import (
	"errors"
	"fmt"
	"sync"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/millrace/millrace/coordinator/ledger/model"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// Fact is a durable state change: one of the messages in facts.Fact.
type Fact = proto.Message

// factFieldNumbers maps each message in facts.Fact to its field number.
var factFieldNumbers = sync.OnceValue(func() map[protoreflect.MessageDescriptor]protowire.Number {
	numbers := map[protoreflect.MessageDescriptor]protowire.Number{}
	fields := (&facts.Fact{}).ProtoReflect().Descriptor().Fields()
	for i := range fields.Len() {
		numbers[fields.Get(i).Message()] = fields.Get(i).Number()
	}
	return numbers
})

// EncodeFact returns a fact as an encoded facts.Fact. That message is a oneof, so its encoding is just the fact itself,
// preceded by a field tag and a length.
func EncodeFact(f Fact) []byte {
	const headerBytes = 8 // enough for the tag and the length
	body := model.MustMarshal(f)
	number := factFieldNumbers()[f.ProtoReflect().Descriptor()]
	tag := protowire.AppendTag(make([]byte, 0, headerBytes+len(body)), number, protowire.BytesType)
	return protowire.AppendBytes(tag, body)
}

// ErrNewerVersion is the error for a fact or a snapshot with a field that this version doesn't know.
var ErrNewerVersion = errors.New("a newer version of Millrace has written this log: use that version")

// DecodeFact decodes a fact that EncodeFact has encoded.
func DecodeFact(b []byte) (Fact, error) {
	m := (&facts.Fact{}).ProtoReflect()
	if err := unmarshalStrict(b, m.Interface()); err != nil {
		return nil, fmt.Errorf("read a log record: %w", err)
	}
	field := m.WhichOneof(m.Descriptor().Oneofs().Get(0))
	if field == nil {
		return nil, errors.New("read a log record: it is empty")
	}
	return m.Get(field).Message().Interface(), nil
}

// unmarshalStrict decodes a fact or a snapshot. It returns ErrNewerVersion if the data has a field from a newer version
// of Millrace.
func unmarshalStrict(b []byte, m proto.Message) error {
	if err := proto.Unmarshal(b, m); err != nil {
		return err
	}
	return rejectUnknownFields(m.ProtoReflect())
}

// rejectUnknownFields returns ErrNewerVersion if m has an unknown field. It also checks the nested messages that belong
// to package facts. A replica that ignored an unknown field would end up with a different state than the leader.
//
// It doesn't check nested messages from the worker and client protocols, because a worker or a client must not be
// able to make a log unreadable. The state keeps these messages whole, including their unknown fields.
func rejectUnknownFields(m protoreflect.Message) error {
	if unknown := m.GetUnknown(); len(unknown) > 0 {
		number, _, _ := protowire.ConsumeTag(unknown)
		return fmt.Errorf("%w (%s has the unknown field %d)", ErrNewerVersion, m.Descriptor().Name(), number)
	}

	var err error
	m.Range(func(field protoreflect.FieldDescriptor, value protoreflect.Value) bool {
		err = rejectUnknownNestedFields(field, value)
		return err == nil
	})
	return err
}

// rejectUnknownNestedFields calls rejectUnknownFields for each message of package facts in one field's value.
func rejectUnknownNestedFields(field protoreflect.FieldDescriptor, value protoreflect.Value) error {
	nested := field.Message()
	if nested == nil || field.IsMap() || nested.ParentFile().Package() != field.ParentFile().Package() {
		return nil
	}
	if !field.IsList() {
		return rejectUnknownFields(value.Message())
	}

	list := value.List()
	for i := range list.Len() {
		if err := rejectUnknownFields(list.Get(i).Message()); err != nil {
			return err
		}
	}
	return nil
}
