package bound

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

// Scans lists the table scans of an optimized plan. Each scan includes the columns and conditions that DuckDB has
// pushed down into it.
type Scans []object

// ReadScans returns the table scans in a result of json_serialize_plan. The plan must be optimized, and the query
// must read real tables rather than stand-ins.
func ReadScans(document string) (Scans, error) {
	root, err := decode(document)
	return scansBelow(root), err
}

func scansBelow(n object) (found Scans) {
	if text(n, "type") == "LOGICAL_GET" && text(n, "name") == "seq_scan" {
		found = Scans{n}
	}
	for _, child := range objects(n, "children") {
		found = append(found, scansBelow(child)...)
	}
	return found
}

// maxTests limits the number of comparisons in the conditions on one table, because every comparison is evaluated
// for each row group.
const maxTests = 1000

// Selection returns the columns and rows that the scans of a table read. It considers only the columns for which
// stored returns true.
func (s Scans) Selection(table string, columns []*workpb.Column, stored func(*workpb.Column) bool) *workpb.Selection {
	selection := &workpb.Selection{Table: table, Rows: &workpb.Condition{Operator: "OR"}}
	tests := 0
	use := func(index any) bool {
		i := number(index)
		if i >= len(columns) || !stored(columns[i]) {
			return false
		}
		selection.Columns = append(selection.Columns, columns[i].GetName())
		return true
	}
	for _, scan := range s {
		if !sqlname.Equal(text(field(scan, "function_data"), "table"), table) {
			continue
		}
		for _, c := range objects(scan, "column_indexes") {
			use(c["index"])
		}
		all := &workpb.Condition{Operator: "AND"}
		for _, filter := range objects(field(scan, "table_filters"), "filters") {
			if i := number(filter["key"]); use(filter["key"]) {
				c := &filtered{column: columns[i], typ: objects(scan, "returned_types")[i]}
				if condition := c.condition(field(filter, "value")); tests+c.tests <= maxTests {
					all.Operands = append(all.Operands, condition)
					tests += c.tests
				}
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

// filtered converts DuckDB's filter on one column to a Condition.
type filtered struct {
	column *workpb.Column
	typ    object
	tests  int // the number of comparisons produced from the filter so far
}

// operators maps DuckDB's names of comparisons to the operators of a Condition.
var operators = map[string]string{
	"CONJUNCTION_AND": "AND", "CONJUNCTION_OR": "OR", "COMPARE_EQUAL": "=", "COMPARE_NOTEQUAL": "<>",
	"COMPARE_LESSTHAN": "<", "COMPARE_LESSTHANOREQUALTO": "<=", "COMPARE_GREATERTHAN": ">", "COMPARE_GREATERTHANOREQUALTO": ">=",
	"IS_NULL": "IS NULL", "OPERATOR_IS_NULL": "IS NULL", "IS_NOT_NULL": "IS NOT NULL", "OPERATOR_IS_NOT_NULL": "IS NOT NULL",
}

// condition converts a filter to a Condition. If a part of the filter is not understood, it becomes a Condition
// without an operator, which accepts all rows.
func (c *filtered) condition(filter object) *workpb.Condition {
	combined := &workpb.Condition{}
	switch kind := text(filter, "filter_type"); kind {
	// An optional filter is safe to use, because another operator of the plan applies it too.
	case "OPTIONAL_FILTER":
		return c.condition(field(filter, "child_filter"))
	case "CONSTANT_COMPARISON":
		return c.comparison(operators[text(filter, "comparison_type")], field(filter, "constant"))
	case "IS_NULL", "IS_NOT_NULL":
		return c.test(operators[kind], "")
	case "EXPRESSION_FILTER":
		return c.expression(field(filter, "expr"))
	case "IN_FILTER":
		for _, value := range objects(filter, "values") {
			combined.Operator, combined.Operands = "OR", append(combined.Operands, c.comparison("=", value))
		}
	case "CONJUNCTION_AND", "CONJUNCTION_OR":
		for _, child := range objects(filter, "child_filters") {
			combined.Operator, combined.Operands = operators[kind], append(combined.Operands, c.condition(child))
		}
	}
	return combined
}

// expression converts an expression filter to a Condition. It understands a BOOLEAN column, NOT of such a column,
// and a test for NULL.
func (c *filtered) expression(e object) *workpb.Condition {
	of := objects(e, "children")
	ofColumn := text(e, "expression_class") == "BOUND_OPERATOR" && len(of) == 1 && text(of[0], "type") == "BOUND_REF"
	switch kind := text(e, "type"); {
	case kind == "BOUND_REF":
		return c.test("=", "1")
	case ofColumn && kind == "OPERATOR_NOT":
		return c.test("=", "0")
	case ofColumn:
		return c.test(operators[kind], "")
	}
	return &workpb.Condition{}
}

func (c *filtered) comparison(operator string, constant object) *workpb.Condition {
	if value, ok := storedValue(constant["value"]); ok && sameType(field(constant, "type"), c.typ) {
		return c.test(operator, value)
	}
	return c.test("", "")
}

func (c *filtered) test(operator, value string) *workpb.Condition {
	c.tests++
	if operator == "" {
		return &workpb.Condition{}
	}
	return &workpb.Condition{Operator: operator, Column: &workpb.Column{Name: c.column.GetName(), Type: c.column.GetType()}, Value: value}
}

// storedValue formats a constant as Condition.value expects it.
func storedValue(v any) (string, bool) {
	const longest = 1 << 10 // the maximum length of a string, in bytes
	switch v := v.(type) {
	case json.Number:
		return v.String(), true
	case bool:
		return map[bool]string{false: "0", true: "1"}[v], true
	// Reject a string with U+FFFD, because JSON decoding may have put it in place of invalid bytes.
	case string:
		return v, len(v) <= longest && !strings.ContainsRune(v, utf8.RuneError)
	case object: // the two halves of a 128-bit integer
		upper, hasUpper := new(big.Int).SetString(fmt.Sprint(v["upper"]), 10)
		if lower, hasLower := new(big.Int).SetString(fmt.Sprint(v["lower"]), 10); hasUpper && hasLower {
			return upper.Add(upper.Lsh(upper, 64), lower).String(), true
		}
	}
	return "", false
}
