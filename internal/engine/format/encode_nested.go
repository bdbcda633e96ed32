package format

import (
	"bytes"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/extensions"

	"github.com/millrace/millrace/internal/base/sqlname"
)

// nested returns the appender for a column of a nested type, or nil for any other type.
func nested(col arrow.Array, s style) appender {
	switch c := col.(type) {
	case *array.Dictionary:
		values := text(c.Dictionary(), s)
		return func(b []byte, i int) []byte { return values(b, c.GetValueIndex(i)) }
	case *array.Map:
		return list(c, "{}", s, entries(c, s))
	case *array.Struct:
		return structs(c, s, false)
	case array.ListLike:
		return list(c, "[]", s, item(c.ListValues(), c.DataType().(arrow.ListLikeType).ElemField(), s))
	case *extensions.UUIDArray: // print a UUID's text, not its bytes
	case array.ExtensionArray:
		return text(c.Storage(), s)
	}
	return nil
}

// item returns the appender for the values inside a nested value. This appender also handles NULL, and quotes text
// if needed.
func item(col arrow.Array, f arrow.Field, s style) appender {
	_, isJSON := col.(*extensions.JSONArray)
	inner := fieldText(col, f, s)
	null := "NULL"
	quote := s == plain && (isJSON || isText(col.DataType()))
	if s == asJSON {
		null = "null"
	}
	return func(b []byte, i int) []byte {
		if isNull(col, i) {
			return append(b, null...)
		}
		start := len(b)
		b = inner(b, i)
		if quote && needsQuote(b[start:]) {
			return append(b[:start], quoted(string(b[start:]))...)
		}
		return b
	}
}

func isText(t arrow.DataType) bool {
	if d, ok := t.(*arrow.DictionaryType); ok {
		return isText(d.ValueType)
	}
	return arrow.IsBaseBinary(t.ID()) || t.ID() == arrow.STRING_VIEW || t.ID() == arrow.BINARY_VIEW
}

func needsQuote(v []byte) bool {
	return len(v) == 0 || len(bytes.Trim(v, " \t\n\v\f\r")) < len(v) ||
		bytes.ContainsAny(v, `"'(),:=[]{}`) || sqlname.Equal(string(v), "NULL")
}

var itemEscapes = strings.NewReplacer(`'`, `\'`, `\`, `\\`)

func quoted(v string) string { return "'" + itemEscapes.Replace(v) + "'" }

// separator returns the text between the items of a value.
func (s style) separator() string {
	if s == asJSON {
		return ","
	}
	return ", "
}

// list makes the appender of lists or maps.
func list(c array.ListLike, brackets string, s style, item appender) appender {
	return func(b []byte, i int) []byte {
		from, to := c.ValueOffsets(i)
		b = append(b, brackets[0])
		for k := from; k < to; k++ {
			if k > from {
				b = append(b, s.separator()...)
			}
			b = item(b, int(k))
		}
		return append(b, brackets[1])
	}
}

// entries returns the appender for a map's key-value pairs. In JSON, a key is always a string.
func entries(c *array.Map, s style) appender {
	t := c.DataType().(*arrow.MapType)
	key := item(c.Keys(), t.KeyField(), s)
	between := "="
	value := item(c.Items(), t.ItemField(), s)
	if s == asJSON {
		key = text(c.Keys(), asJSON)
		between = ":"
		if bare := text(c.Keys(), plain); !isText(t.KeyType()) {
			key = func(b []byte, i int) []byte { return AppendJSONString(b, string(bare(nil, i))) }
		}
	}
	return func(b []byte, i int) []byte { return value(append(key(b, i), between...), i) }
}

func structs(c *array.Struct, s style, asList bool) appender {
	t := c.DataType().(*arrow.StructType)
	fields := make([]appender, c.NumField())
	labels := make([]string, c.NumField())
	brackets := "{}"
	for k, f := range t.Fields() {
		fields[k] = item(c.Field(k), f, s)
		if k > 0 {
			labels[k] = s.separator()
		}
		switch {
		case asList:
			brackets = "[]"
		case s == asJSON:
			labels[k] += string(AppendJSONString(nil, f.Name)) + ":"
		case t.Field(0).Name == "": // a ROW, whose fields have no names
			brackets = "()"
		default:
			labels[k] += quoted(f.Name) + ": "
		}
	}
	return func(b []byte, i int) []byte {
		b = append(b, brackets[0])
		for k, f := range fields {
			b = f(append(b, labels[k]...), i)
		}
		return append(b, brackets[1])
	}
}
