package derive

import (
	"fmt"
	"regexp"
	"strings"
)

// part is a column of a partial result. It holds intermediate state for one or more aggregates.
type part struct {
	name    string // the column's name, quoted
	partial string // the expression that computes the column from a batch of input
	combine string // the expression that combines partials, with %s for this column
	wire    string // the type in which a HUGEINT is transferred; empty for the default
	typ     string // the type of the partial expression
}

// aggregate is a call of an aggregate function in the query.
type aggregate struct {
	node    node
	name    string   // in lower case
	args    []string // the SQL of each argument
	filter  string   // the SQL of the FILTER condition; empty if there is none
	argType string   // the type of the first argument
	typ     string   // the type of the result
	final   string   // the expression that computes the result from the combined parts
}

// call returns the SQL for function(args), followed by the aggregate's FILTER clause if it has one.
func (a *aggregate) call(function, args string) string {
	if a.filter == "" {
		return fmt.Sprintf("%s(%s)", function, args)
	}
	return fmt.Sprintf("%s(%s) FILTER (WHERE %s)", function, args, a.filter)
}

// where returns a copy of the aggregate whose filter also requires the given condition.
func (a *aggregate) where(condition string) *aggregate {
	narrower := *a
	narrower.filter = condition
	if a.filter != "" {
		narrower.filter = fmt.Sprintf("(%s) AND (%s)", a.filter, condition)
	}
	return &narrower
}

// withoutNulls returns the aggregate restricted to the rows in which its first argument is not NULL.
func (a *aggregate) withoutNulls() *aggregate { return a.where("(" + a.args[0] + ") IS NOT NULL") }

// combinesList reports whether an aggregate's parts are collected into a list in order to be combined. The order
// of the list doesn't matter, and NULLs in it are ignored.
func (a *aggregate) combinesList() bool { return a.name == sketched || moments[a.name].name != "" }

// partName matches the name of a column that holds an aggregate's partial state, such as __p0. A query aggregates
// such a column when it is a merge that is being split again.
var partName = regexp.MustCompile(`^__p\d+$`)

// combinable are the aggregates whose partial results are combined by the same function, such as min.
var combinable = map[string]bool{
	"min": true, "max": true, "bool_and": true, "bool_or": true, "bit_and": true, "bit_or": true,
	"bit_xor": true, "product": true, "any_value": true,
}

// moments are the aggregates that can be computed from the count (n), the mean (m) and the sum of squared
// deviations (s). Each entry has a formula and the aggregate's name in DuckDB's error messages. In the formula,
// %[1]s stands for a struct of n, m and s.
var moments = map[string]moment{
	"var_samp":    {varSamp, "VARSAMP"},
	"variance":    {varSamp, "VARSAMP"},
	"var_pop":     {"CASE WHEN %[1]s.n > 1 THEN %[1]s.s / %[1]s.n ELSE 0 END", "VARPOP"},
	"stddev":      {stddevSamp, "STDDEV_SAMP"},
	"stddev_samp": {stddevSamp, "STDDEV_SAMP"},
	"stddev_pop":  {"CASE WHEN %[1]s.n > 1 THEN sqrt(%[1]s.s / %[1]s.n) ELSE 0 END", "STDDEV_POP"},
	"sem":         {"sqrt(%[1]s.s / %[1]s.n) / sqrt(%[1]s.n)", "SEM"},
}

const (
	varSamp    = "CASE WHEN %[1]s.n > 1 THEN %[1]s.s / (%[1]s.n - 1) END"
	stddevSamp = "CASE WHEN %[1]s.n > 1 THEN sqrt(%[1]s.s / (%[1]s.n - 1)) END"
)

type moment struct{ value, name string }

// distinctable are the aggregates that can be split when called with DISTINCT. Their results don't depend on the
// order of the values.
var distinctable = map[string]bool{
	"count": true, "sum": true, "avg": true, "mean": true, "median": true, "bit_xor": true, "product": true,
	"var_samp": true, "variance": true, "var_pop": true, "stddev": true, "stddev_samp": true, "stddev_pop": true,
	"count_if": true, "fsum": true, "kahan_sum": true, "sumkahan": true, "favg": true,
}

