package logicalplan

import (
	"maps"
	"slices"
	"strings"
)

// A job's parameters become text constants. Beside a number, DuckDB casts such a constant to a number, but beside
// another parameter it stays text, so that $a < $b is true for 10 and 9. This file finds the places where a plan orders
// such constants, by following each operand of an ordering back to the constants that it may equal.

// FindNumbersOrderedAsText returns the groups of text constants that look like numbers, and that a query orders among
// each other as text. Only the values that isCandidate accepts count, and a constant with an explicit cast doesn't. The
// document is an unoptimized result of json_serialize_plan.
func FindNumbersOrderedAsText(document string, isCandidate func(value string) bool) [][]string {
	p, _ := Parse(document, 0) // search even a plan that is understood only in part
	if p == nil {
		return nil
	}

	f := &textOrderingFinder{plan: p, isCandidate: isCandidate}
	p.root.walk(func(o *operator) {
		for _, key := range slices.Sorted(maps.Keys(o.planJSON)) {
			if key != "children" && key != "conditions" {
				f.search(o.planJSON[key], o.inputColumns)
			}
		}
		for _, e := range objectsField(o.planJSON, "conditions") {
			if isOrderComparison(stringField(e, "comparison")) {
				f.compare(f.constantsIn(e["left"], o.children[0].outputColumns), f.constantsIn(e["right"], o.children[1].outputColumns))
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
	name, _ := calledFunction(e)
	switch kind := stringField(e, "type"); {
	case isOrderComparison(kind):
		f.compare(f.constantsIn(e["left"], in), f.constantsIn(e["right"], in))
	case kind == "COMPARE_BETWEEN":
		f.compare(f.constantsIn(e["input"], in), f.constantsIn([]any{e["lower"], e["upper"]}, in))
	case e["null_order"] != nil: // an item of an ORDER BY
		f.order(f.constantsIn(e["expression"], in))
	case slices.Contains(pickingFunctions, name) && len(arguments) > 1:
		f.order(f.constantsIn(arguments[1], in))
	case slices.Contains(orderingFunctions, name):
		f.order(f.constantsIn(e["children"], in))
	}

	for _, key := range slices.Sorted(maps.Keys(e)) {
		if key != "function_data" {
			f.search(e[key], in)
		} else if body := lambdaBody(e); body != nil {
			f.search(body, f.plan.lambdaColumns(e, in))
		}
	}
}

// constantsIn returns the constants that an expression, or any in a list, may yield as text. The caller owns the map.
func (f *textOrderingFinder) constantsIn(v any, in []columnID) numericTexts {
	origins := f.plan.newTextTrace(tracesCopiedText)
	origins.findsCastsByLocation = true
	origins.traceExpression(v, in, fieldUse{text: TextCopied})

	all := numericTexts{}
	for _, e := range origins.copiedExpressions {
		value := constantText(e)
		isText := hasStringWithPrefix(objectField(e, "value")["type"], "VARCHAR")
		if isText && isDecimalNumber(value) && f.isCandidate(value) {
			all[jsonInt(e["query_location"])] = value
		}
	}
	return all
}
