package strictjson

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"time"
)

// encoding/json ignores a null that is meant for a number, a boolean or a time, so a function would take it for zero.
// This file finds such nulls in JSON that has already been decoded. It follows only the values that contain the word
// null, so other records cost a single search.

// NullRule says where the JSON for one Go type may contain null.
type NullRule struct {
	refusesNull bool
	isPointer   bool
	elements    *NullRule       // for a slice, an array, a map or a pointer
	fields      []fieldNullRule // for a struct
}

type fieldNullRule struct {
	rule         *NullRule
	key          string
	mayBeOmitted bool // the field's tag equates zero with no value, so the field accepts null
	isQuoted     bool // the value is inside a string, and even "null" counts as null
}

var jsonNull = []byte("null")

// ErrUnexpectedNull is the error for a null that a type can't hold. Its text follows the name of the value.
var ErrUnexpectedNull = errors.New("is null; to allow that, use a pointer, or omitempty if null means zero")

// NewNullRule returns the rule for a type.
func NewNullRule(t reflect.Type) *NullRule { return newNullRule(t, map[reflect.Type]*NullRule{}) }

// newNullRule returns the rule for a type. The map known ends the recursion for types that contain themselves.
func newNullRule(t reflect.Type, known map[reflect.Type]*NullRule) *NullRule {
	if rule := known[t]; rule != nil {
		return rule
	}
	rule := &NullRule{}
	known[t] = rule

	zero := reflect.Zero(t)
	switch isNumber := zero.CanInt() || zero.CanUint() || zero.CanFloat(); {
	case t == reflect.TypeFor[time.Time]():
		rule.refusesNull = true
	case reflect.PointerTo(t).Implements(reflect.TypeFor[json.Unmarshaler]()): // its method receives the null, and decides
	case isNumber, t.Kind() == reflect.Bool:
		rule.refusesNull = true
	case t.Kind() == reflect.Pointer:
		rule.elements = newNullRule(t.Elem(), known)
		rule.isPointer = true
	case t.Kind() == reflect.Slice, t.Kind() == reflect.Array, t.Kind() == reflect.Map:
		rule.elements = newNullRule(t.Elem(), known)
	case t.Kind() == reflect.Struct:
		for _, f := range Fields(t) {
			rule.fields = append(rule.fields, fieldNullRule{
				rule: newNullRule(f.Type, known), key: f.Key,
				mayBeOmitted: f.HasOption("omitempty", "omitzero"), isQuoted: f.HasOption("string"),
			})
		}
	}
	return rule
}

// Check returns an error if valid JSON has a null that the type can't hold.
func (r *NullRule) Check(text []byte) error {
	if path, isFound := r.findNull(bytes.TrimSpace(text)); isFound {
		return fmt.Errorf("%.200s %w", cmp.Or(strings.TrimPrefix(path, "."), "the value"), ErrUnexpectedNull)
	}
	return nil
}

// findNull returns the path, such as .items[2].price, of the first null that breaks the rule.
func (r *NullRule) findNull(text []byte) (path string, isFound bool) {
	switch {
	case bytes.Equal(text, jsonNull):
		return "", r.refusesNull
	case r.isPointer:
		return r.elements.findNull(text)
	case r.elements == nil && r.fields == nil, !bytes.Contains(text, jsonNull), text[0] == '"':
		return "", false
	}

	index := -1
	for quotedKey, value := range Items(text) {
		index++
		if !bytes.Contains(value, jsonNull) {
			continue
		}
		if quotedKey == nil {
			if path, isFound := r.findNullInElement(value); isFound {
				return fmt.Sprintf("[%d]%s", index, path), true
			}
			continue
		}
		key := Unquote(quotedKey)
		if path, isFound := r.findNullInMember(key, value); isFound {
			return "." + string(key) + path, true
		}
	}
	return "", false
}

func (r *NullRule) findNullInElement(value []byte) (path string, isFound bool) {
	if r.elements == nil {
		return "", false
	}
	return r.elements.findNull(value)
}

// findNullInMember matches keys as encoding/json does: it prefers the exact key, and otherwise ignores case.
func (r *NullRule) findNullInMember(key, value []byte) (path string, isFound bool) {
	at := slices.IndexFunc(r.fields, func(f fieldNullRule) bool { return f.key == string(key) })
	if at < 0 {
		at = slices.IndexFunc(r.fields, func(f fieldNullRule) bool { return bytes.EqualFold([]byte(f.key), key) })
	}
	if at < 0 {
		return r.findNullInElement(value)
	}

	field := r.fields[at]
	if bytes.Equal(value, jsonNull) || field.isQuoted && string(value) == `"null"` {
		return "", field.rule.refusesNull && !field.mayBeOmitted
	}
	return field.rule.findNull(value)
}
