package sqlsplit

import (
	"fmt"
	"regexp"
	"strings"
)

// This file splits each aggregate function into three expressions, so that batches can be aggregated in parallel:
//
//   - a partial expression, which reduces one batch to an intermediate state;
//   - a combine expression, which reduces several states to one, and may be applied any number of times;
//   - a final expression, which computes the aggregate's value from the combined state.
//
// For example, avg(x) has the partial columns sum(x) and count(x). Each is combined with sum, and the final expression
// is their quotient. Aggregates share equal columns, so selecting sum(x) as well adds no column.

// partialColumn is a column of a partial result. It holds intermediate state for one or more aggregates.
type partialColumn struct {
	name          string // the column's name, quoted
	partialExpr   string // the expression that computes the column from a batch of input
	combineFormat string // the expression that combines partials, with %s for this column
	wireType      string // the type in which a HUGEINT is transferred; empty for the default
	partialType   string // the type of the partial expression
}

// aggregateCall is a call of an aggregate function in the query.
type aggregateCall struct {
	node       node
	name       string   // in lower case
	args       []string // the SQL of each argument
	filter     string   // the SQL of the FILTER condition; empty if there is none
	argType    string   // the type of the first argument
	resultType string   // the type of the result
	finalExpr  string   // the expression that computes the result from the combined partial columns
}

// formatCall returns the SQL for function(args), followed by the aggregate's FILTER clause if it has one.
func (a *aggregateCall) formatCall(function, args string) string {
	if a.filter == "" {
		return fmt.Sprintf("%s(%s)", function, args)
	}
	return fmt.Sprintf("%s(%s) FILTER (WHERE %s)", function, args, a.filter)
}

// withFilter returns a copy of the aggregate whose filter also requires the given condition.
func (a *aggregateCall) withFilter(condition string) *aggregateCall {
	narrower := *a
	narrower.filter = condition
	if a.filter != "" {
		narrower.filter = fmt.Sprintf("(%s) AND (%s)", a.filter, condition)
	}
	return &narrower
}

// withoutNulls returns the aggregate restricted to the rows in which its first argument is not NULL.
func (a *aggregateCall) withoutNulls() *aggregateCall {
	return a.withFilter("(" + a.args[0] + ") IS NOT NULL")
}

// combinesViaList reports whether an aggregate's partial states are collected into a list in order to be combined. The
// order of the list doesn't matter, and NULLs in it are ignored.
func (a *aggregateCall) combinesViaList() bool {
	return a.name == approxCountDistinct || varianceAggregates[a.name].nameInErrors != ""
}

// partialColumnPattern matches the name of a column that holds an aggregate's partial state, such as __p0. A query
// aggregates such a column when it is a merge that is being split again.
var partialColumnPattern = regexp.MustCompile(`^__p\d+$`)

// selfCombiningAggregates are the aggregates whose partial results are combined by the same function, such as min.
var selfCombiningAggregates = map[string]bool{
	"min": true, "max": true, "bool_and": true, "bool_or": true, "bit_and": true, "bit_or": true,
	"bit_xor": true, "product": true, "any_value": true,
}

// varianceAggregates are the aggregates that can be computed from the count (n), the mean (m) and the sum of squared
// deviations (s). Each entry has a formula and the aggregate's name in DuckDB's error messages. In the formula,
// %[1]s stands for a struct of n, m and s.
var varianceAggregates = map[string]varianceFormula{
	"var_samp":    {varSampFormula, "VARSAMP"},
	"variance":    {varSampFormula, "VARSAMP"},
	"var_pop":     {"CASE WHEN %[1]s.n > 1 THEN %[1]s.s / %[1]s.n ELSE 0 END", "VARPOP"},
	"stddev":      {stddevSampFormula, "STDDEV_SAMP"},
	"stddev_samp": {stddevSampFormula, "STDDEV_SAMP"},
	"stddev_pop":  {"CASE WHEN %[1]s.n > 1 THEN sqrt(%[1]s.s / %[1]s.n) ELSE 0 END", "STDDEV_POP"},
	"sem":         {"sqrt(%[1]s.s / %[1]s.n) / sqrt(%[1]s.n)", "SEM"},
}

const (
	varSampFormula    = "CASE WHEN %[1]s.n > 1 THEN %[1]s.s / (%[1]s.n - 1) END"
	stddevSampFormula = "CASE WHEN %[1]s.n > 1 THEN sqrt(%[1]s.s / (%[1]s.n - 1)) END"
)

// varianceFormula is an entry of varianceAggregates.
type varianceFormula struct{ exprFormat, nameInErrors string }

