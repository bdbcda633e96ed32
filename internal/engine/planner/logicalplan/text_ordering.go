package logicalplan

import (
	"maps"
	"regexp"
	"slices"
	"strings"
)

// A job's parameters become text constants. Beside a number, DuckDB casts such a constant to a number, but beside
// another parameter it stays text, so that $a < $b is true for 10 and 9. This file finds the places where a plan orders
// such constants, by following each operand of an ordering back to the constants that it may equal.

// orderingFunctionPattern matches the functions that order the values of their arguments, or the items of a list.
var orderingFunctionPattern = regexp.MustCompile(
	`^(greatest|least|min|max|median|quantile(_disc)?|(list|array)_(sort|reverse_sort|grade_up)|grade_up)$`)

// orderedBySecondArgumentPattern matches the aggregates that pick their first argument by the order of the second.
var orderedBySecondArgumentPattern = regexp.MustCompile(`^(arg_?(min|max)(_null|_nulls_last)?|(min|max)_by)$`)

// valueCarryingPattern matches the functions and operators whose result consists of their arguments' values.
var valueCarryingPattern = regexp.MustCompile(`^(OPERATOR_COALESCE|WINDOW_(LEAD|LAG|FIRST_VALUE|LAST_VALUE|NTH_VALUE)|` +
	`greatest|least|min|max|first|last|any_value|list|array_agg|row|struct_pack|` +
	`(list|array)_(value|pack|concat|cat|distinct|extract|element|slice|sort))$`)

// FindNumbersOrderedAsText returns the groups of text constants that look like numbers, and that a query orders among
// each other as text. Only the values that isCandidate accepts count, and a constant with an explicit cast doesn't. The
// document is an unoptimized result of json_serialize_plan.
func FindNumbersOrderedAsText(document string, isCandidate func(value string) bool) [][]string {
	p, _ := Parse(document, 0) // search even a plan that is understood only in part
	if p == nil {
		return nil
	}

	f := &textOrderingFinder{plan: p, isCandidate: isCandidate, byColumn: map[columnID]numericTexts{}}
	p.root.walk(func(o *operator) {
		for _, key := range slices.Sorted(maps.Keys(o.planJSON)) {
			if key != "children" && key != "conditions" {
				f.search(o.planJSON[key], o.inputColumns)
			}
		}
		for _, e := range objectsField(o.planJSON, "conditions") {
			if isOrderComparison(stringField(e, "comparison")) {
				f.compare(f.ofExpression(e["left"], o.children[0].outputColumns), f.ofExpression(e["right"], o.children[1].outputColumns))
			}
		}
	})
	return f.found
}

// numericTexts has the values of text constants that look like numbers, by their location in the query.
type numericTexts map[int]string

type textOrderingFinder struct {
	plan        *Plan
	isCandidate func(string) bool
	byColumn    map[columnID]numericTexts // caches ofColumn
	found       [][]string
}

func isOrderComparison(kind string) bool {
	return strings.HasPrefix(kind, "COMPARE_LESSTHAN") || strings.HasPrefix(kind, "COMPARE_GREATERTHAN")
}

// order records that the query sorts the constants.
func (f *textOrderingFinder) order(constants numericTexts) {
	if len(constants) > 1 {
		f.found = append(f.found, slices.Sorted(maps.Values(constants)))
	}
}

// compare records that the query compares one side's constants with those of the other side.
func (f *textOrderingFinder) compare(left, right numericTexts) {
	if len(left) > 0 && len(right) > 0 {
		maps.Copy(left, right)
		f.order(left)
	}
}

