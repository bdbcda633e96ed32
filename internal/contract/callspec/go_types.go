package callspec

import (
	"reflect"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/strictjson"
)

// EncodingOf returns the encoding of a Go type: Text for string types, Bytes for byte slices, and otherwise JSON. A byte
// slice that encodes itself, such as json.RawMessage, is JSON too.
func EncodingOf(t reflect.Type) pb.ValueEncoding {
	switch {
	case t.Kind() == reflect.String:
		return Text
	case t.Kind() == reflect.Slice && t.Elem() == reflect.TypeFor[byte]() && !strictjson.HasMarshaler(t):
		return Bytes
	}
	return JSON
}
