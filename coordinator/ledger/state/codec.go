package state

import (
	"bytes"
	"errors"
	"fmt"
	"hash/fnv"
	"reflect"
	"sync"

	"github.com/vmihailenco/msgpack/v5"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	facts "github.com/millrace/millrace/internal/factsv1"
)

// Fact is a durable state change: one of the messages in facts.Fact.
type Fact = proto.Message

// factNumbers maps each message in facts.Fact to its field number.
var factNumbers = sync.OnceValue(func() map[protoreflect.MessageDescriptor]protowire.Number {
	numbers := map[protoreflect.MessageDescriptor]protowire.Number{}
	fields := (&facts.Fact{}).ProtoReflect().Descriptor().Fields()
	for i := range fields.Len() {
		numbers[fields.Get(i).Message()] = fields.Get(i).Number()
	}
	return numbers
})

// Encode returns a fact as an encoded facts.Fact.
func Encode(f Fact) []byte {
	body := plan.Marshal(f)
	tag := protowire.AppendTag(make([]byte, 0, len(body)+8), factNumbers()[f.ProtoReflect().Descriptor()], protowire.BytesType)
	return protowire.AppendBytes(tag, body)
}

// ErrNewer is the error for a fact of an unknown kind.
var ErrNewer = errors.New("a newer version of Millrace has written this log: use that version")

// Decode undoes Encode. It also reads the facts of older versions.
func Decode(b []byte) (Fact, error) {
	m, err := (&facts.Fact{}).ProtoReflect(), error(nil)
	if len(b) > 0 && b[0] < 128 {
		err = readOldFact(b, m)
	} else {
		err = proto.Unmarshal(b, m.Interface())
	}
	if err != nil {
		return nil, fmt.Errorf("a fact that can't be read: %w", err)
	}
	field := m.WhichOneof(m.Descriptor().Oneofs().Get(0))
	if field == nil {
		return nil, fmt.Errorf("%w (unknown fact %.2x)", ErrNewer, b)
	}
	return m.Get(field).Message().Interface(), nil
}

// A snapshot is the State in MessagePack, by the Go names of its fields. So fields may be added, but
// a renamed one needs an alias. The messages in the state are stored in their protobuf encoding.
func init() {
	for _, m := range []proto.Message{&facts.Settings{}, &facts.Fault{}, &pb.Plan{}, &pb.Output{}, &pb.Counters{}, &pb.Failure{}} {
		msgpack.Register(m, encodeMessage, decodeMessage)
	}
}

func encodeMessage(e *msgpack.Encoder, v reflect.Value) error {
	return e.EncodeBytes(plan.Marshal(v.Interface().(proto.Message)))
}

func decodeMessage(d *msgpack.Decoder, v reflect.Value) error {
	stored, err := d.DecodeInterface()
	if err != nil || stored == nil {
		return err
	}
	v.Set(reflect.New(v.Type().Elem()))
	return readMessage(stored, v.Interface().(proto.Message).ProtoReflect())
}

// Snapshot encodes the whole state. Equal states give equal bytes.
func (s *State) Snapshot() []byte {
	var b bytes.Buffer
	e := msgpack.NewEncoder(&b)
	e.SetOmitEmpty(true)
	e.UseCompactInts(true)
	if err := e.Encode(s); err != nil {
		panic("state: " + err.Error()) // a state holds only plain values and messages
	}
	return b.Bytes()
}

// Restore undoes Snapshot. An empty snapshot gives a new state.
func Restore(snapshot []byte) (*State, error) {
	s := New()
	if len(snapshot) == 0 {
		return s, nil
	}
	if err := msgpack.Unmarshal(snapshot, s); err != nil {
		return nil, fmt.Errorf("a snapshot that can't be read: %w", err)
	}
	for _, j := range s.Jobs {
		s.jobs[j.ID] = j
		j.setPlan(j.Plan)
	}
	for _, k := range s.Keys {
		if j := s.jobs[k.Job]; j != nil { // older versions didn't store the user
			k.User = j.Settings.User
		}
		s.keys[keyOf{k.User, k.Name}] = k
	}
	return s, nil
}

// SumOf returns the hash of a job's whole submission.
func SumOf(f *facts.JobAdded) uint64 {
	if o := f.Settings.Overflow; o != nil {
		return o.Submission
	}
	return Sum(f.Spec, f.Uploads, f.PlanOnly)
}

// Sum is a hash that distinguishes submissions with the same key.
func Sum(spec, uploads []byte, planOnly bool) uint64 {
	h := fnv.New64a()
	h.Write(spec)    //nolint:errcheck // it has no errors
	h.Write(uploads) //nolint:errcheck
	if planOnly {
		h.Write([]byte{1}) //nolint:errcheck
	}
	return h.Sum64()
}
