//go:build cgo

package duckdb

import (
	"github.com/apache/arrow-go/v18/arrow"
	bindings "github.com/duckdb/duckdb-go-bindings"

	"github.com/millrace/millrace/internal/engine/reader"
)

// jsonType is the Arrow metadata by which DuckDB recognizes JSON text.
var jsonType = arrow.NewMetadata([]string{"ARROW:extension:name", "ARROW:extension:metadata"}, []string{"arrow.json", ""})

// typed marks the fields, at any depth, of type JSON or HUGEINT. DuckDB exports them as plain strings
// and decimals. It releases the logical type.
func typed(f arrow.Field, of bindings.LogicalType) arrow.Field {
	defer bindings.DestroyLogicalType(&of)
	switch t := f.Type.(type) {
	case *arrow.StringType:
		if bindings.LogicalTypeGetAlias(of) == "JSON" {
			f.Metadata = reader.JSONText
		}
	case *arrow.Decimal128Type:
		if bindings.GetTypeId(of) == bindings.TypeHugeInt {
			f.Metadata = reader.HugeInt
		}
	case *arrow.ListType:
		f.Type = arrow.ListOfField(typed(t.ElemField(), bindings.ListTypeChildType(of)))
	case *arrow.FixedSizeListType:
		f.Type = arrow.FixedSizeListOfField(t.Len(), typed(t.ElemField(), bindings.ArrayTypeChildType(of)))
	case *arrow.MapType:
		f.Type = arrow.MapOfFields(typed(t.KeyField(), bindings.MapTypeKeyType(of)), typed(t.ItemField(), bindings.MapTypeValueType(of)))
	case *arrow.StructType:
		fields := t.Fields()
		for i := range fields {
			fields[i] = typed(fields[i], bindings.StructTypeChildType(of, bindings.IdxT(i)))
		}
		f.Type = arrow.StructOf(fields...)
	}
	return f
}
