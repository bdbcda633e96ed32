package function

import (
	"encoding/binary"
	"reflect"
	"unsafe"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/engine/processors/function/extsort"
)

// An integer key is encoded as 8 bytes in big-endian order. The sign bit of a signed key is flipped, so that the
// bytes sort in numeric order.
const (
	intKeyBytes = 8
	signBit     = 1 << 63
)

// newKeyColumnBuilder returns the type of the result's key column, and a function that builds that column from sorted
// keys.
func newKeyColumnBuilder[K Key]() (arrow.DataType, func(count int, offsets []int32, data []byte) arrow.Array) {
	t := arrow.PrimitiveTypes.Uint64
	flip := uint64(0)
	switch zero := reflect.ValueOf(*new(K)); {
	case zero.Kind() == reflect.String:
		return arrow.BinaryTypes.String, func(count int, offsets []int32, data []byte) arrow.Array {
			return extsort.BinaryColumn(arrow.BinaryTypes.String, count, offsets, data)
		}
	case zero.CanInt():
		t = arrow.PrimitiveTypes.Int64
		flip = signBit
	}
	return t, func(count int, _ []int32, data []byte) arrow.Array {
		keys := make([]uint64, count)
		for i := range keys {
			keys[i] = binary.BigEndian.Uint64(data[i*intKeyBytes:]) ^ flip
		}
		return extsort.FixedWidthColumn(t, keys)
	}
}

// newKeyedEmitFunc returns an emit function that adds each key and value to the aggregator.
func newKeyedEmitFunc[K Key, V any](aggregator *extsort.Aggregator[V]) func(K, V) {
	if reflect.TypeFor[K]().Kind() == reflect.String {
		return func(key K, value V) { aggregator.Add(*(*string)(unsafe.Pointer(&key)), value) }
	}
	return func(key K, value V) {
		var b [intKeyBytes]byte
		if v := reflect.ValueOf(key); v.CanInt() {
			binary.BigEndian.PutUint64(b[:], uint64(v.Int())^signBit)
		} else {
			binary.BigEndian.PutUint64(b[:], v.Uint())
		}
		aggregator.Add(string(b[:]), value)
	}
}
