package schema

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"time"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/millrace/millrace/internal/engine/format"
)

// protoDecoder converts one message to JSON. Protobuf's standard JSON encoding can't be used: it writes bytes in
// base64, and package textreader doesn't accept its forms of some other values either.
type protoDecoder struct {
	output         []byte
	maxOutputBytes int
	err            error // the first error
}

// setOutput stores the results of an append function, and keeps the first error.
func (d *protoDecoder) setOutput(text []byte, err error) {
	d.output = text
	d.err = cmp.Or(d.err, err)
}

// appendSeparator appends a comma, unless an object or an array has just begun.
func (d *protoDecoder) appendSeparator() {
	if last := d.output[len(d.output)-1]; last != '{' && last != '[' {
		d.output = append(d.output, ',')
	}
}

// appendMessage converts a message to an object that has all its fields. An unset field is null if it tracks presence,
// and otherwise has its default value.
func (d *protoDecoder) appendMessage(m protoreflect.Message) {
	if kind := classifyWellKnownType(m.Descriptor()); kind != notWellKnown {
		d.appendWellKnownType(kind, m)
		return
	}

	d.output = append(d.output, '{')
	for i, fields := 0, m.Descriptor().Fields(); i < fields.Len(); i++ {
		d.appendSeparator()
		f := fields.Get(i)
		d.output = append(format.AppendJSONString(d.output, string(f.Name())), ':')
		switch {
		case f.IsMap():
			d.appendMap(f.MapValue(), m.Get(f).Map())
		case f.IsList():
			d.appendList(f, m.Get(f).List())
		case f.HasPresence() && !m.Has(f):
			d.output = append(d.output, "null"...)
		default:
			d.appendValue(f, m.Get(f))
		}
	}
	d.output = append(d.output, '}')
}

func (d *protoDecoder) appendList(f protoreflect.FieldDescriptor, list protoreflect.List) {
	d.output = append(d.output, '[')
	for i := range list.Len() {
		d.appendSeparator()
		d.appendValue(f, list.Get(i))
	}
	d.output = append(d.output, ']')
}

// appendMap converts a map. It sorts the keys, so that a replay gives the same text.
func (d *protoDecoder) appendMap(values protoreflect.FieldDescriptor, m protoreflect.Map) {
	var keys []protoreflect.MapKey
	for key := range m.Range {
		keys = append(keys, key)
	}
	slices.SortFunc(keys, func(a, b protoreflect.MapKey) int { return cmp.Compare(a.String(), b.String()) })

	d.output = append(d.output, '{')
	for _, key := range keys {
		d.appendSeparator()
		d.setOutput(appendJSONString(d.output, []byte(key.String())))
		d.output = append(d.output, ':')
		d.appendValue(values, m.Get(key))
	}
	d.output = append(d.output, '}')
}

// appendValue converts a single value of the field f. An enum becomes its name, or its number as text if unknown.
func (d *protoDecoder) appendValue(f protoreflect.FieldDescriptor, value protoreflect.Value) {
	if len(d.output) > d.maxOutputBytes {
		d.err = ErrValueTooLong
		return
	}

	switch v := value.Interface().(type) {
	case bool:
		d.output = strconv.AppendBool(d.output, v)
	case int32, int64:
		d.output = strconv.AppendInt(d.output, value.Int(), 10)
	case uint32, uint64:
		d.output = strconv.AppendUint(d.output, value.Uint(), 10)
	case float32, float64:
		d.output = appendJSONFloat(d.output, value.Float())
	case string:
		d.setOutput(appendJSONString(d.output, []byte(v)))
	case []byte:
		d.output = format.AppendJSONBytes(d.output, v)
	case protoreflect.EnumNumber:
		if known := f.Enum().Values().ByNumber(v); known != nil {
			d.output = format.AppendJSONString(d.output, string(known.Name()))
		} else {
			d.output = fmt.Appendf(d.output, `"%d"`, v)
		}
	case protoreflect.Message:
		d.appendMessage(v)
	}
}

// appendWellKnownType converts a message that stands for a simple value. Its fields are accessed by index, which is
// safe because a schema can't redefine these types.
func (d *protoDecoder) appendWellKnownType(kind wellKnownType, m protoreflect.Message) {
	fields := m.Descriptor().Fields()
	field := func(i int) protoreflect.Value { return m.Get(fields.Get(i)) }
	switch kind {
	case wellKnownWrapper:
		d.appendValue(fields.Get(0), field(0))
	case wellKnownTimestamp: // seconds, nanos
		d.output = appendJSONTimestamp(d.output, time.Unix(field(0).Int(), field(1).Int()), true)
	case wellKnownDuration:
		seconds := field(0).Int()
		nanos := field(1).Int()
		if seconds < 0 || seconds == 0 && nanos < 0 {
			d.output = append(d.output, '-')
			seconds = -seconds
			nanos = -nanos
		}
		d.output = fmt.Appendf(d.output, "%d.%09d", seconds, nanos)
		if nanos < 0 || nanos >= 1e9 {
			d.err = errors.New("a duration is malformed")
		}
	case wellKnownDecimal: // value, precision, scale
		d.setOutput(appendDecimal(d.output, field(0).Bytes(), field(2).Int()))
	case wellKnownJSON:
		text, err := protojson.Marshal(m.Interface())
		compact := bytes.NewBuffer(d.output)
		// Compact the text, because the Protobuf library deliberately varies the whitespace in its JSON.
		err = cmp.Or(err, json.Compact(compact, text))
		d.setOutput(compact.Bytes(), err)
	}
}