// idempotent are the aggregates that ignore repeated values.
var idempotent = map[string]bool{
	"min": true, "max": true, "bool_and": true, "bool_or": true, "bit_and": true, "bit_or": true, sketched: true,
}

// parts collects the columns of a partial, without duplicates.
type parts struct {
	list []*part
	seen map[string]*part
}

// add adds a column for a partial expression unless an equal column exists, and returns the column's name.
func (p *parts) add(partial, combine, wire string) string {
	key := partial + "\x00" + combine
	if p.seen[key] == nil {
		p.seen[key] = &part{name: quote(fmt.Sprintf("__p%d", len(p.list))), partial: partial, combine: combine, wire: wire}
		p.list = append(p.list, p.seen[key])
	}
	return p.seen[key].name
}

// takeApart adds the partial columns of an aggregate, and sets its final expression.
func (p *parts) takeApart(a *aggregate) error {
	name := a.name
	one := len(a.args) == 1
	switch {
	case name == "count_star" || name == "count" && len(a.args) == 0:
		a.final = p.countOf(a, "*")
	case name == "count" && one:
		a.final = p.countOf(a, a.args[0])
	case one && (name == "count_if" || name == "countif"):
		// Like sum, count_if returns NULL if there are no rows.
		a.final = p.add(a.call(name, a.args[0]), "sum(%s)", "DECIMAL(38,0)")
	case name == "sum" && one:
		a.final = p.add(a.call("sum", a.args[0]), "sum(%s)", sumWire(a.argType))
	case one && (name == "fsum" || name == "kahan_sum" || name == "sumkahan"):
		a.final = p.add(a.call("fsum", a.args[0]), "fsum(%s)", "")
	case name == "favg" && one:
		s := p.add(a.call("fsum", a.args[0]), "fsum(%s)", "")
		n := p.countOf(a, a.args[0])
		a.final = s + " / " + n
	case one && (name == "avg" || name == "mean"):
		return p.takeAverage(a)
	case combinable[name] && one:
		a.final = p.add(a.call(name, a.args[0]), name+"(%s)", "")
	// The call must include its bounds, so that all partials have the same length.
	case name == "bitstring_agg" && len(a.args) == 3:
		a.final = p.add(a.call(name, strings.Join(a.args, ", ")), "bit_or(%s)", "")
	case moments[name].name != "" && one:
		p.takeMoments(a)
	case name == sketched && one:
		p.takeSketch(a)
	// This call occurs in a merge that collects partial states into a list. See combinesList.
	case name == "list" && one && partName.MatchString(a.args[0]):
		a.final = p.add(a.withoutNulls().call(name, a.args[0]), "flatten(list(%s))", "")
	case extremeBy[name] != "" && len(a.args) == 2:
		p.takeExtremeBy(a, extremeBy[name])
	default:
		return unsplittable(name + " needs all records at once")
	}
	return nil
}

func (p *parts) countOf(a *aggregate, arg string) string {
	return "coalesce(" + p.add(a.call("count", arg), "sum(%s)", "") + ", 0)"
}

// sumWire returns the type in which a sum of small integers is transferred. A 38-digit DECIMAL holds the sum, and
// is cheaper than text. It returns "" for other types.
func sumWire(kind string) string {
	switch kind {
	case "BOOLEAN", "TINYINT", "SMALLINT", "INTEGER", "BIGINT", "UTINYINT", "USMALLINT", "UINTEGER", "UBIGINT":
		return "DECIMAL(38,0)"
	}
	return ""
}

// total returns the expression that combines the column's partials.
func (p *part) total() string { return fmt.Sprintf(p.combine, p.name) }

