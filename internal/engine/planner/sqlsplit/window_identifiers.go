package sqlsplit

import (
	"context"
	"fmt"
	"slices"
	"strings"
)

// A query may identify a time window by something other than its start, such as its end, a number or a text. Such a
// window identifier is valid only if the window's start can be recomputed from it, which proves that different windows
// have different identifiers. This file builds the reverse computation from a table of inverse functions, and has
// DuckDB test it on sample times.
//
// For example, epoch_ms(time_bucket(…) + INTERVAL '1 minute') is undone by converting the number to a time and
// subtracting a minute. In contrast, strftime(time_bucket(…), '%H:%M') fails the test, because it loses the date.

// windowIdentifier is an expression over the input that identifies a window.
type windowIdentifier struct {
	expr node
	// toStartExpr returns the window's start in microseconds, given a value of expr.
	toStartExpr func(value string) string
}

// inverseFunction describes how to undo a function call. The call has one variable argument, and may have a constant as
// a second argument.
type inverseFunction struct {
	// sqlFormat is a format string, in which %[1]s is the function's result and %[2]s is the constant.
	sqlFormat string
	// yieldsMicros means that sqlFormat gives a time in microseconds.
	yieldsMicros bool
}

var inverseFunctions = map[string]inverseFunction{
	"+": {sqlFormat: "%[1]s - %[2]s"}, "date_add": {sqlFormat: "%[1]s - %[2]s"}, "-": {sqlFormat: "%[1]s + %[2]s"},
	"*": {sqlFormat: "%[1]s / %[2]s"}, "/": {sqlFormat: "%[1]s * %[2]s"}, "//": {sqlFormat: "%[1]s * %[2]s"},
	"timezone": {sqlFormat: "timezone(%[2]s, %[1]s)"},
	// strptime can't parse a year above 9999. A window in such a year gets no start and so never closes, but it
	// wouldn't close anyway.
	"strftime": {sqlFormat: "try_strptime(%[1]s, %[2]s)"},
	"epoch":    {"%[1]s * 1000000", true}, "date_part": {"%[1]s * 1000000", true},
	"epoch_ms": {"%[1]s * 1000", true}, "epoch_us": {"%[1]s", true}, "epoch_ns": {"%[1]s // 1000", true},
}

// unwrapInvertibleCall removes the outermost cast or invertible function from e. It returns the variable argument, and
// the constant argument if there is one. If e is any other expression, the returned argument is nil.
func unwrapInvertibleCall(e node) (argument, constant node) {
	if nodeClass(e) == "CAST" {
		return child(e, "child"), nil
	}
	arguments := childNodes(e, "children")
	if _, known := inverseFunctions[functionName(e)]; !known || len(arguments) > 2 {
		return nil, nil
	}
	varies := func(n node) bool {
		return nodeClass(n) == "COLUMN_REF" || nodeClass(n) == "SUBQUERY" || mayReadClock(n) || isVolatile(n)
	}
	for _, a := range arguments {
		if !anyNode(a, varies) {
			constant = a
		} else if argument != nil {
			return nil, nil
		} else {
			argument = a
		}
	}
	return argument, constant
}

// unwrapInvertibleCalls returns e, followed by the results of applying unwrapInvertibleCall repeatedly.
func unwrapInvertibleCalls(e node) (levels []node) {
	for ; e != nil; e, _ = unwrapInvertibleCall(e) {
		levels = append(levels, e)
	}
	return levels
}

// innermostOperand returns the expression that remains after all casts and invertible functions around it are removed.
func innermostOperand(e node) node {
	levels := unwrapInvertibleCalls(e)
	return levels[len(levels)-1]
}

// timePlaceholderColumn is the name of the column that stands for the time in the expressions sampleWindows.startExpr
// and TimeWindow.StartOfTimeQuery.
const timePlaceholderColumn = "at"

// sampleWindows describes the windows on which a window identifier is tested. They cover every hour of a leap year, to
// catch daylight saving changes. They also cover every week from 2010 to 2037, to catch weeks that begin on the last
// day of a month.
type sampleWindows struct {
	timeType string
	// startExpr is an SQL expression for the start of the window that contains the time in the column
	// timePlaceholderColumn.
	startExpr string
}

