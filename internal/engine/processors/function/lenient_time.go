package function

import (
	"encoding/json"
	"reflect"
	"time"
)

// encoding/json accepts times only in RFC 3339, but SQL engines write them as "2006-01-02 15:04:05". To accept both,
// this file derives a twin of the record's type in which every time.Time is a lenientTime. The two types have the same
// memory layout, so the reader can decode into a record through a pointer of the twin type.

// lenientTime is a time.Time that is decoded from JSON in any of the formats that text columns accept.
type lenientTime time.Time

// UnmarshalJSON parses a time. JSON null leaves the value unchanged.
func (lt *lenientTime) UnmarshalJSON(data []byte) error {
	if (*time.Time)(lt).UnmarshalJSON(data) == nil { // RFC 3339 is the usual format, and has a much faster parser
		return nil
	}

	var text *string
	if err := json.Unmarshal(data, &text); err != nil || text == nil {
		return err
	}
	t, err := parseTime(*text)
	if err != nil {
		return err
	}
	*lt = lenientTime(t)
	return nil
}

// withLenientTimes returns a type with the same memory layout as t, but with lenientTime in place of time.Time. It
// returns t unchanged if t has its own unmarshal method, or if package reflect can't rebuild it.
func withLenientTimes(t reflect.Type) reflect.Type {
	switch {
	case t == timeType:
		return reflect.TypeFor[lenientTime]()
	case reflect.PointerTo(t).Implements(reflect.TypeFor[json.Unmarshaler]()), reflect.PointerTo(t).Implements(textUnmarshalerType):
		return t
	}

	switch t.Kind() {
	case reflect.Pointer:
		return replaceIfElemDiffers(t, reflect.PointerTo(elemWithLenientTimes(t)))
	case reflect.Slice:
		return replaceIfElemDiffers(t, reflect.SliceOf(elemWithLenientTimes(t)))
	case reflect.Struct:
		return structWithLenientTimes(t)
	}
	return t
}

// elemWithLenientTimes applies withLenientTimes to the element type of t. It doesn't descend into structs other than
// time.Time, so a recursive struct causes no endless loop.
func elemWithLenientTimes(t reflect.Type) reflect.Type {
	if elem := t.Elem(); elem.Kind() != reflect.Struct || elem == timeType {
		return withLenientTimes(elem)
	}
	return t.Elem()
}

// replaceIfElemDiffers returns `to` if its element type differs from that of `from`. Otherwise it returns `from`, which
// preserves the type's name.
func replaceIfElemDiffers(from, to reflect.Type) reflect.Type {
	if from.Elem() == to.Elem() {
		return from
	}
	return to
}

func structWithLenientTimes(t reflect.Type) reflect.Type {
	fields := reflect.VisibleFields(t)
	differs := false
	own := fields[:0:0]
	for _, f := range fields {
		if len(f.Index) > 1 {
			continue // a field of an embedded struct
		}
		if f.Anonymous || !f.IsExported() {
			return t // package reflect can't create such fields
		}
		was := f.Type
		f.Type = withLenientTimes(f.Type)
		differs = differs || f.Type != was
		own = append(own, f)
	}

	if !differs {
		return t
	}
	return reflect.StructOf(own)
}
