package peer

import (
	"encoding/binary"
	"errors"
)

// ErrMalformed means that a message doesn't have the expected fields.
var ErrMalformed = errors.New("the other worker sent a malformed message")

// Codec writes fields to a message, or reads them from one. One function can thus describe both directions.
// Writing changes no field.
type Codec struct {
	// Reads is the direction.
	Reads bool
	parts Message
	err   error
}

// Encode returns the message with some fields.
func Encode(fields func(*Codec)) (Message, error) {
	c := &Codec{}
	fields(c)
	return c.parts, c.err
}

// Decode sets fields from a message.
func Decode(m Message, fields func(*Codec)) error {
	c := &Codec{Reads: true, parts: m}
	if fields(c); len(c.parts) > 0 {
		c.Check(ErrMalformed)
	}
	return c.err
}

// Check keeps the first error.
func (c *Codec) Check(err error) {
	if c.err == nil {
		c.err = err
	}
}

// Bytes is a field of bytes or text.
func Bytes[T ~string | ~[]byte](c *Codec, v *T) {
	switch {
	case !c.Reads:
		c.parts = append(c.parts, []byte(*v))
	case len(c.parts) == 0:
		c.Check(ErrMalformed)
	default:
		*v, c.parts = T(c.parts[0]), c.parts[1:]
	}
}

// Int is a field with a number.
func Int[T ~int | ~int32 | ~int64 | ~uint64](c *Codec, v *T) {
	part := binary.AppendVarint(nil, int64(*v))
	if Bytes(c, &part); c.Reads {
		n, size := binary.Varint(part)
		if *v = T(n); size <= 0 {
			c.Check(ErrMalformed)
		}
	}
}

// If is a field that says whether other fields follow. It writes the condition, or reads it.
func If(c *Codec, condition bool) bool {
	n := 0
	if condition {
		n = 1
	}
	Int(c, &n)
	return n == 1 && c.err == nil
}

// Bool is a field with a flag.
func Bool(c *Codec, v *bool) {
	if set := If(c, *v); c.Reads {
		*v = set
	}
}

// List is a field with items. It keeps nil and empty lists apart.
func List[T any](c *Codec, list *[]T, item func(*Codec, *T)) {
	if !If(c, *list != nil) {
		return
	}
	n := len(*list)
	if Int(c, &n); c.Reads {
		if n < 0 || n > len(c.parts) {
			c.Check(ErrMalformed)
			return
		}
		*list = make([]T, n)
	}
	for i := 0; i < n && c.err == nil; i++ {
		item(c, &(*list)[i])
	}
}

// Map is a field with named values.
func Map[T any](c *Codec, m *map[string]T, value func(*Codec, *T)) {
	var names []string
	if c.Reads {
		*m = map[string]T{}
	}
	for name := range *m {
		names = append(names, name)
	}
	List(c, &names, func(c *Codec, name *string) {
		Bytes(c, name)
		v := (*m)[*name]
		if value(c, &v); c.Reads {
			(*m)[*name] = v
		}
	})
}

// Made returns a pointer's target, which it allocates if there is none.
func Made[T any](p **T) *T {
	if *p == nil {
		*p = new(T)
	}
	return *p
}
