package sim

import (
	"crypto/sha256"
	"fmt"
	"io"
	"reflect"

	"google.golang.org/protobuf/proto"
)

// A digest shows that a refactoring has changed no decision: scripts/sim-compare computes the digests of many seeds at
// two revisions, and compares them. It covers the order of struct fields, the values of constants and the text of
// messages, so a change to any of these changes the digest.

// Digest simulates a world like [Run], and returns a hash of all its ledgers' decisions. The hash covers values but not
// the names of Go types or fields, so renaming or moving code leaves it unchanged.
func Digest(seed uint64, setup Setup) ([]byte, Outcome) {
	hash := sha256.New()
	w := newWorldForSetup(seed, setup)
	w.decisionDigest = &digestEncoder{out: hash, typeNumbers: map[reflect.Type]int{}}
	outcome := w.simulate()
	return hash.Sum(nil), outcome
}

// digestEncoder writes values without any Go names or addresses.
type digestEncoder struct {
	out io.Writer
	// typeNumbers numbers the types of facts and orders by their first appearance, which distinguishes two types that
	// have the same fields.
	typeNumbers map[reflect.Type]int
}

// encode writes a value, followed by a semicolon. A zero value or an empty slice is only the semicolon, so nil and
// empty slices have the same digest.
func (e *digestEncoder) encode(v reflect.Value) {
	switch kind := v.Kind(); {
	case v.IsZero(), kind == reflect.Slice && v.Len() == 0:
	case kind == reflect.Interface:
		t := v.Elem().Type()
		if e.typeNumbers[t] == 0 {
			e.typeNumbers[t] = len(e.typeNumbers) + 1
		}
		fmt.Fprint(e.out, e.typeNumbers[t], ":")
		e.encode(v.Elem())
	case kind == reflect.Pointer:
		e.encodePointer(v)
	case kind == reflect.Struct:
		for i := range v.NumField() {
			e.encode(v.Field(i))
		}
	case kind == reflect.Slice && v.Type().Elem().Kind() == reflect.Uint8:
		fmt.Fprintf(e.out, "%x", v.Bytes())
	case kind == reflect.Slice:
		fmt.Fprint(e.out, v.Len(), ":")
		for i := range v.Len() {
			e.encode(v.Index(i))
		}
	case kind == reflect.String:
		fmt.Fprintf(e.out, "%q", v.String())
	case kind == reflect.Bool:
		fmt.Fprint(e.out, v.Bool())
	case v.CanInt():
		fmt.Fprint(e.out, v.Int())
	case v.CanUint():
		fmt.Fprint(e.out, v.Uint())
	default:
		panic(fmt.Sprintf("sim: a decision contains a %v, which the digest cannot encode", v.Type()))
	}
	fmt.Fprint(e.out, ";")
}

func (e *digestEncoder) encodePointer(v reflect.Value) {
	message, isMessage := v.Interface().(proto.Message)
	if !isMessage {
		e.encode(v.Elem())
		return
	}
	data, err := proto.MarshalOptions{Deterministic: true}.Marshal(message)
	if err != nil {
		panic(err)
	}
	fmt.Fprintf(e.out, "%x", data)
}
