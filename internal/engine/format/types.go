package format

import (
	"fmt"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/extensions"

	"github.com/millrace/millrace/internal/engine/format/textreader"
)

// simpleTypeNames are DuckDB's names of the types without parameters.
var simpleTypeNames = map[arrow.Type]string{
	arrow.NULL: `"NULL"`, arrow.BOOL: "BOOLEAN",
	arrow.INT8: "TINYINT", arrow.INT16: "SMALLINT", arrow.INT32: "INTEGER", arrow.INT64: "BIGINT",
	arrow.UINT8: "UTINYINT", arrow.UINT16: "USMALLINT", arrow.UINT32: "UINTEGER", arrow.UINT64: "UBIGINT",
	arrow.FLOAT16: "FLOAT", arrow.FLOAT32: "FLOAT", arrow.FLOAT64: "DOUBLE",
	arrow.STRING: "VARCHAR", arrow.LARGE_STRING: "VARCHAR", arrow.STRING_VIEW: "VARCHAR",
	arrow.BINARY: "BLOB", arrow.LARGE_BINARY: "BLOB", arrow.BINARY_VIEW: "BLOB", arrow.FIXED_SIZE_BINARY: "BLOB",
	arrow.DATE32: "DATE", arrow.DATE64: "DATE", arrow.TIME32: "TIME",
	arrow.DURATION: "INTERVAL", arrow.INTERVAL_MONTHS: "INTERVAL",
	arrow.INTERVAL_DAY_TIME: "INTERVAL", arrow.INTERVAL_MONTH_DAY_NANO: "INTERVAL",
}

// SQLTypeName is DuckDB's name of an Arrow type.
func SQLTypeName(t arrow.DataType) string { return formatSQLType(t, untaggedSQLType) }

func untaggedSQLType(f arrow.Field) string { return SQLTypeName(f.Type) }

// opaqueTypeNames are DuckDB's names of the extension types that it exports with arrow_lossless_conversion.
var opaqueTypeNames = map[string]string{"hugeint": "HUGEINT", "uhugeint": "UHUGEINT", "bignum": "BIGNUM", "bit": "BIT", "time_tz": "TIME WITH TIME ZONE"}

// formatSQLType returns DuckDB's name for an Arrow type. For a nested type, it calls childTypeName to get the type name
// of each child field.
func formatSQLType(t arrow.DataType, childTypeName func(arrow.Field) string) string {
	switch t := t.(type) {
	case *arrow.TimestampType:
		if t.TimeZone != "" {
			return textreader.TimestampTZ
		}
		return "TIMESTAMP" + map[arrow.TimeUnit]string{arrow.Second: "_S", arrow.Millisecond: "_MS", arrow.Nanosecond: "_NS"}[t.Unit]
	case *arrow.Time64Type:
		if t.Unit == arrow.Nanosecond {
			return "TIME_NS"
		}
		return "TIME"
	case arrow.DecimalType:
		if t.GetPrecision() > maxDecimalDigits {
			return "DOUBLE"
		}
		return fmt.Sprintf("DECIMAL(%d,%d)", t.GetPrecision(), t.GetScale())
	case *arrow.DictionaryType:
		return SQLTypeName(t.ValueType)
	case *arrow.MapType:
		return fmt.Sprintf("MAP(%s, %s)", childTypeName(t.KeyField()), childTypeName(t.ItemField()))
	case *arrow.FixedSizeListType:
		return fmt.Sprintf("%s[%d]", childTypeName(t.ElemField()), t.Len())
	case arrow.ListLikeType:
		return childTypeName(t.ElemField()) + "[]"
	case *arrow.StructType:
		return "STRUCT" + formatFieldsWith(t.Fields(), childTypeName)
	case *arrow.RunEndEncodedType:
		return SQLTypeName(t.Encoded())
	case arrow.UnionType:
		return "UNION" + formatFieldsWith(t.Fields(), childTypeName)
	case *extensions.UUIDType:
		return "UUID"
	case *extensions.JSONType:
		return "JSON"
	case *extensions.Bool8Type:
		return "BOOLEAN"
	case *extensions.OpaqueType:
		if name, ok := opaqueTypeNames[t.TypeName]; ok && t.VendorName == "DuckDB" {
			return name
		}
		return SQLTypeName(t.StorageType())
	case arrow.ExtensionType:
		return SQLTypeName(t.StorageType())
	}
	if name, ok := simpleTypeNames[t.ID()]; ok {
		return name
	}
	return strings.ToUpper(t.Name())
}

// formatFields formats fields as a list of SQL declarations, such as ("id" BIGINT, "name" VARCHAR).
func formatFields(fields []arrow.Field) string { return formatFieldsWith(fields, untaggedSQLType) }

func formatFieldsWith(fields []arrow.Field, typeOf func(arrow.Field) string) string {
	parts := make([]string, len(fields))
	for i, f := range fields {
		parts[i] = `"` + strings.ReplaceAll(f.Name, `"`, `""`) + `" ` + typeOf(f)
	}
	return "(" + strings.Join(parts, ", ") + ")"
}
