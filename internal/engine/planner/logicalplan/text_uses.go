package logicalplan

import (
	"cmp"
	"regexp"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/base/sqlname"
)

// This file finds out whether a query treats a VARCHAR column as text, or depends on the date or number that the text
// stands for. It adds a TextUse to the trace of column_uses.go. An expression that needs a value, such as max, starts a
// TextUse. One that merely passes its operand on, such as coalesce, hands its own TextUse down. Any other expression,
// such as upper, makes a new value, so its operands are only text. For example, in
//
//	SELECT max(coalesce(a, b)), max(upper(c)) FROM t WHERE d = '2026-03-04'
//
// a and b are TextInterpreted, d is TextComparedWithDate, and c has no TextUse.
//
// The plan of a rewritten query doesn't say which casts the user wrote. The caller must therefore bind those as TRY_CAST.

// TextUse is a set of ways in which a query depends on what a text stands for.
type TextUse uint8

const (
	// TextInterpreted means that the text is ordered, implicitly converted, or matched with converted values.
	TextInterpreted TextUse = 1 << iota
	// TextComparedWithDate means that the text is tested for equality with a constant such as '2026-03-04'.
	TextComparedWithDate
	// TextComparedWithNumber means that the text is tested for equality with a constant such as '9.5'.
	TextComparedWithNumber
	// TextCastToDate means that the query casts the text to a date or a timestamp, which reads it as ISO 8601.
	TextCastToDate
	// TextCopied means that the text can become the value whose origins are being traced.
	TextCopied
	// textSpellingIgnored means that the text is only counted, cast to a number, or passed on to the result.
	textSpellingIgnored
)

// textTracing says which TextUses a trace follows.
type textTracing int

const (
	tracesNoText textTracing = iota
	tracesCopiedText
	tracesAllText
)

// TextUses is like ColumnUses, and also finds the TextUse of each column.
func (p *Plan) TextUses() *ColumnUses {
	u := p.newTextTrace(tracesAllText)
	u.traceRowDependencies(p.root)
	for _, id := range p.root.outputColumns {
		u.traceColumn(id, fieldUse{kind: UseCopied, text: textSpellingIgnored})
	}
	return u
}

// CopiesInResultColumn marks as TextCopied the columns whose values can appear unchanged in a column of the result.
// With field names, it considers only that field within the result column's STRUCT.
func (p *Plan) CopiesInResultColumn(index int, fields ...string) *ColumnUses {
	u := p.newTextTrace(tracesCopiedText)
	u.traceColumn(p.root.outputColumns[index], fieldUse{path: newFieldPath(fields...), text: TextCopied})
	return u
}

// ResultColumnCount returns the number of the result's columns.
func (p *Plan) ResultColumnCount() int { return len(p.root.outputColumns) }

func (p *Plan) newTextTrace(tracing textTracing) *ColumnUses {
	u := p.newColumnUses(nil)
	u.textTracing = tracing
	return u
}

// TextUse returns the TextUse of a table's column, or of a field within the column's STRUCT.
func (u *ColumnUses) TextUse(table, column int, fields ...string) (use TextUse) {
	if ids := u.plan.columnsByTable[table]; column < len(ids) {
		for _, d := range u.usesByColumn[ids[column]] {
			if d.path.overlaps(newFieldPath(fields...)) {
				use |= d.text
			}
		}
	}
	return use
}

// ReadsSpelling reports whether the query can tell two spellings of a number, such as 3.1 and 3.10, apart in a table's
// column. Copying the column to the result doesn't count.
func (u *ColumnUses) ReadsSpelling(table, column int) bool {
	ids := u.plan.columnsByTable[table]
	readsSpelling := func(d fieldUse) bool { return d.text != textSpellingIgnored }
	return column < len(ids) && slices.ContainsFunc(u.usesByColumn[ids[column]], readsSpelling)
}