// totalFromWire is like total, but for partials that may still have their sumWire type. DuckDB's cast from that type
// makes a slow 128-bit division, so a sum below 10^15 goes through a DOUBLE, which is exact up to 2^53.
func (p *part) totalFromWire() string {
	if p.wire == "" || p.typ != "HUGEINT" {
		return p.total()
	}
	return fmt.Sprintf("CASE WHEN abs(CAST(%[1]s AS DOUBLE)) < 1000000000000000 "+
		"THEN CAST(CAST(CAST(%[1]s AS DOUBLE) AS BIGINT) AS HUGEINT) ELSE CAST(%[1]s AS HUGEINT) END", p.total())
}

// extremeBy maps aggregates such as arg_min and max_by to "min" or "max".
var extremeBy = map[string]string{"arg_min": "min", "argmin": "min", "min_by": "min", "arg_max": "max", "argmax": "max", "max_by": "max"}

// takeExtremeBy splits an aggregate such as arg_min(value, key). The partial holds both the value and the key.
// DuckDB ignores rows in which either is NULL. If several rows have the same key, both DuckDB and the merge keep
// the first row.
func (p *parts) takeExtremeBy(a *aggregate, extreme string) {
	by := p.add(a.withoutNulls().call(extreme, a.args[1]), extreme+"(%s)", "")
	a.final = p.add(a.call("arg_"+extreme, strings.Join(a.args, ", ")), fmt.Sprintf("arg_%s(%%s, %s)", extreme, by), "")
}

// takeMoments splits an aggregate such as variance. The partial holds each batch's count, mean and sum of squared
// deviations. They are combined pairwise with the formula of Chan, Golub and LeVeque.
func (p *parts) takeMoments(a *aggregate) {
	x := fmt.Sprintf("CAST(%s AS DOUBLE)", a.args[0])
	n := a.call("count", x)
	column := p.add(
		fmt.Sprintf("struct_pack(n := %s, m := %s, s := %s * %s)", n, a.call("avg", x), a.call("var_pop", x), n),
		// Use list_filter rather than FILTER: for each FILTER clause, DuckDB reserves a copy of the arguments of
		// all aggregates.
		"list_reduce(nullif(list_filter(list(%[1]s), lambda a: a.n > 0), []), lambda a, b: struct_pack("+
			"n := a.n + b.n, "+
			"m := a.m + (b.m - a.m) * b.n / (a.n + b.n), "+
			"s := a.s + b.s + (b.m - a.m) * (b.m - a.m) * a.n * b.n / (a.n + b.n)))", "")
	formula := moments[a.name]
	value := fmt.Sprintf(formula.value, column)
	a.final = fmt.Sprintf("CASE WHEN %[1]s.n > 0 THEN CASE WHEN isfinite(%[2]s) OR (%[2]s) IS NULL THEN %[2]s"+
		" ELSE CAST(error('%[3]s is out of range!') AS DOUBLE) END END", column, value, formula.name)
}

// takeAverage splits an average into its exact sum and count. Their quotient may differ from DuckDB's result in
// the last digit, because DuckDB divides using the machine's long double type.
func (p *parts) takeAverage(a *aggregate) error {
	kind := a.argType
	sum := p.add(a.call("sum", a.args[0]), "sum(%s)", sumWire(kind))
	count := p.countOf(a, a.args[0])
	var width, scale int
	switch n, _ := fmt.Sscanf(kind, "DECIMAL(%d,%d)", &width, &scale); {
	case kind == "FLOAT" || kind == "DOUBLE" || kind == "UHUGEINT":
		a.final = fmt.Sprintf("%s / %s", sum, count)
	// Remove the decimal point from the sum, and divide by count * 10^scale.
	case n == 2 && scale <= 18:
		a.final = fmt.Sprintf("CAST(CAST(replace(CAST(%s AS VARCHAR), '.', '') AS HUGEINT) AS DOUBLE) / CAST(CAST(%s AS HUGEINT) * 1%s AS DOUBLE)",
			sum, count, strings.Repeat("0", scale))
	case sumWire(kind) != "" || kind == "HUGEINT":
		a.final = fmt.Sprintf("CAST(%s AS DOUBLE) / %s", sum, count)
	default:
		return unsplittable("an average of " + kind + " needs all records at once")
	}
	return nil
}
