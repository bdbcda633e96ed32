package sim

import (
	"crypto/sha256"
	"fmt"
	"io"
	"reflect"

	"google.golang.org/protobuf/proto"
)

// Digest simulates a world like [Run], and returns a hash of all its ledgers' decisions. The hash covers values but not
// the names of Go types or fields, so renaming or moving code leaves it unchanged.
func Digest(seed uint64, setup Setup) ([]byte, Outcome) {
	hash := sha256.New()
	w := worldOf(seed, setup)
	w.decisions = &encoder{to: hash, types: map[reflect.Type]int{}}
	outcome := w.simulate()
	return hash.Sum(nil), outcome
}

// encoder writes values without any Go names or addresses.
type encoder struct {
	to io.Writer
	// types numbers the types of facts and orders by their first appearance, which distinguishes two types that have
	// the same fields.
	types map[reflect.Type]int
}

func (e *encoder) encode(v reflect.Value) {
	switch kind := v.Kind(); {
	case v.IsZero(), kind == reflect.Slice && v.Len() == 0:
	case kind == reflect.Interface:
		t := v.Elem().Type()
		if e.types[t] == 0 {
			e.types[t] = len(e.types) + 1
		}
		fmt.Fprint(e.to, e.types[t], ":")
		e.encode(v.Elem())
	case kind == reflect.Pointer:
		e.encodePointer(v)
	case kind == reflect.Struct:
		for i := range v.NumField() {
			e.encode(v.Field(i))
		}
	case kind == reflect.Slice && v.Type().Elem().Kind() == reflect.Uint8:
		fmt.Fprintf(e.to, "%x", v.Bytes())
	case kind == reflect.Slice:
		fmt.Fprint(e.to, v.Len(), ":")
		for i := range v.Len() {
			e.encode(v.Index(i))
		}
	case kind == reflect.String:
		fmt.Fprintf(e.to, "%q", v.String())
	case kind == reflect.Bool:
		fmt.Fprint(e.to, v.Bool())
	case v.CanInt():
		fmt.Fprint(e.to, v.Int())
	case v.CanUint():
		fmt.Fprint(e.to, v.Uint())
	default:
		panic(fmt.Sprintf("sim: a decision contains a %v, which the digest cannot encode", v.Type()))
	}
	fmt.Fprint(e.to, ";")
}

func (e *encoder) encodePointer(v reflect.Value) {
	message, isMessage := v.Interface().(proto.Message)
	if !isMessage {
		e.encode(v.Elem())
		return
	}
	data, err := proto.MarshalOptions{Deterministic: true}.Marshal(message)
	if err != nil {
		panic(err)
	}
	fmt.Fprintf(e.to, "%x", data)
}
