package remoteparquet

import (
	"fmt"
	"strings"

	"github.com/apache/arrow-go/v18/parquet"
	"github.com/apache/arrow-go/v18/parquet/metadata"

	"github.com/millrace/millrace/internal/base/sqlname"
)

// Parquet stores a schema as a flat list: the elements of a tree in depth-first order, each with its number of
// children. The first element is the root, its children are the top-level columns, and only the leaves have data. This
// file validates that tree, and determines for each leaf whether prune.go can use its statistics.

// maxSchemaDepth limits the nesting of a schema, because Arrow's library and DuckDB walk a schema recursively.
const maxSchemaDepth = 256

// leafColumn is a primitive column in a Parquet schema. Each row group has one chunk for each leaf.
type leafColumn struct {
	// topLevelName is the lower-case name of the top-level column that contains the leaf. It is empty if the file has
	// duplicate or empty column names, because DuckDB then renames columns.
	topLevelName string
	columnOrder
}

// columnOrder says how to decode and compare the minimum and maximum in a leaf's statistics. It is the zero value for a
// leaf inside a nested column.
type columnOrder struct {
	isFlatColumn     bool
	physicalType     parquet.Type
	fixedLengthBytes int // the length in bytes, for the type FIXED_LEN_BYTE_ARRAY
	// typeFamily is the result of sqlTypeFamily for the leaf's DuckDB type. It is empty if the leaf's bounds are not
	// used.
	typeFamily string
	isUnsigned bool
	// timeUnitExponent is the power of 10 that converts a stored time to DuckDB's unit.
	timeUnitExponent int
}

// parseLeafColumns checks that a schema is one tree, and returns its leaves.
func parseLeafColumns(m metadata.FileMetaData) (leaves []leafColumn, err error) {
	remainingChildren := []int32{1} // a stack: for each enclosing group, the number of its children not yet visited
	column := ""
	seen := map[string]bool{"": true}
	hasRenamedColumns := false
	for i, element := range m.FileMetaData.Schema {
		depth := len(remainingChildren) - 1
		if depth < 0 || element.GetNumChildren() < 0 {
			return nil, errCorruptFooter
		}
		if depth > maxSchemaDepth {
			return nil, fmt.Errorf("its schema has more levels than the limit of %d", maxSchemaDepth)
		}

		remainingChildren[depth]--
		if depth == 1 {
			column = sqlname.FoldCase(element.Name)
			hasRenamedColumns = hasRenamedColumns || seen[column]
			seen[column] = true
		}
		switch {
		case element.GetNumChildren() > 0:
			remainingChildren = append(remainingChildren, element.GetNumChildren())
		case depth == 0 || element.Type == nil: // a group without fields
		case depth == 1 && parquet.Repetition(element.GetRepetitionType()) != parquet.Repetitions.Repeated:
			leaves = append(leaves, leafColumn{column, parseColumnOrder(m, i)})
		default:
			leaves = append(leaves, leafColumn{topLevelName: column})
		}

		// Leave the groups whose last child this was.
		for len(remainingChildren) > 0 && remainingChildren[len(remainingChildren)-1] == 0 {
			remainingChildren = remainingChildren[:len(remainingChildren)-1]
		}
	}
	if len(remainingChildren) > 0 {
		return nil, errCorruptFooter
	}

	// Don't use bounds that were computed in an unknown sort order.
	for i, o := range m.ColumnOrders[:min(len(m.ColumnOrders), len(leaves))] {
		if !o.IsSetTYPE_ORDER() {
			leaves[i].typeFamily = ""
		}
	}
	if hasRenamedColumns {
		clear(leaves)
	}
	return leaves, nil
}

// familyByPhysicalType maps Parquet's physical types to type families (see sqlTypeFamily). It applies to columns
// without a logical type annotation.
var familyByPhysicalType = map[parquet.Type]string{
	parquet.Types.Int32:  exactNumericFamily(0),
	parquet.Types.Int64:  exactNumericFamily(0),
	parquet.Types.Float:  "FLOAT",
	parquet.Types.Double: "DOUBLE",
}

// parseColumnOrder determines how to read the minimum and maximum of the schema's element i, which must not be nested.
func parseColumnOrder(m metadata.FileMetaData, i int) columnOrder {
	element := m.FileMetaData.Schema[i]
	o := columnOrder{isFlatColumn: true, physicalType: parquet.Type(element.GetType()), fixedLengthBytes: int(element.GetTypeLength())}
	logical := element.LogicalType
	converted := ""
	if element.IsSetConvertedType() {
		converted = element.GetConvertedType().String()
	}

	// Parquet has two kinds of annotation: logical types, and the older converted types. Writers normally set both, but
	// only the logical type of a timestamp can express nanoseconds, and whether it is in UTC.
	switch {
	case logical != nil && logical.IsSetTIMESTAMP():
		t := logical.GetTIMESTAMP()
		o.typeFamily = "TIMESTAMP"
		if t.IsAdjustedToUTC {
			o.typeFamily = "TIMESTAMP WITH TIME ZONE"
		}
		switch {
		case t.Unit.IsSetMILLIS():
			o.timeUnitExponent = 3
		case t.Unit.IsSetNANOS() && t.IsAdjustedToUTC:
			o.timeUnitExponent = -3
		case t.Unit.IsSetNANOS():
			o.typeFamily = "TIMESTAMP_NS"
		}
	case converted == "TIMESTAMP_MILLIS":
		o.typeFamily = "TIMESTAMP"
		o.timeUnitExponent = 3
	case converted == "TIMESTAMP_MICROS":
		o.typeFamily = "TIMESTAMP"
	case converted == "DATE":
		o.typeFamily = "DATE"
	case converted == "UTF8":
		o.typeFamily = "VARCHAR"
	case converted == "DECIMAL":
		o.typeFamily = exactNumericFamily(int(element.GetScale()))
	case strings.Contains(converted, "INT_"): // INT_8 to INT_64, and UINT_8 to UINT_64
		o.typeFamily = exactNumericFamily(0)
		o.isUnsigned = converted[0] == 'U'
	case converted == "" && logical == nil:
		o.typeFamily = familyByPhysicalType[o.physicalType]
	}
	return o
}

// exactNumericFamily returns the name of the type family (see sqlTypeFamily) for integers and decimals with the given
// scale.
func exactNumericFamily(scale int) string { return fmt.Sprint("exact ", scale) }

// sqlTypeFamily returns the family of a type. Two types are in the same family if a cast between them doesn't change
// the stored number.
func sqlTypeFamily(typ string) string {
	var digits, scale int
	if n, _ := fmt.Sscanf(typ, "DECIMAL(%d,%d)", &digits, &scale); n == 2 {
		return exactNumericFamily(scale)
	}
	switch strings.TrimPrefix(typ, "U") {
	case "TINYINT", "SMALLINT", "INTEGER", "BIGINT", "HUGEINT":
		return exactNumericFamily(0)
	}
	return typ
}
