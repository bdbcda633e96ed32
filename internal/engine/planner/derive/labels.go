package derive

import (
	"context"
	"fmt"
	"slices"
	"strings"
)

// A query may identify a time window by something other than its start, such as its end, a number or a text. Such
// an expression is called a label. It is valid only if the window's start can be recomputed from it, which proves
// that different windows have different labels. This file builds the reverse computation from a table of inverse
// functions, and has DuckDB test it on sample times.

// label is an expression over the input that identifies a window.
type label struct {
	e node
	// start returns the window's start in microseconds, given a value of the label.
	start func(value string) string
}

// inverse describes how to undo a function call. The call has one variable argument, and may have a constant as a
// second argument.
type inverse struct {
	// sql is a format string, in which %[1]s is the function's result and %[2]s is the constant.
	sql string
	// micros means that sql gives a time in microseconds.
	micros bool
}

var inverses = map[string]inverse{
	"+": {sql: "%[1]s - %[2]s"}, "date_add": {sql: "%[1]s - %[2]s"}, "-": {sql: "%[1]s + %[2]s"},
	"*": {sql: "%[1]s / %[2]s"}, "/": {sql: "%[1]s * %[2]s"}, "//": {sql: "%[1]s * %[2]s"},
	"timezone": {sql: "timezone(%[2]s, %[1]s)"},
	// strptime can't parse a year above 9999. A window in such a year gets no start and so never closes, but it
	// wouldn't close anyway.
	"strftime": {sql: "try_strptime(%[1]s, %[2]s)"},
	"epoch":    {"%[1]s * 1000000", true}, "date_part": {"%[1]s * 1000000", true},
	"epoch_ms": {"%[1]s * 1000", true}, "epoch_us": {"%[1]s", true}, "epoch_ns": {"%[1]s // 1000", true},
}

// unwrap removes the outermost cast or invertible function from e. It returns the variable argument, and the
// constant argument if there is one. If e is any other expression, the returned argument is nil.
func unwrap(e node) (argument, constant node) {
	if class(e) == "CAST" {
		return child(e, "child"), nil
	}
	arguments := nodes(e, "children")
	if _, known := inverses[functionName(e)]; !known || len(arguments) > 2 {
		return nil, nil
	}
	varies := func(n node) bool {
		return class(n) == "COLUMN_REF" || class(n) == "SUBQUERY" || isClock(n) || isVolatile(n)
	}
	for _, a := range arguments {
		if !anywhere(a, varies) {
			constant = a
		} else if argument != nil {
			return nil, nil
		} else {
			argument = a
		}
	}
	return argument, constant
}

// unwrapped returns e, followed by the results of applying unwrap repeatedly.
func unwrapped(e node) (levels []node) {
	for ; e != nil; e, _ = unwrap(e) {
		levels = append(levels, e)
	}
	return levels
}

// core returns the expression that remains after all casts and invertible functions around it are removed.
func core(e node) node {
	levels := unwrapped(e)
	return levels[len(levels)-1]
}

// sampleName is the name of the column that stands for the time in the expressions samples.start and Window.Of.
const sampleName = "at"

// samples describes the windows on which a label is tested. They cover every hour of a leap year, to catch
// daylight saving changes. They also cover every week from 2010 to 2037, to catch weeks that begin on the last day
// of a month.
type samples struct {
	timeType string
	// start is an SQL expression for the start of the window that contains the time in the column sampleName.
	start string
}

// table returns a subquery that has the start of each sample window in the column sampleName.
func (s samples) table() string {
	const millis = "SELECT 1704067200000 + 3197123 * range AS ms FROM range(10000) UNION ALL SELECT 1262304000000 + 587123123 * range FROM range(1500)"
	time := fmt.Sprintf(instants[s.timeType].value, "(ms * 1000)")
	return fmt.Sprintf("(SELECT %s AS %s FROM (%s))", s.startOf("CAST("+time+" AS "+s.timeType+")"), quote(sampleName), millis)
}

func (s samples) startOf(time string) string {
	return strings.ReplaceAll(s.start, quote(sampleName), time)
}

// invert returns a function that recomputes a window's start from the value of e, for use as label.start. The core
// of e must be the window's start. invert returns nil if the start can't be recomputed.
func (d *deriver) invert(ctx context.Context, e node, of samples) func(value string) string {
	levels := unwrapped(copyOf(e))
	overwrite(levels[len(levels)-1], column(sampleName))
	constants := make([]node, len(levels))
	for i, level := range levels {
		_, constants[i] = unwrap(level)
		if constants[i] == nil {
			constants[i] = integer(0)
		}
	}
	texts, err := printExpressions(ctx, d.q, slices.Concat(levels, constants))
	if _, isTime := instants[of.timeType]; err != nil || !isTime {
		return nil
	}
	types, err := d.q.Describe(ctx, "SELECT "+strings.Join(texts[:len(levels)], ", ")+" FROM "+of.table())
	if err != nil {
		return nil
	}
	to, isTime := instants[types[len(types)-1].GetType()]
	if !isTime {
		return nil
	}
	start := func(value string) string {
		for i, level := range levels[:len(levels)-1] {
			typ := types[i+1].GetType()
			if undo, isCall := inverses[functionName(level)]; isCall {
				value = fmt.Sprintf(undo.sql, value, "("+texts[len(levels)+i]+")")
				if undo.micros {
					value = fmt.Sprintf(instants[typ].value, "CAST("+value+" AS BIGINT)")
				}
			}
			value = "CAST(" + value + " AS " + typ + ")"
		}
		// Round to the window's start again: adding a day and subtracting it may land in the hour that repeats
		// when daylight saving time ends.
		if len(levels) > 1 && of.timeType == "TIMESTAMP WITH TIME ZONE" {
			value = of.startOf(value)
		}
		return fmt.Sprintf(to.micros, value)
	}
	if len(levels) > 1 {
		same := fmt.Sprintf("%s IS NOT DISTINCT FROM %s", start("("+texts[0]+")"), fmt.Sprintf(to.micros, quote(sampleName)))
		if rows, err := d.q.Rows(ctx, "SELECT 1 FROM "+of.table()+" WHERE NOT ("+same+") LIMIT 1"); err != nil || len(rows) > 0 {
			return nil
		}
	}
	return start
}

// labelsOf returns the expressions by which a query may identify a window, given the name of an input column that
// identifies it. The first is the column itself, and the others are labels computed from the column. The start
// argument is the expression for samples.start.
func (d *deriver) labelsOf(ctx context.Context, root node, name, start string) []node {
	of := samples{start: start}
	for _, c := range d.columns {
		if c.GetName() == name {
			of.timeType = c.GetType()
		}
	}
	labels := []node{column(name)}
	for _, e := range d.terms(root) {
		if class(e) != "COLUMN_REF" && plainName(core(e)) == fold(name) && d.invert(ctx, e, of) != nil {
			labels = append(labels, e)
		}
	}
	return labels
}