// splittableWithDistinct are the aggregates that can be split when called with DISTINCT. Their results don't depend on
// the order of the values.
var splittableWithDistinct = map[string]bool{
	"count": true, "sum": true, "avg": true, "mean": true, "median": true, "bit_xor": true, "product": true,
	"var_samp": true, "variance": true, "var_pop": true, "stddev": true, "stddev_samp": true, "stddev_pop": true,
	"count_if": true, "fsum": true, "kahan_sum": true, "sumkahan": true, "favg": true,
}

// idempotentAggregates are the aggregates that ignore repeated values.
var idempotentAggregates = map[string]bool{
	"min": true, "max": true, "bool_and": true, "bool_or": true, "bit_and": true, "bit_or": true, approxCountDistinct: true,
}

// partialColumnSet collects the columns of a partial, without duplicates.
type partialColumnSet struct {
	columns       []*partialColumn
	columnsByExpr map[string]*partialColumn
}

// add adds a column for a partial expression unless an equal column exists, and returns the column's name.
func (p *partialColumnSet) add(partial, combine, wire string) string {
	key := partial + "\x00" + combine
	if p.columnsByExpr[key] == nil {
		name := quoteName(fmt.Sprintf("__p%d", len(p.columns)))
		p.columnsByExpr[key] = &partialColumn{name: name, partialExpr: partial, combineFormat: combine, wireType: wire}
		p.columns = append(p.columns, p.columnsByExpr[key])
	}
	return p.columnsByExpr[key].name
}

// addAggregate adds the partial columns of an aggregate, and sets its final expression. It returns an unsplittableError
// for an aggregate that has no mergeable state, such as median.
func (p *partialColumnSet) addAggregate(a *aggregateCall) error {
	name := a.name
	hasOneArg := len(a.args) == 1

	switch {
	case name == "count_star" || name == "count" && len(a.args) == 0:
		a.finalExpr = p.addCount(a, "*")
	case name == "count" && hasOneArg:
		a.finalExpr = p.addCount(a, a.args[0])
	case hasOneArg && (name == "count_if" || name == "countif"):
		// Like sum, count_if returns NULL if there are no rows.
		a.finalExpr = p.add(a.formatCall(name, a.args[0]), "sum(%s)", "DECIMAL(38,0)")

	case name == "sum" && hasOneArg:
		a.finalExpr = p.add(a.formatCall("sum", a.args[0]), "sum(%s)", sumWireType(a.argType))
	case hasOneArg && (name == "fsum" || name == "kahan_sum" || name == "sumkahan"):
		a.finalExpr = p.add(a.formatCall("fsum", a.args[0]), "fsum(%s)", "")
	case name == "favg" && hasOneArg:
		s := p.add(a.formatCall("fsum", a.args[0]), "fsum(%s)", "")
		n := p.addCount(a, a.args[0])
		a.finalExpr = s + " / " + n
	case hasOneArg && (name == "avg" || name == "mean"):
		return p.addAverage(a)

	case selfCombiningAggregates[name] && hasOneArg:
		a.finalExpr = p.add(a.formatCall(name, a.args[0]), name+"(%s)", "")
	// The call must include its bounds, so that all partials have the same length.
	case name == "bitstring_agg" && len(a.args) == 3:
		a.finalExpr = p.add(a.formatCall(name, strings.Join(a.args, ", ")), "bit_or(%s)", "")
	case varianceAggregates[name].nameInErrors != "" && hasOneArg:
		p.addVariance(a)
	case name == approxCountDistinct && hasOneArg:
		p.addHyperLogLog(a)

	// This call occurs in a merge that collects partial states into a list. See combinesViaList.
	case name == "list" && hasOneArg && partialColumnPattern.MatchString(a.args[0]):
		a.finalExpr = p.add(a.withoutNulls().formatCall(name, a.args[0]), "flatten(list(%s))", "")
	case argMinMaxAggregates[name] != "" && len(a.args) == 2:
		p.addArgMinMax(a, argMinMaxAggregates[name])
	default:
		return unsplittableError(name + " needs all records at once")
	}
	return nil
}

// addCount adds a column that counts arg, and returns the expression for the total, which is 0 if there are no
// partials.
func (p *partialColumnSet) addCount(a *aggregateCall, arg string) string {
	return "coalesce(" + p.add(a.formatCall("count", arg), "sum(%s)", "") + ", 0)"
}

// sumWireType returns the type in which a sum of small integers is transferred. A 38-digit DECIMAL holds the sum, and
// is cheaper than text. It returns "" for other types.
func sumWireType(argType string) string {
	switch argType {
	case "BOOLEAN", "TINYINT", "SMALLINT", "INTEGER", "BIGINT", "UTINYINT", "USMALLINT", "UINTEGER", "UBIGINT":
		return "DECIMAL(38,0)"
	}
	return ""
}