var (
	// orderingFunctions compare the values of their arguments by order.
	orderingFunctions = strings.Fields(`min max least greatest median quantile quantile_disc approx_quantile reservoir_quantile
		list_sort list_reverse_sort list_grade_up grade_up array_sort array_reverse_sort array_grade_up`)
	// pickingFunctions return the first argument of the row in which the second argument is least or greatest.
	pickingFunctions = strings.Fields(`arg_min arg_max argmin argmax min_by max_by
		arg_min_null arg_max_null arg_min_nulls_last arg_max_nulls_last`)
	// passingFunctions return one of their arguments' values, and look at most at whether it is NULL.
	passingFunctions = strings.Fields(`first last any_value arbitrary OPERATOR_COALESCE OPERATOR_TRY
		WINDOW_LAG WINDOW_LEAD WINDOW_FIRST_VALUE WINDOW_LAST_VALUE WINDOW_NTH_VALUE WINDOW_FILL`)
	// carryingFunctions are the other functions that return values of their arguments, alone or inside a nested value.
	// Trimming counts too, because it doesn't change how a text is read.
	carryingFunctions = strings.Fields(`mode approx_top_k list array_agg list_value list_pack array_value unpivot_list row
		list_resize array_resize struct_insert struct_update union_value trim ltrim rtrim BOUND_UNNEST`)
	// listAggregateFunctions apply the aggregate that their second argument names to a list.
	listAggregateFunctions = strings.Fields(`list_aggr list_aggregate array_aggr array_aggregate aggregate`)
	// membershipFunctions search their first argument, if it is a list, for the second.
	membershipFunctions = strings.Fields(`contains list_contains list_has list_position list_indexof list_has_any list_has_all
		array_contains array_has array_position array_indexof array_has_any array_has_all`)
	equalityComparisons = strings.Fields(`COMPARE_EQUAL COMPARE_NOTEQUAL COMPARE_DISTINCT_FROM COMPARE_NOT_DISTINCT_FROM
		COMPARE_IN COMPARE_NOT_IN`)
)

// operandUse returns the use of the operand at an index of parent[key], given the use of the parent. The parent may
// also be an operator, or a part of an expression such as a branch of a CASE.
func (u *ColumnUses) operandUse(parent jsonObject, key string, index int, in []columnID, use fieldUse) fieldUse {
	if u.textTracing == tracesNoText {
		return fieldUse{}
	}

	switch class := stringField(parent, "expression_class"); {
	case key == "orders", key == "arg_orders", class == "BOUND_BETWEEN":
		return fieldUse{text: TextInterpreted}
	case key == "when_expr":
	case class == "", class == "BOUND_CASE", key == "default_expr":
		return use
	case class == "BOUND_CAST" && u.isExplicitCast(parent):
		switch typ := stringField(objectField(parent, "return_type"), "id"); {
		case typ == "DOUBLE", typ == "FLOAT", typ == "DECIMAL":
			return fieldUse{text: textSpellingIgnored}
		case typ == "DATE", strings.HasPrefix(typ, "TIMESTAMP"):
			return fieldUse{text: TextCastToDate}
		}
	case class == "BOUND_CAST" && holdsText(parent):
		return use
	case class == "BOUND_CAST":
		return fieldUse{text: TextInterpreted}
	case class == "BOUND_COMPARISON" && key == "left":
		return u.comparisonUse(stringField(parent, "type"), parent["right"], in)
	case class == "BOUND_COMPARISON" && key == "right":
		return u.comparisonUse(stringField(parent, "type"), parent["left"], in)
	case key == "children", key == "child":
		return u.argumentUse(parent, index, in, use)
	}
	return fieldUse{}
}

func (u *ColumnUses) isExplicitCast(cast jsonObject) bool {
	if u.findsCastsByLocation {
		return cast["query_location"] != objectField(cast, "child")["query_location"]
	}
	return cast["try_cast"] == true
}

// calledFunction returns the name of a function or an aggregate, or the type of an operator. For a call such as
// list_aggr(l, 'max'), it returns the name of the aggregate.
func calledFunction(call jsonObject) (name string, isListAggregate bool) {
	name = cmp.Or(stringField(call, "name"), stringField(call, "type"))
	if arguments := objectsField(call, "children"); slices.Contains(listAggregateFunctions, name) && len(arguments) > 1 {
		return sqlname.FoldCase(constantText(arguments[1])), true
	}
	return name, false
}