// search looks for orderings in a part of an operator, whose column references are indexes into `in`.
func (f *textOrderingFinder) search(v any, in []columnID) {
	items, _ := v.([]any)
	for _, item := range items {
		f.search(item, in)
	}
	e, ok := v.(jsonObject)
	if !ok {
		return
	}

	arguments := objectsField(e, "children")
	listAggregate := objectField(objectField(objectField(e, "function_data"), "bind_data"), "aggr_expr")
	switch name, kind := stringField(e, "name"), stringField(e, "type"); {
	case isOrderComparison(kind):
		f.compare(f.ofExpression(e["left"], in), f.ofExpression(e["right"], in))
	case kind == "COMPARE_BETWEEN":
		f.compare(f.ofExpression(e["input"], in), f.ofExpression([]any{e["lower"], e["upper"]}, in))
	case e["null_order"] != nil: // an item of an ORDER BY
		f.order(f.ofExpression(e["expression"], in))
	case orderedBySecondArgumentPattern.MatchString(name) && len(arguments) > 1:
		f.order(f.ofExpression(arguments[1], in))
	case orderingFunctionPattern.MatchString(name), orderingFunctionPattern.MatchString(stringField(listAggregate, "name")):
		f.order(f.ofExpression(e["children"], in))
	}

	for _, key := range slices.Sorted(maps.Keys(e)) {
		if key == "function_data" { // references inside a lambda point to the lambda's arguments
			f.search(e[key], nil)
		} else {
			f.search(e[key], in)
		}
	}
}

// ofExpression returns the constants that an expression, or any in a list, may yield as text. The caller owns the map.
func (f *textOrderingFinder) ofExpression(v any, in []columnID) numericTexts {
	all := numericTexts{}
	items, _ := v.([]any)
	for _, item := range items {
		maps.Copy(all, f.ofExpression(item, in))
	}

	e, _ := v.(jsonObject)
	switch stringField(e, "expression_class") {
	case "":
	case "BOUND_CONSTANT":
		constant := objectField(e, "value")
		value := stringField(constant, "value")
		if hasStringWithPrefix(constant["type"], "VARCHAR") && isDecimalNumber(value) && f.isCandidate(value) {
			all[jsonInt(e["query_location"])] = value
		}
	case "BOUND_REF":
		if index := jsonInt(e["index"]); index < len(in) {
			maps.Copy(all, f.ofColumn(in[index]))
		}
	case "BOUND_CAST":
		isImplicit := e["query_location"] == objectField(e, "child")["query_location"]
		if isImplicit && hasStringWithPrefix(e["return_type"], "VARCHAR") {
			return f.ofExpression(e["child"], in)
		}
	case "BOUND_CASE":
		results := []any{e["else_expr"]}
		for _, check := range objectsField(e, "case_checks") {
			results = append(results, check["then_expr"])
		}
		return f.ofExpression(results, in)
	case "BOUND_UNNEST":
		return f.ofExpression(e["child"], in)
	default:
		if valueCarryingPattern.MatchString(stringField(e, "name")) || valueCarryingPattern.MatchString(stringField(e, "type")) {
			return f.ofExpression(e["children"], in)
		}
	}
	return all
}

// ofColumn returns the constants that a column may contain as text.
func (f *textOrderingFinder) ofColumn(id columnID) numericTexts {
	if known, ok := f.byColumn[id]; ok {
		return known
	}

	all := numericTexts{}
	f.byColumn[id] = all
	switch c := f.plan.columns[id]; {
	case c.expression != nil:
		maps.Copy(all, f.ofExpression(c.expression, c.inputColumns))
	case c.sourceColumn >= 0:
		maps.Copy(all, f.ofColumn(c.sourceColumn))
	case c.producer == nil:
	case c.producer.name == "EXPRESSION_GET": // VALUES
		rows, _ := c.producer.planJSON["expressions"].([]any)
		at := slices.Index(c.producer.outputColumns, id)
		for _, row := range rows {
			if cells, _ := row.([]any); 0 <= at && at < len(cells) {
				maps.Copy(all, f.ofExpression(cells[at], c.producer.inputColumns))
			}
		}
	case c.producer.name == "UNION":
		for _, child := range c.producer.children {
			maps.Copy(all, f.ofColumn(child.outputColumns[slices.Index(c.producer.outputColumns, id)]))
		}
	}
	return all
}

func isDecimalNumber(text string) bool {
	parts := decimalNumberPattern.FindStringSubmatch(text)
	return parts != nil && parts[1]+parts[2] != ""
}
