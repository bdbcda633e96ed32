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
// base64, and package reader doesn't accept its forms of some other values either.
type protoDecoder struct {
	to    []byte
	limit int
	err   error // the first error
}

func (d *protoDecoder) take(text []byte, err error) {
	d.to = text
	d.err = cmp.Or(d.err, err)
}

// separate appends a comma, unless an object or an array has just begun.
func (d *protoDecoder) separate() {
	if last := d.to[len(d.to)-1]; last != '{' && last != '[' {
		d.to = append(d.to, ',')
	}
}

func (d *protoDecoder) message(m protoreflect.Message) {
	if kind := wellKnownAs(m.Descriptor()); kind != ordinary {
		d.wellKnown(kind, m)
		return
	}
	d.to = append(d.to, '{')
	for i, fields := 0, m.Descriptor().Fields(); i < fields.Len(); i++ {
		d.separate()
		f := fields.Get(i)
		d.to = append(format.AppendJSONString(d.to, string(f.Name())), ':')
		switch {
		case f.IsMap():
			d.entries(f.MapValue(), m.Get(f).Map())
		case f.IsList():
			d.items(f, m.Get(f).List())
		case f.HasPresence() && !m.Has(f):
			d.to = append(d.to, "null"...)
		default:
			d.value(f, m.Get(f))
		}
	}
	d.to = append(d.to, '}')
}

func (d *protoDecoder) items(f protoreflect.FieldDescriptor, list protoreflect.List) {
	d.to = append(d.to, '[')
	for i := range list.Len() {
		d.separate()
		d.value(f, list.Get(i))
	}
	d.to = append(d.to, ']')
}

// entries converts a map. It sorts the keys, so that a replay gives the same text.
func (d *protoDecoder) entries(values protoreflect.FieldDescriptor, m protoreflect.Map) {
	var keys []protoreflect.MapKey
	for key := range m.Range {
		keys = append(keys, key)
	}
	slices.SortFunc(keys, func(a, b protoreflect.MapKey) int { return cmp.Compare(a.String(), b.String()) })
	d.to = append(d.to, '{')
	for _, key := range keys {
		d.separate()
		d.take(appendString(d.to, []byte(key.String())))
		d.to = append(d.to, ':')
		d.value(values, m.Get(key))
	}
	d.to = append(d.to, '}')
}

func (d *protoDecoder) value(f protoreflect.FieldDescriptor, value protoreflect.Value) {
	if len(d.to) > d.limit {
		d.err = ErrTooLong
		return
	}
	switch v := value.Interface().(type) {
	case bool:
		d.to = strconv.AppendBool(d.to, v)
	case int32, int64:
		d.to = strconv.AppendInt(d.to, value.Int(), 10)
	case uint32, uint64:
		d.to = strconv.AppendUint(d.to, value.Uint(), 10)
	case float32, float64:
		d.to = appendFloat(d.to, value.Float())
	case string:
		d.take(appendString(d.to, []byte(v)))
	case []byte:
		d.to = format.AppendJSONBytes(d.to, v)
	case protoreflect.EnumNumber:
		if known := f.Enum().Values().ByNumber(v); known != nil {
			d.to = format.AppendJSONString(d.to, string(known.Name()))
		} else {
			d.to = fmt.Appendf(d.to, `"%d"`, v)
		}
	case protoreflect.Message:
		d.message(v)
	}
}

func (d *protoDecoder) wellKnown(kind wellKnown, m protoreflect.Message) {
	fields := m.Descriptor().Fields()
	field := func(i int) protoreflect.Value { return m.Get(fields.Get(i)) }
	switch kind {
	case wellKnownWrapper:
		d.value(fields.Get(0), field(0))
	case wellKnownTimestamp:
		d.to = appendTime(d.to, time.Unix(field(0).Int(), field(1).Int()), true)
	case wellKnownDuration:
		seconds := field(0).Int()
		nanos := field(1).Int()
		if seconds < 0 || seconds == 0 && nanos < 0 {
			d.to = append(d.to, '-')
			seconds = -seconds
			nanos = -nanos
		}
		d.to = fmt.Appendf(d.to, "%d.%09d", seconds, nanos)
		if nanos < 0 || nanos >= 1e9 {
			d.err = errors.New("a duration is malformed")
		}
	case wellKnownDecimal:
		d.take(appendDecimal(d.to, field(0).Bytes(), field(2).Int()))
	case wellKnownJSON:
		text, err := protojson.Marshal(m.Interface())
		compact := bytes.NewBuffer(d.to)
		// Compact the text, because the Protobuf library deliberately varies the whitespace in its JSON.
		err = cmp.Or(err, json.Compact(compact, text))
		d.take(compact.Bytes(), err)
	}
}
