package format

import (
	"bytes"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/extensions"

	"github.com/millrace/millrace/internal/base/sqlname"
)

// This file formats lists, maps and structs, either as JSON or as DuckDB casts them to text:
//
//	type    JSON             text
//	list    [1,null]         [1, NULL]
//	map     {"a":1}          {a=1}
//	struct  {"a":"x, y"}     {'a': 'x, y'}

// nestedAppender returns the appender for a column of a nested type, or nil for any other type.
func nestedAppender(col arrow.Array, s textStyle) valueAppender {
	switch c := col.(type) {
	case *array.Dictionary:
		values := arrayAppender(c.Dictionary(), s)
		return func(b []byte, i int) []byte { return values(b, c.GetValueIndex(i)) }
	case *array.Map:
		return listAppender(c, "{}", s, mapEntryAppender(c, s))
	case *array.Struct:
		return structAppender(c, s, false)
	case array.ListLike:
		return listAppender(c, "[]", s, elementAppender(c.ListValues(), c.DataType().(arrow.ListLikeType).ElemField(), s))
	case *extensions.UUIDArray: // print a UUID's text, not its bytes
	case array.ExtensionArray:
		return arrayAppender(c.Storage(), s)
	}
	return nil
}

// elementAppender returns the appender for the values inside a nested value. This appender also handles NULL, and
// quotes text if needed.
func elementAppender(col arrow.Array, f arrow.Field, s textStyle) valueAppender {
	_, isJSON := col.(*extensions.JSONArray)
	inner := fieldAppender(col, f, s)
	null := "NULL"
	quote := s == styleText && (isJSON || isText(col.DataType()))
	if s.isJSON() {
		null = "null"
	}

	return func(b []byte, i int) []byte {
		if isNull(col, i) {
			return append(b, null...)
		}
		start := len(b)
		b = inner(b, i)
		if quote && elementNeedsQuotes(b[start:]) {
			return append(b[:start], quoteElement(string(b[start:]))...)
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

// elementNeedsQuotes reports whether a text would be misread inside a nested value: it is empty, begins or ends with
// white space, contains punctuation of the nested syntax, or spells NULL.
func elementNeedsQuotes(v []byte) bool {
	return len(v) == 0 || len(bytes.Trim(v, " \t\n\v\f\r")) < len(v) ||
		bytes.ContainsAny(v, `"'(),:=[]{}`) || sqlname.Equal(string(v), "NULL")
}

var elementEscaper = strings.NewReplacer(`'`, `\'`, `\`, `\\`)

func quoteElement(v string) string { return "'" + elementEscaper.Replace(v) + "'" }

// elementSeparator returns the text between the items of a value.
func (s textStyle) elementSeparator() string {
	if s.isJSON() {
		return ","
	}
	return ", "
}

// listAppender makes the appender of lists or maps.
func listAppender(c array.ListLike, brackets string, s textStyle, item valueAppender) valueAppender {
	return func(b []byte, i int) []byte {
		from, to := c.ValueOffsets(i)
		b = append(b, brackets[0])
		for k := from; k < to; k++ {
			if k > from {
				b = append(b, s.elementSeparator()...)
			}
			b = item(b, int(k))
		}
		return append(b, brackets[1])
	}
}

// mapEntryAppender returns the appender for a map's key-value pairs. In JSON, a key is always a string.
func mapEntryAppender(c *array.Map, s textStyle) valueAppender {
	t := c.DataType().(*arrow.MapType)
	key := elementAppender(c.Keys(), t.KeyField(), s)
	separator := "="
	value := elementAppender(c.Items(), t.ItemField(), s)
	if s.isJSON() {
		key = arrayAppender(c.Keys(), s)
		separator = ":"
		isJSONString := isText(t.KeyType()) || t.KeyType().ID() == arrow.TIMESTAMP
		if keyText := arrayAppender(c.Keys(), styleText); !isJSONString {
			key = func(b []byte, i int) []byte { return AppendJSONString(b, string(keyText(nil, i))) }
		}
	}
	return func(b []byte, i int) []byte { return value(append(key(b, i), separator...), i) }
}

// structAppender returns the appender for structs. With asList, it omits the field names, as for a Python tuple.
func structAppender(c *array.Struct, s textStyle, asList bool) valueAppender {
	t := c.DataType().(*arrow.StructType)
	fields := make([]valueAppender, c.NumField())
	prefixes := make([]string, c.NumField())
	brackets := "{}"
	for k, f := range t.Fields() {
		fields[k] = elementAppender(c.Field(k), f, s)
		if k > 0 {
			prefixes[k] = s.elementSeparator()
		}
		switch {
		case asList:
			brackets = "[]"
		case s.isJSON():
			prefixes[k] += string(AppendJSONString(nil, f.Name)) + ":"
		case t.Field(0).Name == "": // a ROW, whose fields have no names
			brackets = "()"
		default:
			prefixes[k] += quoteElement(f.Name) + ": "
		}
	}

	return func(b []byte, i int) []byte {
		b = append(b, brackets[0])
		for k, f := range fields {
			b = f(append(b, prefixes[k]...), i)
		}
		return append(b, brackets[1])
	}
}
