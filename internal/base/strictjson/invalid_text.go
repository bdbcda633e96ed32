// Package strictjson finds the cases in which encoding/json would silently change a value: a string that is not valid
// UTF-8, and a null that would become zero. Go functions and the Go client share these checks, and decide what a failed
// check means.
//
// The module go-json-experiment/json can refuse invalid UTF-8 and wrong array lengths by itself. However, it treats the
// standard library's json.Number as a string, and its API is unstable, which would break the programs that link us.
package strictjson

import (
	"bytes"
	"encoding"
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"regexp"
	"sync"
	"unicode/utf8"
	"unsafe"
)

// A Go string may hold any bytes, but JSON, Parquet and Arrow require UTF-8. This file finds the strings that
// encoding/json would change.

// ErrInvalidUTF8 is the error for a string that JSON can't hold.
var ErrInvalidUTF8 = errors.New("a string is not valid UTF-8; repair it with strings.ToValidUTF8, or use a []byte")

// Marshal is like json.Marshal, but fails instead of replacing invalid UTF-8.
func Marshal(v any) ([]byte, error) {
	text, err := json.Marshal(v)
	if err != nil {
		return nil, err
	}
	return text, CheckMarshalled(text, v)
}

// CheckMarshalled fails if the JSON for v is not UTF-8, or if encoding/json has replaced bytes in it. That package
// writes a replacement as an escape, but a genuine U+FFFD as it is. A json.RawMessage may contain the escape too,
// so the value itself has the last word.
func CheckMarshalled(text []byte, v any) error {
	if !utf8.Valid(text) {
		return ErrInvalidUTF8
	}
	if bytes.Contains(text, []byte(`\ufffd`)) && (&invalidTextSearch{callsMarshalText: true}).finds(reflect.ValueOf(v), 0) {
		return ErrInvalidUTF8
	}
	return nil
}

// surrogateEscapes matches an escaped backslash, a pair of surrogates, or a lone surrogate, which alone has six bytes.
var surrogateEscapes = sync.OnceValue(func() *regexp.Regexp {
	return regexp.MustCompile(`(?i)\\\\|\\ud[89ab]..\\ud[c-f]..|\\ud[89a-f]..`)
})

// CheckDecodable fails if encoding/json would replace a part of a string with U+FFFD when it decodes text.
func CheckDecodable(text []byte) error {
	if !utf8.Valid(text) {
		return errors.New("it is not JSON, but binary data")
	}
	if !bytes.Contains(text, []byte(`\ud`)) && !bytes.Contains(text, []byte(`\uD`)) {
		return nil
	}
	for _, escape := range surrogateEscapes().FindAll(text, -1) {
		if len(escape) == len(`\ud800`) {
			return fmt.Errorf("a string has the lone surrogate %s, which UTF-8 can't hold", escape)
		}
	}
	return nil
}

// HasInvalidText reports whether any string in a value is not valid UTF-8.
func HasInvalidText(v reflect.Value) bool { return new(invalidTextSearch).finds(v, 0) }

// invalidTextSearch looks for invalid UTF-8 anywhere in a value.
type invalidTextSearch struct {
	callsMarshalText bool
	visited          map[visitedPointer]bool
}

type visitedPointer struct {
	address unsafe.Pointer
	typ     reflect.Type
}

// maxSearchDepth ends the search in a slice or a map that contains itself. encoding/json decodes no deeper value.
const maxSearchDepth = 10_000

func (s *invalidTextSearch) finds(v reflect.Value, depth int) bool {
	if depth > maxSearchDepth || !v.IsValid() {
		return false
	}
	if s.callsMarshalText && marshalsInvalidText(v) {
		return true
	}

	switch v.Kind() {
	case reflect.String:
		return !utf8.ValidString(v.String())
	case reflect.Pointer:
		return s.markVisited(v) && s.finds(v.Elem(), depth+1)
	case reflect.Interface:
		return s.finds(v.Elem(), depth+1)
	case reflect.Slice, reflect.Array:
		for i := range v.Len() {
			if s.finds(v.Index(i), depth+1) {
				return true
			}
		}
	case reflect.Map:
		for key, value := range v.Seq2() {
			if s.finds(key, depth+1) || s.finds(value, depth+1) {
				return true
			}
		}
	case reflect.Struct:
		// Include unexported fields, which a MarshalJSON method may encode.
		for i := range v.NumField() {
			if s.finds(v.Field(i), depth+1) && v.Type().Field(i).Tag.Get("json") != "-" {
				return true
			}
		}
	}
	return false
}

// markVisited records a pointer, and returns false if it was recorded before.
func (s *invalidTextSearch) markVisited(pointer reflect.Value) bool {
	key := visitedPointer{pointer.UnsafePointer(), pointer.Type()}
	if s.visited[key] {
		return false
	}
	if s.visited == nil {
		s.visited = map[visitedPointer]bool{}
	}
	s.visited[key] = true
	return true
}

func marshalsInvalidText(v reflect.Value) bool {
	if !v.CanInterface() || v.Kind() == reflect.Pointer || v.Kind() == reflect.Interface {
		return false
	}
	if v.CanAddr() {
		v = v.Addr()
	}
	marshaler, ok := reflect.TypeAssert[encoding.TextMarshaler](v)
	if !ok {
		return false
	}
	text, err := marshaler.MarshalText()
	return err == nil && !utf8.Valid(text)
}
