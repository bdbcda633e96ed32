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

// EncodeFact returns a fact as an encoded facts.Fact.
func EncodeFact(f Fact) []byte {
	body := model.MustMarshal(f)
	tag := protowire.AppendTag(make([]byte, 0, len(body)+8), factFieldNumbers()[f.ProtoReflect().Descriptor()], protowire.BytesType)
	return protowire.AppendBytes(tag, body)
}

// ErrNewerVersion is the error for a fact or a snapshot with a field that this version doesn't know.
var ErrNewerVersion = errors.New("a newer version of Millrace has written this log: use that version")

// DecodeFact decodes a fact that Encode has encoded.
func DecodeFact(b []byte) (Fact, error) {
	m := (&facts.Fact{}).ProtoReflect()
	if err := unmarshalStrict(b, m.Interface()); err != nil {
		return nil, fmt.Errorf("read a fact: %w", err)
	}
	field := m.WhichOneof(m.Descriptor().Oneofs().Get(0))
	if field == nil {
		return nil, errors.New("read a fact: it is empty")
	}
	return m.Get(field).Message().Interface(), nil
}

// unmarshalStrict decodes a fact or a snapshot. It returns ErrNewerVersion if the data has a field from a newer version of
// Millrace.
func unmarshalStrict(b []byte, m proto.Message) error {
	if err := proto.Unmarshal(b, m); err != nil {
		return err
	}
	return rejectUnknownFields(m.ProtoReflect())
}

// rejectUnknownFields returns ErrNewerVersion if m has an unknown field. It also checks the nested messages that belong to package
// facts. A replica that ignored an unknown field would end up with a different state than the leader.
//
// It doesn't check nested messages from the worker and client protocols, because a worker or a client must not be
// able to make a log unreadable. The state keeps these messages whole, including their unknown fields.
func rejectUnknownFields(m protoreflect.Message) (err error) {
	if unknown := m.GetUnknown(); len(unknown) > 0 {
		number, _, _ := protowire.ConsumeTag(unknown)
		return fmt.Errorf("%w (%s has the unknown field %d)", ErrNewerVersion, m.Descriptor().Name(), number)
	}
	m.Range(func(field protoreflect.FieldDescriptor, v protoreflect.Value) bool {
		switch inner := field.Message(); {
		case inner == nil || field.IsMap() || inner.ParentFile().Package() != field.ParentFile().Package():
		case field.IsList():
			for i := 0; i < v.List().Len() && err == nil; i++ {
				err = rejectUnknownFields(v.List().Get(i).Message())
			}
		default:
			err = rejectUnknownFields(v.Message())
		}
		return err == nil
	})
	return err
}
