package callspec

import (
	"reflect"

	pb "github.com/millrace/millrace/api/millracev1"
)

// EncodingOf returns the encoding of a Go type: Text for string types, Bytes for []byte, and otherwise JSON.
func EncodingOf[T any]() pb.ValueEncoding {
	switch t := reflect.TypeFor[T](); {
	case t.Kind() == reflect.String:
		return Text
	case t == reflect.TypeFor[[]byte]():
		return Bytes
	}
	return JSON
}