// startsSubquery returns a subquery that has the start of each sample window in the column timePlaceholderColumn.
func (s sampleWindows) startsSubquery() string {
	// The series start in 2024 and 2010. Their steps, about 53 minutes and 6.8 days, are not round, so that the samples
	// fall at varying offsets within a window.
	const millis = "SELECT 1704067200000 + 3197123 * range AS ms FROM range(10000) UNION ALL SELECT 1262304000000 + 587123123 * range FROM range(1500)"
	time := fmt.Sprintf(microsConversionByType[s.timeType].fromMicrosFormat, "(ms * 1000)")
	return fmt.Sprintf("(SELECT %s AS %s FROM (%s))", s.startExprFor("CAST("+time+" AS "+s.timeType+")"), quoteName(timePlaceholderColumn), millis)
}

// startExprFor returns the SQL for the start of the window that contains the given time.
func (s sampleWindows) startExprFor(time string) string {
	return strings.ReplaceAll(s.startExpr, quoteName(timePlaceholderColumn), time)
}

// invertToWindowStart returns a function that recomputes a window's start from the value of e, for use as
// windowIdentifier.toStartExpr. The innermost operand of e must be the window's start. It returns nil if the start
// can't be recomputed.
func (sp *splitter) invertToWindowStart(ctx context.Context, e node, sampled sampleWindows) func(value string) string {
	// Get the SQL and the type of each level of e, from the outside in. texts has the levels, followed by their
	// constants.
	levels := unwrapInvertibleCalls(cloneNode(e))
	overwriteNode(levels[len(levels)-1], columnRef(timePlaceholderColumn))
	constants := make([]node, len(levels))
	for i, level := range levels {
		_, constants[i] = unwrapInvertibleCall(level)
		if constants[i] == nil {
			constants[i] = integerNode(0)
		}
	}
	texts, err := printExpressions(ctx, sp.querier, slices.Concat(levels, constants))
	if _, isTime := microsConversionByType[sampled.timeType]; err != nil || !isTime {
		return nil
	}
	types, err := sp.querier.Describe(ctx, "SELECT "+strings.Join(texts[:len(levels)], ", ")+" FROM "+sampled.startsSubquery())
	if err != nil {
		return nil
	}
	to, isTime := microsConversionByType[types[len(types)-1].GetType()]
	if !isTime {
		return nil
	}

	// start undoes one level after another, and casts each result to the type of the next inner level.
	start := func(value string) string {
		for i, level := range levels[:len(levels)-1] {
			typ := types[i+1].GetType()
			if undo, isCall := inverseFunctions[functionName(level)]; isCall {
				value = fmt.Sprintf(undo.sqlFormat, value, "("+texts[len(levels)+i]+")")
				if undo.yieldsMicros {
					value = fmt.Sprintf(microsConversionByType[typ].fromMicrosFormat, "CAST("+value+" AS BIGINT)")
				}
			}
			value = "CAST(" + value + " AS " + typ + ")"
		}
		// Round to the window's start again: adding a day and subtracting it may land in the hour that repeats
		// when daylight saving time ends.
		if len(levels) > 1 && sampled.timeType == "TIMESTAMP WITH TIME ZONE" {
			value = sampled.startExprFor(value)
		}
		return fmt.Sprintf(to.toMicrosFormat, value)
	}

	// Accept the inverse only if it recovers the start of every sample window.
	if len(levels) > 1 {
		same := fmt.Sprintf("%s IS NOT DISTINCT FROM %s", start("("+texts[0]+")"), fmt.Sprintf(to.toMicrosFormat, quoteName(timePlaceholderColumn)))
		if rows, err := sp.querier.Rows(ctx, "SELECT 1 FROM "+sampled.startsSubquery()+" WHERE NOT ("+same+") LIMIT 1"); err != nil || len(rows) > 0 {
			return nil
		}
	}
	return start
}

// findWindowIdentifiers returns the expressions by which a query may identify a window, given the name of an input
// column that identifies it. The first is the column itself, and the others are computed from the column. The start
// argument is the expression for sampleWindows.startExpr.
func (sp *splitter) findWindowIdentifiers(ctx context.Context, root node, name, start string) []node {
	samples := sampleWindows{startExpr: start}
	for _, c := range sp.columns {
		if c.GetName() == name {
			samples.timeType = c.GetType()
		}
	}

	identifiers := []node{columnRef(name)}
	for _, e := range sp.candidateKeyExprs(root) {
		isComputedFromColumn := nodeClass(e) != "COLUMN_REF" && unqualifiedColumnName(innermostOperand(e)) == foldCase(name)
		if isComputedFromColumn && sp.invertToWindowStart(ctx, e, samples) != nil {
			identifiers = append(identifiers, e)
		}
	}
	return identifiers
}
