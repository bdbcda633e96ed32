package derive

import (
	"context"
	"fmt"
	"slices"
	"strings"
)

// A query may name a window by a label in place of its start: by its end, by a number or by a text. An expression
// is a label if the start can be computed from it again, since only then has each window its own value. A table
// suggests the inverse, and DuckDB tries it on samples.

// label is an expression over the input that identifies a window.
type label struct {
	e node
	// start returns the window's start in microseconds, given a value of the label.
	start func(value string) string
}

// inverse undoes a function whose other argument, if any, is a constant.
type inverse struct {
	// sql has the function's result as %[1]s, and the constant as %[2]s.
	sql string
	// micros means that sql gives a time in microseconds.
	micros bool
}

var inverses = map[string]inverse{
	"+": {sql: "%[1]s - %[2]s"}, "date_add": {sql: "%[1]s - %[2]s"}, "-": {sql: "%[1]s + %[2]s"},
	"*": {sql: "%[1]s / %[2]s"}, "/": {sql: "%[1]s * %[2]s"}, "//": {sql: "%[1]s * %[2]s"},
	"timezone": {sql: "timezone(%[2]s, %[1]s)"},
	// strptime can't read a year above 9999. Such a window has no start, so it stays open, as it would anyway.
	"strftime": {sql: "try_strptime(%[1]s, %[2]s)"},
	"epoch":    {"%[1]s * 1000000", true}, "date_part": {"%[1]s * 1000000", true},
	"epoch_ms": {"%[1]s * 1000", true}, "epoch_us": {"%[1]s", true}, "epoch_ns": {"%[1]s // 1000", true},
}

// unwrap returns the argument of a cast or of a function with an inverse, and the function's constant, if any.
// The argument is nil for other expressions.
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

// unwrapped returns an expression, followed by the argument of each cast or function with an inverse in it.
func unwrapped(e node) (levels []node) {
	for ; e != nil; e, _ = unwrap(e) {
		levels = append(levels, e)
	}
	return levels
}

// core returns the last of an expression's unwrapped levels.
func core(e node) node {
	levels := unwrapped(e)
	return levels[len(levels)-1]
}

// sampleName is the column for a time in samples.start and in Window.Of.
const sampleName = "at"

// samples are the windows of a time in each hour of a leap year, which finds the changes of the clocks, and of a time in
// each week from 2010 to 2037, which finds the weeks that begin on a month's last day.
type samples struct {
	timeType string
	// start is the start of a time's window.
	start string
}

// table returns the starts of the windows, in the column sampleName.
func (s samples) table() string {
	const millis = "SELECT 1704067200000 + 3197123 * range AS ms FROM range(10000) UNION ALL SELECT 1262304000000 + 587123123 * range FROM range(1500)"
	time := fmt.Sprintf(instants[s.timeType].value, "(ms * 1000)")
	return fmt.Sprintf("(SELECT %s AS %s FROM (%s))", s.startOf("CAST("+time+" AS "+s.timeType+")"), quote(sampleName), millis)
}

func (s samples) startOf(time string) string {
	return strings.ReplaceAll(s.start, quote(sampleName), time)
}

// invert returns label.start for an expression whose core is a window's start; nil if it is no label.
func (d *deriver) invert(ctx context.Context, e node, of samples) func(value string) string {
	levels := unwrapped(copyOf(e))
	overwrite(levels[len(levels)-1], column(sampleName))
	constants := make([]node, len(levels))
	for i, level := range levels {
		if _, constants[i] = unwrap(level); constants[i] == nil {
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
				if value = fmt.Sprintf(undo.sql, value, "("+texts[len(levels)+i]+")"); undo.micros {
					value = fmt.Sprintf(instants[typ].value, "CAST("+value+" AS BIGINT)")
				}
			}
			value = "CAST(" + value + " AS " + typ + ")"
		}
		if len(levels) > 1 && of.timeType == "TIMESTAMP WITH TIME ZONE" { // a day there and back may end in the repeated hour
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

// labelsOf returns a column of the input that identifies a window, and a query's other labels of that column.
// Start is as in samples.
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
