package strictjson

import (
	"cmp"
	"encoding"
	"encoding/json"
	"reflect"
	"slices"
	"strings"
	"unicode"
)

// This file finds the fields of a struct by the rules that encoding/json documents. That package doesn't export its
// list of fields, and we need the list to give a struct the same fields in every format.

// Field is a field that encoding/json reads and writes. Its Index leads to it from the outermost struct.
type Field struct {
	reflect.StructField
	// Key is the field's key in JSON.
	Key string
	// IsKeyInTag means that the field's json tag specifies the key.
	IsKeyInTag bool
}

// Fields returns the fields of a struct in their order, including those that it gains by embedding. If several
// fields have one key, the least deeply embedded wins, and then the one whose tag names the key. In a tie, all lose.
func Fields(t reflect.Type) []Field {
	candidates := appendCandidateFields(nil, nil, []reflect.Type{t})
	return slices.DeleteFunc(slices.Clone(candidates), func(f Field) bool {
		return slices.ContainsFunc(candidates, f.isHiddenBy)
	})
}

// appendCandidateFields appends the fields of the last struct in a chain, in which each struct embeds the next.
func appendCandidateFields(to []Field, index []int, chain []reflect.Type) []Field {
	for f := range chain[len(chain)-1].Fields() {
		f.Index = slices.Concat(index, f.Index)
		target := f.Type
		if target.Kind() == reflect.Pointer {
			target = target.Elem()
		}
		isEmbeddedStruct := f.Anonymous && target.Kind() == reflect.Struct
		key, _, _ := strings.Cut(f.Tag.Get("json"), ",")
		if strings.ContainsFunc(key, isInvalidInJSONTag) {
			key = ""
		}

		switch {
		case f.Tag.Get("json") == "-", !f.IsExported() && !isEmbeddedStruct:
		case key != "" || !isEmbeddedStruct:
			to = append(to, Field{StructField: f, Key: cmp.Or(key, f.Name), IsKeyInTag: key != ""})
		case !slices.Contains(chain, target):
			to = appendCandidateFields(to, f.Index, append(slices.Clip(chain), target))
		}
	}
	return to
}

// isInvalidInJSONTag reports whether encoding/json ignores the name in a tag if it contains the character.
func isInvalidInJSONTag(c rune) bool {
	if c > unicode.MaxASCII {
		return !unicode.IsLetter(c) && !unicode.IsDigit(c)
	}
	return unicode.IsControl(c) || strings.ContainsRune("\"'`\\", c)
}

func (f Field) isHiddenBy(other Field) bool {
	switch {
	case f.Key != other.Key, slices.Equal(f.Index, other.Index):
		return false
	case len(f.Index) != len(other.Index):
		return len(f.Index) > len(other.Index)
	}
	return other.IsKeyInTag || !f.IsKeyInTag
}

// HasOption reports whether the field's json tag has one of the options.
func (f Field) HasOption(names ...string) bool {
	options := strings.Split(f.Tag.Get("json"), ",")[1:]
	return slices.ContainsFunc(options, func(option string) bool { return slices.Contains(names, option) })
}

// HasMarshaler reports whether encoding/json calls a method to encode an addressable value of the type.
func HasMarshaler(t reflect.Type) bool {
	p := reflect.PointerTo(t)
	return p.Implements(reflect.TypeFor[json.Marshaler]()) || p.Implements(reflect.TypeFor[encoding.TextMarshaler]())
}
