package peer

import (
	"encoding/binary"
	"errors"
)

// ErrMalformed means that a message doesn't have the expected fields.
var ErrMalformed = errors.New("the other worker sent a malformed message")

// Codec either writes fields to a message or reads them from a message, so a single function can define both the
// encoding and the decoding. For example, a function that calls Int(c, &r.ID) and then Bytes(c, &r.Text) can be passed
// to both Encode and Decode. Fields have no names or tags, so only their order identifies them.
//
// Encoding never modifies the values. The first error is recorded, and Encode or Decode returns it at the end.
type Codec struct {
	// IsDecoding is true when decoding, and false when encoding.
	IsDecoding bool
	fields     Message // the fields written so far, or those that remain to be read
	err        error
}

// Encode calls visitFields with a writing Codec, and returns the resulting message.
func Encode(visitFields func(*Codec)) (Message, error) {
	c := &Codec{}
	visitFields(c)
	return c.fields, c.err
}

// Decode calls visitFields with a Codec that reads from m. It returns ErrMalformed if fields are missing or left over.
func Decode(m Message, visitFields func(*Codec)) error {
	c := &Codec{IsDecoding: true, fields: m}
	visitFields(c)
	if len(c.fields) > 0 {
		c.RecordError(ErrMalformed)
	}
	return c.err
}

// RecordError records err, unless an earlier error is recorded.
func (c *Codec) RecordError(err error) {
	if c.err == nil {
		c.err = err
	}
}

// Bytes reads or writes a field of bytes or text.
func Bytes[T ~string | ~[]byte](c *Codec, v *T) {
	switch {
	case !c.IsDecoding:
		c.fields = append(c.fields, []byte(*v))
	case len(c.fields) == 0:
		c.RecordError(ErrMalformed)
	default:
		*v = T(c.fields[0])
		c.fields = c.fields[1:]
	}
}

// Int reads or writes an integer field.
func Int[T ~int | ~int32 | ~int64 | ~uint64](c *Codec, v *T) {
	field := binary.AppendVarint(nil, int64(*v))
	Bytes(c, &field) // when decoding, this replaces field
	if c.IsDecoding {
		n, size := binary.Varint(field)
		*v = T(n)
		if size <= 0 {
			c.RecordError(ErrMalformed)
		}
	}
}

// PresenceFlag reads or writes a flag that says whether optional fields follow, and returns the flag. When writing, the
// flag's value is the argument condition.
func PresenceFlag(c *Codec, condition bool) bool {
	n := 0
	if condition {
		n = 1
	}
	Int(c, &n)
	return n == 1 && c.err == nil
}

// HasTrailingFields reports whether optional fields follow at the end of a message. Unlike PresenceFlag, it adds nothing to a
// message without them, which an older peer can therefore read. When writing, it returns the argument condition.
func HasTrailingFields(c *Codec, condition bool) bool {
	if c.IsDecoding {
		return len(c.fields) > 0 && c.err == nil
	}
	return condition
}

// Bool reads or writes a boolean field.
func Bool(c *Codec, v *bool) {
	if set := PresenceFlag(c, *v); c.IsDecoding {
		*v = set
	}
}

// List reads or writes a list. It preserves the difference between a nil and an empty list.
func List[T any](c *Codec, list *[]T, item func(*Codec, *T)) {
	if !PresenceFlag(c, *list != nil) {
		return
	}

	n := len(*list)
	Int(c, &n)
	if c.IsDecoding {
		if n < 0 || n > len(c.fields) { // every item needs at least one field
			c.RecordError(ErrMalformed)
			return
		}
		*list = make([]T, n)
	}

	for i := 0; i < n && c.err == nil; i++ {
		item(c, &(*list)[i])
	}
}

// Map reads or writes a map with string keys.
func Map[T any](c *Codec, m *map[string]T, value func(*Codec, *T)) {
	var names []string
	if c.IsDecoding {
		*m = map[string]T{}
	}
	for name := range *m {
		names = append(names, name)
	}

	// When decoding, names starts out empty, and List fills it.
	List(c, &names, func(c *Codec, name *string) {
		Bytes(c, name)
		v := (*m)[*name]
		value(c, &v)
		if c.IsDecoding {
			(*m)[*name] = v
		}
	})
}

// EnsureAllocated returns *p, after allocating a value if *p is nil.
func EnsureAllocated[T any](p **T) *T {
	if *p == nil {
		*p = new(T)
	}
	return *p
}