// argumentUse is like operandUse, for an argument of a function, an aggregate or an operator such as IN.
func (u *ColumnUses) argumentUse(call jsonObject, index int, in []columnID, use fieldUse) fieldUse {
	arguments, _ := call["children"].([]any)
	name, isListAggregate := calledFunction(call)
	isDistinct := call["aggregate_type"] == "DISTINCT" || call["distinct"] == true
	switch {
	case name == "count" && !isDistinct, name == "OPERATOR_IS_NULL", name == "OPERATOR_IS_NOT_NULL":
		return fieldUse{text: textSpellingIgnored}
	case slices.Contains(passingFunctions, name), slices.Contains(pickingFunctions, name) && index == 0:
		return use
	}

	use.text &^= textSpellingIgnored
	isNested := isNestedArgument(call, index) && !isListAggregate
	searchesList := slices.Contains(membershipFunctions, name) && isNestedArgument(call, 0)
	switch {
	case lambdaBody(call) != nil:
		if returnsArgument(call, index) {
			return use
		}
	case slices.Contains(orderingFunctions, name) && use.text == TextCopied && holdsText(call):
		return use
	case slices.Contains(orderingFunctions, name), slices.Contains(pickingFunctions, name):
		return fieldUse{text: TextInterpreted}
	case slices.Contains(equalityComparisons, name), searchesList:
		if index == 0 {
			return u.comparisonUse("COMPARE_EQUAL", arguments[1:], in)
		}
		return u.comparisonUse("COMPARE_EQUAL", arguments[0], in)
	case name == "struct_pack":
		return use.ofField(structFieldNames(call)[index])
	case (name == "struct_insert" || name == "struct_update") && index > 0:
		return use.ofField(stringField(objectsField(call, "children")[index], "alias"))
	case name == "struct_extract_at" && index == 0:
		operands := objectsField(call, "children")
		names, position := structFieldNames(operands[0]), jsonInt(objectField(operands[1], "value")["value"])
		if position >= 1 && position <= len(names) {
			use.path = newFieldPath(names[position-1]) + use.path
		}
		return use
	case name == "array_extract" && index == 0 && isStructSubscript(call):
		use.path = newFieldPath(constantText(objectsField(call, "children")[1])) + use.path
		return use
	case slices.Contains(carryingFunctions, name):
		return use
	case isNested && holdsText(call):
		isStruct := len(structFieldNames(objectsField(call, "children")[index])) > 0
		if isStruct || name == "map_entries" || name == "map_from_entries" {
			use.path = "" // the call has other fields than its argument
		}
		return use
	}
	return fieldUse{}
}

// ofField returns the use of a STRUCT's field, given the use of the STRUCT.
func (use fieldUse) ofField(name string) fieldUse {
	field := newFieldPath(name)
	if !field.overlaps(use.path) {
		return fieldUse{}
	}
	return fieldUse{text: use.text, path: fieldPath(strings.TrimPrefix(string(use.path), string(field)))}
}

var dateConstantPattern = regexp.MustCompile(`^\s*\d{4}[-/.]\d\d?[-/.]\d`)

func isDecimalNumber(text string) bool {
	parts := decimalNumberPattern.FindStringSubmatch(text)
	return parts != nil && parts[1]+parts[2] != ""
}

// comparisonUse returns the use of a text that is compared with other expressions, whose references are indexes into
// `in`.
func (u *ColumnUses) comparisonUse(comparison string, others any, in []columnID) (use fieldUse) {
	if u.textTracing != tracesAllText {
		return fieldUse{}
	}
	if !slices.Contains(equalityComparisons, comparison) {
		return fieldUse{text: TextInterpreted}
	}

	origins := u.plan.newTextTrace(tracesCopiedText)
	origins.traceExpression(others, in, fieldUse{text: TextCopied})
	for _, e := range origins.copiedExpressions {
		isImplicitCast := stringField(e, "expression_class") == "BOUND_CAST" && !u.isExplicitCast(e)
		switch {
		case isImplicitCast && keyTypeRank(objectField(objectField(e, "child"), "return_type")) > 0:
			use.text |= TextInterpreted
		case dateConstantPattern.MatchString(constantText(e)):
			use.text |= TextComparedWithDate
		case isDecimalNumber(constantText(e)):
			use.text |= TextComparedWithNumber
		}
	}
	return use
}

// constantText returns the value of a string constant, or "" for any other expression.
func constantText(e jsonObject) string { return stringField(objectField(e, "value"), "value") }

// holdsText reports whether an expression's type is VARCHAR, or a nested type that contains a VARCHAR.
func holdsText(e jsonObject) bool { return hasStringWithPrefix(e["return_type"], "VARCHAR") }

// isStructSubscript reports whether a call of array_extract has the form s['a'].
func isStructSubscript(call jsonObject) bool {
	operands := objectsField(call, "children")
	return len(operands) == 2 && len(structFieldNames(operands[0])) > 0 && constantText(operands[1]) != ""
}

func isNestedArgument(call jsonObject, index int) bool {
	arguments, _ := call["children"].([]any)
	if index >= len(arguments) {
		return false
	}
	argument, _ := arguments[index].(jsonObject)
	return slices.Contains([]string{"LIST", "ARRAY", "STRUCT", "MAP", "UNION"}, stringField(objectField(argument, "return_type"), "id"))
}
