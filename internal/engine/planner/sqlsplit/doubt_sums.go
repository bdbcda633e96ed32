package sqlsplit

import (
	"context"
	"fmt"
	"slices"

	"github.com/millrace/millrace/internal/engine/format"
)

// This file makes sums and averages read a DoubtfulVersion as a number.

// summingFunctions are the aggregates that may read a DoubtfulVersion as a number, because nobody adds up versions.
var summingFunctions = []string{"sum", "fsum", "kahan_sum", "sumkahan", "avg", "favg", "mean"}

// sumLocation identifies a call of a summing function in every parse tree of a query. It is empty for other nodes, and
// for a sum of COLUMNS(), where a cast would also round the columns that hold exact numbers.
func sumLocation(n node) string {
	arguments := listField(n, "children")
	if !slices.Contains(summingFunctions, functionName(n)) || len(arguments) != 1 || anyOutsideSubqueries(arguments, isClass("STAR")) {
		return ""
	}
	return fmt.Sprint(n["query_location"])
}

// findSumsOfVersions returns the locations of the sums that don't bind because their argument is a DoubtfulVersion.
func (t *doubtTracer) findSumsOfVersions(ctx context.Context, root node) (found []string) {
	isAny := func(DoubtfulColumn) bool { return true }
	isNoVersion := func(c DoubtfulColumn) bool { return !t.isPlainVersion(c) }
	if !slices.ContainsFunc(t.doubtful, t.isPlainVersion) {
		return nil
	}

	var sums []string
	for n := range allNodes(root) {
		if at := sumLocation(n); at != "" {
			sums = append(sums, at)
		}
	}

	// Cast the arguments of all sums, and see which casts are needed only as long as the versions are text.
	allCast := withNumericArguments(root, sums, castToDouble)
	withVersions, withoutVersions := t.bindError(ctx, allCast, isNoVersion), t.bindError(ctx, allCast, isAny)
	for i, at := range sums {
		othersCast := withNumericArguments(root, slices.Delete(slices.Clone(sums), i, i+1), castToDouble)
		if t.bindError(ctx, othersCast, isNoVersion) != withVersions && t.bindError(ctx, othersCast, isAny) == withoutVersions {
			found = append(found, at)
		}
	}
	return found
}

// isPlainVersion reports whether c is a DoubtfulVersion that isn't nested. In a list, a STRUCT or a MAP, a sum could read
// other text, such as an ID.
func (t *doubtTracer) isPlainVersion(c DoubtfulColumn) bool {
	typ := format.FindColumn(t.tables[c.Table], c.Name).GetType()
	return c.Doubt == DoubtfulVersion && (typ == "VARCHAR" || typ == "JSON")
}

// withNumericArguments returns a copy of a query in which the sums at the given locations convert their argument.
func withNumericArguments(root node, sums []string, convert func(argument node) node) node {
	root = cloneNode(root)
	for n := range allNodes(root) {
		if slices.Contains(sums, sumLocation(n)) {
			n["children"] = []any{convert(childNodes(n, "children")[0])}
		}
	}
	return root
}

func castToDouble(argument node) node { return castNode(argument, "DOUBLE") }

// checkedCast casts __text to a DOUBLE, but refuses a number that would become infinity, or that has more than 15
// significant digits and is at least 1e13, from where these digits don't include the cents. It also refuses underscores,
// because DuckDB casts 9_007_199_254_740_993 to 9.
const checkedCast = `CASE WHEN contains(__text, '_') THEN error(left(__text, 60) || ' is not a number; correct it, or filter it out')
	WHEN abs(CAST(__text AS DOUBLE)) >= 1e13
		AND regexp_matches(replace(__text, '.', ''), if(isinf(CAST(__text AS DOUBLE)), '[0-9]', '[1-9][0-9]{14,}[1-9]'))
	THEN error(left(__text, 60) || ' is too large for a DOUBLE to add up safely; cast the column to a type such as DECIMAL(38, 9), or filter it out')
	ELSE CAST(__text AS DOUBLE) END`

// parseCheckedCast returns a function that applies checkedCast to an argument. A column is substituted directly.
// Other arguments pass through a slower lambda, so that they are written and evaluated only once.
func parseCheckedCast(ctx context.Context, q Querier) (func(argument node) node, error) {
	direct, err := parseExpr(ctx, q, checkedCast)
	if err != nil {
		return nil, err
	}
	viaLambda, err := parseExpr(ctx, q, "list_transform([__argument], lambda __text: "+checkedCast+")[1]")
	if err != nil {
		return nil, err
	}
	return func(argument node) node {
		form, placeholder := viaLambda, "__argument"
		if nodeClass(argument) == "COLUMN_REF" {
			form, placeholder = direct, "__text"
		}
		return rewriteNode(cloneNode(form), func(n node) (node, bool) {
			if unqualifiedColumnName(n) == placeholder {
				return cloneNode(argument), true
			}
			return n, false
		})
	}, nil
}

// rewriteSums makes the sums at the given locations of a query's text convert their argument with checkedCast. The
// columns keep their names.
func (t *doubtTracer) rewriteSums(ctx context.Context, query string, sums []string) (string, error) {
	root, err := parseQuery(ctx, t.querier, query)
	if err != nil {
		return "", err
	}
	if err := t.pinColumnNames(ctx, root, func(n node) bool { return slices.Contains(sums, sumLocation(n)) }); err != nil {
		return "", err
	}
	cast, err := parseCheckedCast(ctx, t.querier)
	if err != nil {
		return "", err
	}
	return printQuery(ctx, t.querier, withNumericArguments(root, sums, cast))
}
