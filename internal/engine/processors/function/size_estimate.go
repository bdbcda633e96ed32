package function

import (
	"reflect"
	"unsafe"
)

// This file estimates how much memory the values of a keyed function occupy, so that the aggregator can spill to disk
// in time. The estimate is computed for every combined value, so it follows only one level of references. For example,
// a []string counts a fixed size for each element, regardless of the strings' lengths.

// allocationOverheadBytes is the approximate overhead of one allocation.
const allocationOverheadBytes = 16

// newHeapSizeEstimator returns a function that estimates how many bytes a value references outside itself. It returns
// nil if values of the type never reference other memory.
func newHeapSizeEstimator[V any](t reflect.Type) func(V) int {
	estimate := newReflectSizeEstimator(t)
	if estimate == nil {
		return nil
	}
	if t.Kind() == reflect.String {
		return func(v V) int { return len(*(*string)(unsafe.Pointer(&v))) }
	}
	return func(v V) int { return estimate(reflect.ValueOf(&v).Elem()) }
}

// newReflectSizeEstimator returns a function that measures the memory that a value references directly. Memory behind
// further references is only estimated.
func newReflectSizeEstimator(t reflect.Type) func(reflect.Value) int {
	switch t.Kind() {
	case reflect.String:
		return func(v reflect.Value) int { return v.Len() }
	case reflect.Slice:
		each := estimateTypeBytes(t.Elem())
		return func(v reflect.Value) int { return v.Cap() * each }
	case reflect.Map:
		each := estimateTypeBytes(t.Key()) + estimateTypeBytes(t.Elem()) + allocationOverheadBytes
		return func(v reflect.Value) int { return v.Len() * each }
	case reflect.Pointer, reflect.Interface:
		return func(v reflect.Value) int {
			if v.IsNil() {
				return 0
			}
			return allocationOverheadBytes + int(v.Elem().Type().Size())
		}
	case reflect.Struct:
		return newStructSizeEstimator(t)
	case reflect.Array:
		if estimateTypeBytes(t.Elem()) > int(t.Elem().Size()) { // the elements may reference memory
			return func(reflect.Value) int { return t.Len() * allocationOverheadBytes }
		}
	}
	return nil
}

// estimateTypeBytes estimates the size of a value of type t, including the memory that it may reference.
func estimateTypeBytes(t reflect.Type) int {
	if k := t.Kind(); k == reflect.Bool || numberCodecsByKind[k].appendValue != nil {
		return int(t.Size())
	}
	return int(t.Size()) + allocationOverheadBytes
}

// newStructSizeEstimator returns a function that sums the estimates of a struct's fields, or nil if no field references
// other memory.
func newStructSizeEstimator(t reflect.Type) func(reflect.Value) int {
	estimators := map[int]func(reflect.Value) int{}
	var order []int
	for i := range t.NumField() {
		if w := newReflectSizeEstimator(t.Field(i).Type); w != nil {
			estimators[i] = w
			order = append(order, i)
		}
	}
	if len(order) == 0 {
		return nil
	}

	return func(v reflect.Value) (sum int) {
		for _, i := range order {
			sum += estimators[i](v.Field(i))
		}
		return sum
	}
}
