package function

import (
	"bytes"
	"encoding/json"
	"fmt"
	"reflect"

	"github.com/millrace/millrace/internal/base/strictjson"
)

// checkResultType refuses a struct that a function can't emit, so that its worker fails at startup and not in a job.
func checkResultType(t reflect.Type) error {
	for _, f := range strictjson.Fields(t) {
		if rowKey(f) == "" && !needsJSONRows(t) {
			continue // nothing encodes this field
		}
		if bad := findUnencodableType(f.Type, map[reflect.Type]bool{}); bad != nil {
			return fmt.Errorf("the field %v.%s can't be written, because JSON has no form for %v: change its type, or tag it json:\"-\"", t, f.Name, bad)
		}
	}
	return checkPromotedMarshaler(t)
}

// findUnencodableType returns a part of a type that encoding/json refuses, or nil. The map seen ends the recursion for
// types that contain themselves.
func findUnencodableType(t reflect.Type, seen map[reflect.Type]bool) reflect.Type {
	if seen[t] || strictjson.HasMarshaler(t) {
		return nil
	}
	seen[t] = true

	switch t.Kind() {
	case reflect.Func, reflect.Chan, reflect.UnsafePointer, reflect.Complex64, reflect.Complex128:
		return t
	case reflect.Map:
		if !isStringOrInteger(t.Key()) && !t.Key().Implements(textMarshalerType) {
			return t
		}
		return findUnencodableType(t.Elem(), seen)
	case reflect.Pointer, reflect.Slice, reflect.Array:
		return findUnencodableType(t.Elem(), seen)
	case reflect.Struct:
		for _, f := range strictjson.Fields(t) {
			if bad := findUnencodableType(f.Type, seen); bad != nil {
				return bad
			}
		}
	}
	return nil
}

func isStringOrInteger(t reflect.Type) bool {
	zero := reflect.Zero(t)
	return t.Kind() == reflect.String || zero.CanInt() || zero.CanUint()
}

// checkPromotedMarshaler refuses a struct that encoding/json would reduce to one of its embedded fields. For example, a
// struct that embeds time.Time gains its MarshalJSON, even if the field has a tag, and is then written as just a time.
// Reflection doesn't tell such a method from the struct's own, so the test is whether the method writes an object.
func checkPromotedMarshaler(t reflect.Type) error {
	if t.Kind() == reflect.Pointer {
		t = t.Elem()
	}
	if t.Kind() != reflect.Struct || !strictjson.HasMarshaler(t) {
		return nil
	}
	for f := range t.Fields() {
		mayPromote := f.Anonymous && hasOwnJSONForm(f.Type)
		switch {
		case mayPromote && t.NumField() == 1:
			return checkPromotedMarshaler(f.Type)
		case mayPromote && !marshalsZeroAsObject(t):
			return fmt.Errorf("%v embeds %v, whose JSON would replace that of the other fields: give that field a name", t, f.Type)
		}
	}
	return nil
}

func marshalsZeroAsObject(t reflect.Type) (isObject bool) {
	defer func() { _ = recover() }() // a method that is promoted from a nil pointer panics
	text, err := json.Marshal(reflect.New(t).Interface())
	return err != nil || bytes.HasPrefix(text, []byte("{")) // a method that checks its value may refuse zero
}
