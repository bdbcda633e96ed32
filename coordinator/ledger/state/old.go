package state

import (
	"bytes"
	"cmp"
	"fmt"
	"reflect"
	"strings"
	"time"

	"github.com/vmihailenco/msgpack/v5"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	facts "github.com/millrace/millrace/internal/factsv1"
)

// This file reads the logs of older versions. Those stored Go structs in MessagePack in place of
// messages. Most fields have kept their names, apart from the spelling.

// oldNames maps the other fields, as Message.OldName, to their JSON names. "-" drops a field.
var oldNames = map[string]string{
	"Output.Length": "objectBytes", "FileList.Length": "objectBytes", "StoredSpec.Length": "objectBytes",
	"FileList.Sum": "sha256", "StoredSpec.Sum": "sha256", "Plan.List": "fileList", "JobRestarted.Widenings": "cause",
	"Split.Fragment": "source", "Split.Index": "fragment",
	"Settings.Deadline": "limits.deadline", "Settings.BatchTimeout": "limits.batchTimeout",
	"Settings.RetryBudget": "limits.retryBudget", "Settings.MaxConcurrency": "limits.maxConcurrency",
	"StagePlan.Cut": "-", "StagePlan.Scan": "-", "StagePlan.Reads": "-", "StagePlan.Requires": "-", // the payload has them
}

// readOldFact reads a fact into a facts.Fact. Its first byte is its field number minus 100.
func readOldFact(b []byte, into protoreflect.Message) error {
	field := into.Descriptor().Fields().ByNumber(100 + protoreflect.FieldNumber(b[0]))
	if field == nil {
		return nil
	}
	if err := msgpack.NewDecoder(bytes.NewReader(b[1:])).Skip(); err != nil { // decoding would allocate a list by its claimed length
		return err
	}
	var stored any
	if err := msgpack.Unmarshal(b[1:], &stored); err != nil {
		return err
	}
	fact := into.Mutable(field).Message()
	if added, is := fact.Interface().(*facts.JobAdded); is {
		added.Settings = &facts.Settings{} // empty settings were left out
	}
	return readMessage(stored, fact)
}

// readMessage merges a decoded MessagePack value into a message.
func readMessage(stored any, into protoreflect.Message) (err error) {
	defer func() {
		if r := recover(); r != nil { // reflection panics if a value has the wrong type
			err = fmt.Errorf("a %s with a wrong value: %v", into.Descriptor().Name(), r)
		}
	}()
	merge(stored, into)
	return nil
}

func merge(stored any, into protoreflect.Message) {
	switch v := stored.(type) {
	case []byte:
		if err := (proto.UnmarshalOptions{Merge: true}).Unmarshal(v, into.Interface()); err != nil {
			panic(err)
		}
	case []any: // some plans were the last item of a list, so that earlier versions could not read them
		merge(v[len(v)-1], into)
	case map[string]any:
		if rest := v["Payload"]; rest != nil { // the fields that the ledger didn't interpret
			merge(rest, into)
		}
		for name, value := range v {
			if m, f := findField(into, name); f != nil && value != nil {
				setField(m, f, value)
			}
		}
		if f, is := into.Interface().(*pb.Fragment); is && v["Unindexed"] != nil && len(f.Cuts) == 0 && !plan.Unindexed(f) {
			tag := protowire.AppendTag(nil, plan.UnindexedField, protowire.VarintType) // the oldest payloads lack this field
			into.SetUnknown(protowire.AppendVarint(tag, valueOf(v["Unindexed"], protoreflect.ValueOfUint64(0)).Uint()))
		}
	default: // a number for a message is a duration
		nanoseconds := valueOf(v, protoreflect.ValueOfInt64(0)).Int()
		proto.Merge(into.Interface(), durationpb.New(time.Duration(nanoseconds)))
	}
}

// findField returns the field for an old name, or nil, and the message that has it.
func findField(m protoreflect.Message, old string) (protoreflect.Message, protoreflect.FieldDescriptor) {
	name := cmp.Or(oldNames[string(m.Descriptor().Name())+"."+old], strings.ToLower(old[:1])+old[1:])
	if outer, inner, nested := strings.Cut(name, "."); nested {
		m, name = m.Mutable(m.Descriptor().Fields().ByJSONName(outer)).Message(), inner
	}
	return m, m.Descriptor().Fields().ByJSONName(name)
}

func setField(m protoreflect.Message, f protoreflect.FieldDescriptor, stored any) {
	switch {
	case f.IsMap(): // labels and counters were lists of pairs
		for _, item := range stored.([]any) {
			pair, value := item.(map[string]any), f.MapValue().Default()
			if v := pair["Value"]; v != nil {
				value = valueOf(v, value)
			}
			key, _ := cmp.Or(pair["Key"], pair["Name"]).(string)
			m.Mutable(f).Map().Set(protoreflect.ValueOfString(key).MapKey(), value)
		}
	case f.IsList():
		list := m.Mutable(f).List()
		for _, item := range stored.([]any) {
			list.Append(valueOf(item, list.NewElement()))
		}
	default:
		m.Set(f, valueOf(stored, m.NewField(f)))
	}
}

// valueOf converts a stored value to the type of an empty value.
func valueOf(stored any, empty protoreflect.Value) protoreflect.Value {
	if m, is := empty.Interface().(protoreflect.Message); is {
		merge(stored, m)
		return empty
	}
	return protoreflect.ValueOf(reflect.ValueOf(stored).Convert(reflect.TypeOf(empty.Interface())).Interface())
}

// DecodeMsgpack also reads the jobs of older snapshots, whose stages are in a list of one "epoch".
func (j *Job) DecodeMsgpack(d *msgpack.Decoder) error {
	type Fields Job
	var stored struct {
		Fields
		Epochs    []struct{ Stages []*Stage }
		Widenings *pb.Failure
	}
	err := d.Decode(&stored)
	if *j = Job(stored.Fields); len(stored.Epochs) > 0 {
		j.Stages, j.RestartedBy = stored.Epochs[0].Stages, stored.Widenings
	}
	j.Settings = cmp.Or(j.Settings, &facts.Settings{}) // empty settings were left out
	return err
}
