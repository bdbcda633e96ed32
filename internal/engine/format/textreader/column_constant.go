package textreader

import (
	"encoding/hex"
	"fmt"
	"regexp"
	"time"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
)

// NewConstantArray returns a column in which every row has the same value. The value is specified as text that DuckDB
// would cast to typ.
func NewConstantArray(text, typ string, rows int) (arrow.Array, error) {
	b := newColumnBuilder("", typ, &Column{}, &DecoderOptions{TimeZone: time.UTC, FallbackParser: unescapeBlob})
	for range rows {
		if !b.appendValue([]byte(text)) && !b.appendUsingFallback([]byte(text), false) {
			return nil, fmt.Errorf("the value %.60q doesn't fit the type %s", text, typ)
		}
	}
	return array.MakeFromData(b.finish()), nil
}

// unescapeBlob is a DecoderOptions.FallbackParser that accepts only the type BLOB, and decodes its \xHH escapes.
func unescapeBlob(typ string, text []byte, _ bool) ([]byte, bool) {
	return regexp.MustCompile(`\\x[[:xdigit:]]{2}`).ReplaceAllFunc(text, func(escape []byte) []byte {
		value, _ := hex.DecodeString(string(escape[2:])) // can't fail, because the pattern matches only hex digits
		return value
	}), typ == "BLOB"
}
