package function

import (
	"encoding/json"
	"reflect"
	"time"
)

// moment is a time.Time that JSON may have in any form that columns of text may.
type moment time.Time

// UnmarshalJSON reads a time; null leaves it as it is.
func (m *moment) UnmarshalJSON(data []byte) error {
	var text *string
	if err := json.Unmarshal(data, &text); err != nil || text == nil {
		return err
	}
	t, err := parseTime(*text)
	if err == nil {
		*m = moment(t)
	}
	return err
}

// timed is a type with moments in place of times, and otherwise the same memory.
// A type stays as it is if it decodes itself or can't be rebuilt.
func timed(t reflect.Type) reflect.Type {
	switch {
	case t == timeType:
		return reflect.TypeFor[moment]()
	case reflect.PointerTo(t).Implements(reflect.TypeFor[json.Unmarshaler]()), reflect.PointerTo(t).Implements(unmarshaler):
		return t
	}
	switch t.Kind() {
	case reflect.Pointer:
		return changed(t, reflect.PointerTo(timedElement(t)))
	case reflect.Slice:
		return changed(t, reflect.SliceOf(timedElement(t)))
	case reflect.Struct:
		return timedStruct(t)
	}
	return t
}

// timedElement is what a type holds, timed; a type that holds itself is not followed.
func timedElement(t reflect.Type) reflect.Type {
	if e := t.Elem(); e.Kind() != reflect.Struct || e == timeType {
		return timed(e)
	}
	return t.Elem()
}

// changed is the second type where it differs from the first by more than its name.
func changed(from, to reflect.Type) reflect.Type {
	if from.Elem() == to.Elem() {
		return from
	}
	return to
}

func timedStruct(t reflect.Type) reflect.Type {
	fields, differs := reflect.VisibleFields(t), false
	own := fields[:0:0]
	for _, f := range fields {
		if len(f.Index) > 1 {
			continue
		}
		if f.Anonymous || !f.IsExported() {
			return t // reflect makes no such fields
		}
		was := f.Type
		f.Type = timed(f.Type)
		differs = differs || f.Type != was
		own = append(own, f)
	}
	if !differs {
		return t
	}
	return reflect.StructOf(own)
}
