package strictjson

import (
	"bytes"
	"encoding/json"
	"fmt"
	"reflect"
	"slices"
	"sync"
)

// When encoding/json decodes a list into a Go array of another length, it drops elements or adds zeros without an error.
// This file finds such lists in JSON that has already been decoded.

// containsArrayByType caches containsArray, so that the values of other types cost a single look-up.
var containsArrayByType sync.Map

func cachedContainsArray(t reflect.Type) bool {
	contains, ok := containsArrayByType.Load(t)
	if !ok {
		contains = containsArray(t, nil)
		containsArrayByType.Store(t, contains)
	}
	return contains.(bool)
}

// containsArray reports whether a value of the type can contain an array. The enclosing types end the recursion.
func containsArray(t reflect.Type, enclosing []reflect.Type) bool {
	if slices.Contains(enclosing, t) {
		return false
	}
	enclosing = append(enclosing, t)

	switch t.Kind() {
	case reflect.Pointer, reflect.Slice, reflect.Map:
		return containsArray(t.Elem(), enclosing)
	case reflect.Struct:
		return slices.ContainsFunc(Fields(t), func(f Field) bool { return containsArray(f.Type, enclosing) })
	}
	return t.Kind() == reflect.Array
}

// CheckArrayLengths returns an error if JSON that was decoded into the type has a list whose length differs from that of
// its array.
func CheckArrayLengths(t reflect.Type, text []byte) error {
	text = bytes.TrimSpace(text)
	switch {
	case text[0] != '[' && text[0] != '{', !cachedContainsArray(t), reflect.PointerTo(t).Implements(reflect.TypeFor[json.Unmarshaler]()):
		return nil
	case t.Kind() == reflect.Pointer:
		return CheckArrayLengths(t.Elem(), text)
	case t.Kind() == reflect.Struct:
		return checkArrayLengthsInFields(Fields(t), text)
	}

	length := 0
	for _, value := range Items(text) {
		length++
		if t.Kind() == reflect.Array && length > t.Len() { // it was not decoded, so it may be of any type
			continue
		}
		if err := CheckArrayLengths(t.Elem(), value); err != nil {
			return err
		}
	}
	if t.Kind() == reflect.Array && length != t.Len() {
		return fmt.Errorf("the list for %v has %d elements; use a slice if the length varies", t, length)
	}
	return nil
}

// checkArrayLengthsInFields matches keys as encoding/json does: it prefers the exact key, and otherwise ignores case.
func checkArrayLengthsInFields(fields []Field, object []byte) error {
	for quotedKey, value := range Items(object) {
		key := Unquote(quotedKey)
		at := slices.IndexFunc(fields, func(f Field) bool { return f.Key == string(key) })
		if at < 0 {
			at = slices.IndexFunc(fields, func(f Field) bool { return bytes.EqualFold([]byte(f.Key), key) })
		}
		if at < 0 {
			continue
		}
		if err := CheckArrayLengths(fields[at].Type, value); err != nil {
			return err
		}
	}
	return nil
}
