//go:build cgo

package native

import (
	"math"
	"unsafe"

	"github.com/apache/arrow-go/v18/arrow"
	bindings "github.com/duckdb/duckdb-go-bindings"

	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
)

// cInterval mirrors the C struct duckdb_interval.
type cInterval struct {
	months, days int32
	micros       int64
}

// maxIntervalMicros is the longest Arrow interval, in microseconds. Arrow stores nanoseconds in an int64, which is
// enough for 292 years.
const maxIntervalMicros = math.MaxInt64 / 1000

// checkIntervalOverflow returns an error if an interval would overflow in DuckDB's export to Arrow.
func checkIntervalOverflow(chunk bindings.DataChunk, schema *arrow.Schema) error {
	for i := range schema.NumFields() {
		f := schema.Field(i)
		if format.AnyNestedField(f, isInterval) &&
			hasOverflowingInterval(bindings.DataChunkGetVector(chunk, bindings.IdxT(i)), f.Type, bindings.DataChunkGetSize(chunk)) {
			return processor.Fatal("the column %q has an interval of more than 2562047 hours, which Arrow can't hold: cast it to VARCHAR", f.Name)
		}
	}
	return nil
}

func isInterval(f arrow.Field) bool { return f.Type.ID() == arrow.INTERVAL_MONTH_DAY_NANO }

// hasOverflowingInterval reports whether the rows of a flat vector have an interval that is too long, at any depth.
func hasOverflowingInterval(v bindings.Vector, t arrow.DataType, rows bindings.IdxT) bool {
	switch t := t.(type) {
	case *arrow.MonthDayNanoIntervalType:
		valid := bindings.VectorGetValidity(v)
		for row, value := range unsafe.Slice((*cInterval)(bindings.VectorGetData(v)), rows) {
			long := value.micros > maxIntervalMicros || value.micros < -maxIntervalMicros
			if long && bindings.ValidityRowIsValid(valid, bindings.IdxT(row)) {
				return true
			}
		}
	case *arrow.FixedSizeListType:
		return hasOverflowingInterval(bindings.ArrayVectorGetChild(v), t.Elem(), rows*bindings.IdxT(t.Len()))
	case arrow.ListLikeType: // includes maps, whose elements are structs
		return hasOverflowingInterval(bindings.ListVectorGetChild(v), t.Elem(), bindings.ListVectorGetSize(v))
	case *arrow.StructType:
		for i, f := range t.Fields() {
			if hasOverflowingInterval(bindings.StructVectorGetChild(v, bindings.IdxT(i)), f.Type, rows) {
				return true
			}
		}
	}
	return false
}
