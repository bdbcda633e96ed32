package logicalplan

import (
	"encoding/json"
	"fmt"
	"math/big"
	"slices"
	"strings"
	"unicode/utf8"

	"github.com/millrace/millrace/internal/base/sqlname"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file extracts projection and predicate pushdown from an optimized plan, so that a worker can fetch only the
// columns and row groups of a remote file that a query needs. The resulting conditions are conservative: they may
// accept rows that the query rejects, but never the reverse, so anything that is not understood accepts all rows.

// TableScans lists the table scans of an optimized plan. Each scan includes the columns and conditions that DuckDB has
// pushed down into it.
type TableScans []jsonObject

// ParseTableScans returns the table scans in a result of json_serialize_plan. The plan must be optimized, and the query
// must read real tables rather than placeholders.
func ParseTableScans(document string) (TableScans, error) {
	root, err := decodeRootOperator(document)
	return collectTableScans(root), err
}

func collectTableScans(n jsonObject) (found TableScans) {
	if stringField(n, "type") == "LOGICAL_GET" && stringField(n, "name") == "seq_scan" {
		found = TableScans{n}
	}
	for _, child := range objectsField(n, "children") {
		found = append(found, collectTableScans(child)...)
	}
	return found
}

// maxPushdownComparisons limits the number of comparisons in the conditions on one table, because every comparison is
// evaluated for each row group.
const maxPushdownComparisons = 1000

// PushdownSelection returns the columns and rows that the scans of a table read. It considers only the columns for
// which isStored returns true.
func (s TableScans) PushdownSelection(table string, columns []*workpb.Column, isStored func(*workpb.Column) bool) *workpb.Selection {
	selection := &workpb.Selection{Table: table, Rows: &workpb.Condition{Operator: "OR"}}
	comparisonCount := 0

	// use adds a column to the selection, and reports whether the column is stored.
	use := func(index any) bool {
		i := jsonInt(index)
		if i >= len(columns) || !isStored(columns[i]) {
			return false
		}
		selection.Columns = append(selection.Columns, columns[i].GetName())
		return true
	}

	for _, scan := range s {
		if !sqlname.Equal(stringField(objectField(scan, "function_data"), "table"), table) {
			continue
		}

		for _, c := range objectsField(scan, "column_indexes") {
			use(c["index"])
		}

		all := &workpb.Condition{Operator: "AND"}
		for _, filter := range objectsField(objectField(scan, "table_filters"), "filters") {
			if isSelected := use(filter["key"]); !isSelected {
				continue
			}
			i := jsonInt(filter["key"])
			c := &filterConverter{column: columns[i], typ: objectsField(scan, "returned_types")[i]}
			condition := c.convertFilter(objectField(filter, "value"))
			if comparisonCount+c.comparisonCount <= maxPushdownComparisons {
				all.Operands = append(all.Operands, condition)
				comparisonCount += c.comparisonCount
			}
		}
		selection.Rows.Operands = append(selection.Rows.Operands, all)
	}

	// No scan of the table was found, so the condition would reject every row. Remove it. If the plan does have a
	// scan that was missed here, that scan should fail rather than silently find no rows.
	if len(selection.Rows.Operands) == 0 {
		selection.Rows = nil
	}

	slices.Sort(selection.Columns)
	selection.Columns = slices.Compact(selection.Columns)
	return selection
}

// filterConverter converts DuckDB's filter on one column to a Condition.
type filterConverter struct {
	column          *workpb.Column
	typ             jsonObject
	comparisonCount int // the number of comparisons produced from the filter so far
}

// conditionOperators maps DuckDB's names of comparisons to the operators of a Condition.
var conditionOperators = map[string]string{
	"CONJUNCTION_AND": "AND", "CONJUNCTION_OR": "OR", "COMPARE_EQUAL": "=", "COMPARE_NOTEQUAL": "<>",
	"COMPARE_LESSTHAN": "<", "COMPARE_LESSTHANOREQUALTO": "<=", "COMPARE_GREATERTHAN": ">", "COMPARE_GREATERTHANOREQUALTO": ">=",
	"IS_NULL": "IS NULL", "OPERATOR_IS_NULL": "IS NULL", "IS_NOT_NULL": "IS NOT NULL", "OPERATOR_IS_NOT_NULL": "IS NOT NULL",
}

// convertFilter converts a filter to a Condition. If a part of the filter is not understood, it becomes a Condition
// without an operator, which accepts all rows.
func (c *filterConverter) convertFilter(filter jsonObject) *workpb.Condition {
	combined := &workpb.Condition{}
	switch kind := stringField(filter, "filter_type"); kind {
	// An optional filter is safe to use, because another operator of the plan applies it too.
	case "OPTIONAL_FILTER":
		return c.convertFilter(objectField(filter, "child_filter"))
	case "CONSTANT_COMPARISON":
		return c.convertComparison(conditionOperators[stringField(filter, "comparison_type")], objectField(filter, "constant"))
	case "IS_NULL", "IS_NOT_NULL":
		return c.newLeafCondition(conditionOperators[kind], "")
	case "EXPRESSION_FILTER":
		return c.convertExpression(objectField(filter, "expr"))
	case "IN_FILTER":
		for _, value := range objectsField(filter, "values") {
			combined.Operator = "OR"
			combined.Operands = append(combined.Operands, c.convertComparison("=", value))
		}
	case "CONJUNCTION_AND", "CONJUNCTION_OR":
		for _, child := range objectsField(filter, "child_filters") {
			combined.Operator = conditionOperators[kind]
			combined.Operands = append(combined.Operands, c.convertFilter(child))
		}
	}
	return combined
}

// convertExpression converts an expression filter to a Condition. It understands a BOOLEAN column, NOT of such a
// column, and a test for NULL.
func (c *filterConverter) convertExpression(e jsonObject) *workpb.Condition {
	operands := objectsField(e, "children")
	ofColumn := stringField(e, "expression_class") == "BOUND_OPERATOR" && len(operands) == 1 && stringField(operands[0], "type") == "BOUND_REF"
	switch kind := stringField(e, "type"); {
	case kind == "BOUND_REF":
		return c.newLeafCondition("=", "1")
	case ofColumn && kind == "OPERATOR_NOT":
		return c.newLeafCondition("=", "0")
	case ofColumn:
		return c.newLeafCondition(conditionOperators[kind], "")
	}
	return &workpb.Condition{}
}

func (c *filterConverter) convertComparison(operator string, constant jsonObject) *workpb.Condition {
	if value, ok := formatConditionValue(constant["value"]); ok && sameType(objectField(constant, "type"), c.typ) {
		return c.newLeafCondition(operator, value)
	}
	return c.newLeafCondition("", "")
}

func (c *filterConverter) newLeafCondition(operator, value string) *workpb.Condition {
	c.comparisonCount++
	if operator == "" {
		return &workpb.Condition{}
	}
	return &workpb.Condition{Operator: operator, Column: &workpb.Column{Name: c.column.GetName(), Type: c.column.GetType()}, Value: value}
}

// formatConditionValue formats a constant as Condition.value expects it.
func formatConditionValue(v any) (string, bool) {
	const longest = 1 << 10 // the maximum length of a string, in bytes
	switch v := v.(type) {
	case json.Number:
		return v.String(), true
	case bool:
		return map[bool]string{false: "0", true: "1"}[v], true
	// Reject a string with U+FFFD, because JSON decoding may have put it in place of invalid bytes.
	case string:
		return v, len(v) <= longest && !strings.ContainsRune(v, utf8.RuneError)
	case jsonObject: // the two halves of a 128-bit integer
		upper, hasUpper := new(big.Int).SetString(fmt.Sprint(v["upper"]), 10)
		if lower, hasLower := new(big.Int).SetString(fmt.Sprint(v["lower"]), 10); hasUpper && hasLower {
			return upper.Add(upper.Lsh(upper, 64), lower).String(), true
		}
	}
	return "", false
}
