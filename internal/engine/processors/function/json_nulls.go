package function

import (
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"reflect"
	"slices"
	"strings"
)

// encoding/json ignores a null that is meant for a number, a boolean or a time, so a function would take it for zero.
// This file finds such nulls in JSON that has already been decoded. It follows only the values that contain the word
// null, so other records cost a single search.

// nullRule says where the JSON for one Go type may contain null.
type nullRule struct {
	refusesNull bool
	isPointer   bool
	elements    *nullRule       // for a slice, an array, a map or a pointer
	fields      []fieldNullRule // for a struct
}

type fieldNullRule struct {
	*nullRule
	key          string
	mayBeOmitted bool // the field's tag equates zero with no value, so the field accepts null
	isQuoted     bool // the value is inside a string, and even "null" counts as null
}

var jsonNull = []byte("null")

// newNullRule returns the rule for a type. The map known ends the recursion for types that contain themselves.
func newNullRule(t reflect.Type, known map[reflect.Type]*nullRule) *nullRule {
	if rule := known[t]; rule != nil {
		return rule
	}
	rule := &nullRule{}
	known[t] = rule

	switch _, isNumber := numberCodecsByKind[t.Kind()]; {
	case t == timeType:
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
		for _, f := range jsonFields(t) {
			rule.fields = append(rule.fields, fieldNullRule{
				nullRule: newNullRule(f.Type, known), key: f.jsonKey,
				mayBeOmitted: f.hasJSONOption("omitempty", "omitzero"), isQuoted: f.hasJSONOption("string"),
			})
		}
	}
	return rule
}

// check returns an error if valid JSON has a null that the type can't hold.
func (r *nullRule) check(text []byte) error {
	if path, isFound := r.findNull(bytes.TrimSpace(text)); isFound {
		return fmt.Errorf("%.200s %w", cmp.Or(strings.TrimPrefix(path, "."), "the value"), errUnexpectedNull)
	}
	return nil
}

// findNull returns the path, such as .items[2].price, of the first null that breaks the rule.
func (r *nullRule) findNull(text []byte) (path string, isFound bool) {
	switch {
	case bytes.Equal(text, jsonNull):
		return "", r.refusesNull
	case r.isPointer:
		return r.elements.findNull(text)
	case r.elements == nil && r.fields == nil, !bytes.Contains(text, jsonNull), text[0] == '"':
		return "", false
	}

	index := -1
	for quotedKey, value := range jsonItems(text) {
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
		key := unquoteJSONKey(quotedKey)
		if path, isFound := r.findNullInMember(key, value); isFound {
			return "." + string(key) + path, true
		}
	}
	return "", false
}

func (r *nullRule) findNullInElement(value []byte) (path string, isFound bool) {
	if r.elements == nil {
		return "", false
	}
	return r.elements.findNull(value)
}

// findNullInMember matches keys as encoding/json does: it prefers the exact key, and otherwise ignores case.
func (r *nullRule) findNullInMember(key, value []byte) (path string, isFound bool) {
	at := slices.IndexFunc(r.fields, func(f fieldNullRule) bool { return f.key == string(key) })
	if at < 0 {
		at = slices.IndexFunc(r.fields, func(f fieldNullRule) bool { return bytes.EqualFold([]byte(f.key), key) })
	}
	if at < 0 {
		return r.findNullInElement(value)
	}

	field := r.fields[at]
	if bytes.Equal(value, jsonNull) || field.isQuoted && string(value) == `"null"` {
		return "", field.refusesNull && !field.mayBeOmitted
	}
	return field.findNull(value)
}
