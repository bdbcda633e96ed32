package remoteparquet

import (
	"fmt"
	"strings"

	"github.com/apache/arrow-go/v18/parquet"
	"github.com/apache/arrow-go/v18/parquet/metadata"

	"github.com/millrace/millrace/internal/base/sqlname"
)

// maxDepth limits the nesting of a schema, because Arrow's library and DuckDB walk a schema recursively.
const maxDepth = 256

// leaf is a primitive column in a Parquet schema. Each row group has one chunk for each leaf.
type leaf struct {
	// column is the lower-case name of the top-level column that contains the leaf. It is empty if the file has
	// duplicate or empty column names, because DuckDB then renames columns.
	column string
	order
}

// order says how to decode and compare the minimum and maximum in a leaf's statistics. It is the zero value for a
// leaf inside a nested column.
type order struct {
	flat     bool
	physical parquet.Type
	length   int // the length in bytes, for the type FIXED_LEN_BYTE_ARRAY
	// family is the result of familyOf for the leaf's DuckDB type. It is empty if the leaf's bounds are not used.
	family   string
	unsigned bool
	// shift is the power of 10 that converts a stored time to DuckDB's unit.
	shift int
}

// leavesOf checks that a schema is one tree, and returns its leaves.
func leavesOf(m metadata.FileMetaData) (leaves []leaf, err error) {
	awaited := []int32{1} // for each enclosing group, the number of its children not yet visited
	column := ""
	seen := map[string]bool{"": true}
	renamed := false
	for i, element := range m.FileMetaData.Schema {
		depth := len(awaited) - 1
		if depth < 0 || element.GetNumChildren() < 0 {
			return nil, errDamaged
		} else if depth > maxDepth {
			return nil, fmt.Errorf("its schema has more levels than the limit of %d", maxDepth)
		}
		awaited[depth]--
		if depth == 1 {
			column = sqlname.Fold(element.Name)
			renamed = renamed || seen[column]
			seen[column] = true
		}
		switch {
		case element.GetNumChildren() > 0:
			awaited = append(awaited, element.GetNumChildren())
		case depth == 0 || element.Type == nil: // a group without fields
		case depth == 1 && parquet.Repetition(element.GetRepetitionType()) != parquet.Repetitions.Repeated:
			leaves = append(leaves, leaf{column, orderOf(m, i)})
		default:
			leaves = append(leaves, leaf{column: column})
		}
		for len(awaited) > 0 && awaited[len(awaited)-1] == 0 {
			awaited = awaited[:len(awaited)-1]
		}
	}
	if len(awaited) > 0 {
		return nil, errDamaged
	}
	for i, o := range m.ColumnOrders[:min(len(m.ColumnOrders), len(leaves))] {
		if !o.IsSetTYPE_ORDER() {
			leaves[i].family = ""
		}
	}
	if renamed {
		clear(leaves)
	}
	return leaves, nil
}

// plainFamilies maps Parquet's physical types to type families (see familyOf). It applies to columns without a
// logical type annotation.
var plainFamilies = map[parquet.Type]string{
	parquet.Types.Int32: exact(0), parquet.Types.Int64: exact(0), parquet.Types.Float: "FLOAT", parquet.Types.Double: "DOUBLE",
}

// orderOf determines how to read the minimum and maximum of the schema's element i, which must not be nested.
func orderOf(m metadata.FileMetaData, i int) order {
	element := m.FileMetaData.Schema[i]
	o := order{flat: true, physical: parquet.Type(element.GetType()), length: int(element.GetTypeLength())}
	logical := element.LogicalType
	converted := ""
	if element.IsSetConvertedType() {
		converted = element.GetConvertedType().String()
	}
	switch {
	case logical != nil && logical.IsSetTIMESTAMP():
		t := logical.GetTIMESTAMP()
		o.family = "TIMESTAMP"
		if t.IsAdjustedToUTC {
			o.family = "TIMESTAMP WITH TIME ZONE"
		}
		switch {
		case t.Unit.IsSetMILLIS():
			o.shift = 3
		case t.Unit.IsSetNANOS() && t.IsAdjustedToUTC:
			o.shift = -3
		case t.Unit.IsSetNANOS():
			o.family = "TIMESTAMP_NS"
		}
	case converted == "TIMESTAMP_MILLIS":
		o.family = "TIMESTAMP"
		o.shift = 3
	case converted == "TIMESTAMP_MICROS":
		o.family = "TIMESTAMP"
	case converted == "DATE":
		o.family = "DATE"
	case converted == "UTF8":
		o.family = "VARCHAR"
	case converted == "DECIMAL":
		o.family = exact(int(element.GetScale()))
	case strings.Contains(converted, "INT_"):
		o.family = exact(0)
		o.unsigned = converted[0] == 'U'
	case converted == "" && logical == nil:
		o.family = plainFamilies[o.physical]
	}
	return o
}

// exact returns the name of the type family (see familyOf) for integers and decimals with the given scale.
func exact(scale int) string { return fmt.Sprint("exact ", scale) }

// familyOf returns the family of a type. Two types are in the same family if a cast between them doesn't change
// the stored number.
func familyOf(typ string) string {
	var digits, scale int
	if n, _ := fmt.Sscanf(typ, "DECIMAL(%d,%d)", &digits, &scale); n == 2 {
		return exact(scale)
	}
	switch strings.TrimPrefix(typ, "U") {
	case "TINYINT", "SMALLINT", "INTEGER", "BIGINT", "HUGEINT":
		return exact(0)
	}
	return typ
}