// combineExpr returns the expression that combines the column's partials.
func (p *partialColumn) combineExpr() string { return fmt.Sprintf(p.combineFormat, p.name) }

// combineExprFromWireType is like combineExpr, but for partials that may still have the type from sumWireType. DuckDB's
// cast from that type makes a slow 128-bit division, so a sum below 10^15 goes through a DOUBLE, which is exact up to
// 2^53.
func (p *partialColumn) combineExprFromWireType() string {
	if p.wireType == "" || p.partialType != "HUGEINT" {
		return p.combineExpr()
	}
	return fmt.Sprintf("CASE WHEN abs(CAST(%[1]s AS DOUBLE)) < 1000000000000000 "+
		"THEN CAST(CAST(CAST(%[1]s AS DOUBLE) AS BIGINT) AS HUGEINT) ELSE CAST(%[1]s AS HUGEINT) END", p.combineExpr())
}

// argMinMaxAggregates maps aggregates such as arg_min and max_by to "min" or "max".
var argMinMaxAggregates = map[string]string{
	"arg_min": "min", "argmin": "min", "min_by": "min",
	"arg_max": "max", "argmax": "max", "max_by": "max",
}

// addArgMinMax splits an aggregate such as arg_min(value, key). The partial holds both the value and the key.
// DuckDB ignores rows in which either is NULL. If several rows have the same key, both DuckDB and the merge keep
// the first row.
func (p *partialColumnSet) addArgMinMax(a *aggregateCall, extreme string) {
	by := p.add(a.withoutNulls().formatCall(extreme, a.args[1]), extreme+"(%s)", "")
	a.finalExpr = p.add(a.formatCall("arg_"+extreme, strings.Join(a.args, ", ")), fmt.Sprintf("arg_%s(%%s, %s)", extreme, by), "")
}

// addVariance splits an aggregate such as variance. The partial holds each batch's count, mean and sum of squared
// deviations. They are combined pairwise with the formula of Chan, Golub and LeVeque.
func (p *partialColumnSet) addVariance(a *aggregateCall) {
	x := fmt.Sprintf("CAST(%s AS DOUBLE)", a.args[0])
	n := a.formatCall("count", x)
	column := p.add(
		fmt.Sprintf("struct_pack(n := %s, m := %s, s := %s * %s)", n, a.formatCall("avg", x), a.formatCall("var_pop", x), n),
		// Use list_filter rather than FILTER: for each FILTER clause, DuckDB reserves a copy of the arguments of
		// all aggregates.
		"list_reduce(nullif(list_filter(list(%[1]s), lambda a: a.n > 0), []), lambda a, b: struct_pack("+
			"n := a.n + b.n, "+
			"m := a.m + (b.m - a.m) * b.n / (a.n + b.n), "+
			"s := a.s + b.s + (b.m - a.m) * (b.m - a.m) * a.n * b.n / (a.n + b.n)))", "")

	formula := varianceAggregates[a.name]
	value := fmt.Sprintf(formula.exprFormat, column)
	a.finalExpr = fmt.Sprintf("CASE WHEN %[1]s.n > 0 THEN CASE WHEN isfinite(%[2]s) OR (%[2]s) IS NULL THEN %[2]s"+
		" ELSE CAST(error('%[3]s is out of range!') AS DOUBLE) END END", column, value, formula.nameInErrors)
}

// addAverage splits an average into its exact sum and count. Their quotient may differ from DuckDB's result in
// the last digit, because DuckDB divides using the machine's long double type.
func (p *partialColumnSet) addAverage(a *aggregateCall) error {
	argType := a.argType
	sum := p.add(a.formatCall("sum", a.args[0]), "sum(%s)", sumWireType(argType))
	count := p.addCount(a, a.args[0])

	var width, scale int
	scanned, _ := fmt.Sscanf(argType, "DECIMAL(%d,%d)", &width, &scale)
	isDecimal := scanned == 2
	switch {
	case argType == "FLOAT" || argType == "DOUBLE" || argType == "UHUGEINT":
		a.finalExpr = fmt.Sprintf("%s / %s", sum, count)
	// Remove the decimal point from the sum, and divide by count * 10^scale.
	case isDecimal && scale <= 18:
		a.finalExpr = fmt.Sprintf("CAST(CAST(replace(CAST(%s AS VARCHAR), '.', '') AS HUGEINT) AS DOUBLE) / CAST(CAST(%s AS HUGEINT) * 1%s AS DOUBLE)",
			sum, count, strings.Repeat("0", scale))
	case sumWireType(argType) != "" || argType == "HUGEINT":
		a.finalExpr = fmt.Sprintf("CAST(%s AS DOUBLE) / %s", sum, count)
	default:
		return unsplittableError("an average of " + argType + " needs all records at once")
	}
	return nil
}
