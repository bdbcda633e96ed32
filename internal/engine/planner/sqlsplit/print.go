package sqlsplit

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
)

// This file prints parse trees, that is, turns them back into SQL with DuckDB's json_deserialize_sql. That function
// makes mistakes: it drops brackets and quotes, and changes the types of numbers. So each printed query is parsed
// again, and is used only if that gives the original tree. If it doesn't, the query is printed once more with the
// workarounds in print_repair.go. If that fails too, the result is a misprintError, and the user's query runs as
// written.

// misprintError is the error for a parse tree that DuckDB can't turn back into correct SQL. Its text names the part
// that printing would change. It unwraps to an unsplittableError.
type misprintError string

func (m misprintError) Error() string {
	return "DuckDB would change " + string(m) + " when it prints the query"
}

func (m misprintError) Unwrap() error { return unsplittableError(m.Error()) }

// printQueries turns query nodes back into SQL. It returns a misprintError if a printed text would parse to a different
// tree.
func printQueries(ctx context.Context, q Querier, queries ...node) ([]string, error) {
	texts, err := printUnchecked(ctx, q, queries...)
	if err != nil || SkipSecurityChecks.Load() {
		return texts, err
	}

	trees, err := parseToJSON(ctx, q, texts...)
	if err != nil {
		return nil, err
	}
	for i, tree := range trees {
		if checkRoundTrip(queries[i], tree) == nil {
			continue
		}
		texts[i], err = reprintWithRepairs(ctx, q, queries[i])
		if err != nil {
			return nil, err
		}
	}
	return texts, nil
}

// reprintWithRepairs is the second attempt at a query that DuckDB has misprinted. It applies the workarounds in
// print_repair.go, and checks that the new text parses to the original tree.
func reprintWithRepairs(ctx context.Context, q Querier, query node) (string, error) {
	repaired, err := printRepaired(ctx, q, query)
	if err != nil {
		return "", err
	}
	trees, err := parseToJSON(ctx, q, repaired)
	if err != nil || checkRoundTrip(query, trees[0]) == nil {
		return repaired, err
	}

	// Also compare in DuckDB's newer serialization format, because the original tree may be in that format.
	newer, err := parseToNewFormatJSON(ctx, q, repaired)
	if err != nil || checkRoundTrip(query, newer) == nil {
		return repaired, err
	}
	return "", checkRoundTrip(query, trees[0])
}

// checkRoundTrip returns a misprintError unless the document holds exactly the given query. The document is the
// result of calling parseToJSON on the printed text.
func checkRoundTrip(query, document node) error {
	statements := childNodes(document, "statements")
	if len(statements) != 1 {
		return misprintError("its syntax")
	}
	if changed := firstDifference(query, child(statements[0], "node")); changed != nil {
		name := strings.NewReplacer("_node", "", "_", " ").Replace(foldCase(cmp.Or(nodeClass(changed), nodeType(changed))))
		return misprintError("a part (" + name + ")")
	}
	return nil
}

// printUnchecked returns the SQL that DuckDB prints for query nodes, without verifying it. The text may mean
// something else than the tree, so it must not be bound or run.
func printUnchecked(ctx context.Context, q Querier, queries ...node) ([]string, error) {
	documents := make([]string, len(queries))
	for i, query := range queries {
		documents[i] = encodeTree(node{"error": false, "statements": []any{node{"node": query, "named_param_map": []any{}}}})
	}
	texts, err := evaluateForEach(ctx, q, "json_deserialize_sql(CAST(? AS JSON))", documents)
	if err != nil {
		return nil, cmp.Or(context.Cause(ctx), fmt.Errorf("%w: %v", misprintError("its syntax"), firstLine(err)))
	}
	return texts, nil
}

// printQuery is like printQueries, for a single query.
func printQuery(ctx context.Context, q Querier, query node) (string, error) {
	texts, err := printQueries(ctx, q, query)
	if err != nil {
		return "", err
	}
	return texts[0], nil
}

// printExpressions turns expressions into SQL that can be the operand of any operator.
func printExpressions(ctx context.Context, q Querier, expressions []node) ([]string, error) {
	texts, err := printQueries(ctx, q, wrapEachInSelect(expressions)...)
	for i := range trimSelectPrefixes(texts) {
		if printsWithoutParens(expressions[i]) {
			texts[i] = parenthesize(texts[i])
		}
	}
	return texts, err
}

// wrapEachInSelect returns a query `SELECT expression` for each expression. It drops the expression's alias.
func wrapEachInSelect(expressions []node) []node {
	queries := make([]node, len(expressions))
	for i, e := range expressions {
		bare := cloneNode(e)
		if nodeClass(bare) != "LAMBDA" {
			bare["alias"] = ""
		}
		queries[i] = selectWithoutFrom(bare)
	}
	return queries
}

func selectWithoutFrom(items ...any) node {
	return selectNode(items, node{"type": "EMPTY", "alias": "", "sample": nil})
}

// trimSelectPrefixes removes the leading "SELECT " from each text, in place. The texts are the printed queries of
// wrapEachInSelect.
func trimSelectPrefixes(texts []string) []string {
	for i := range texts {
		texts[i] = strings.TrimPrefix(texts[i], "SELECT ")
	}
	return texts
}

// checkReprintKeepsPlan returns a misprintError if a query's original text and its reprinted text have different bound
// plans. Comparing parse trees isn't enough, because DuckDB leaves some details out of the serialized tree. It also
// sets sp.hasBoundPlan.
func (sp *splitter) checkReprintKeepsPlan(ctx context.Context, root node, query, reprint string) error {
	if SkipSecurityChecks.Load() || !planSurvivesReprint(root) {
		return nil
	}
	plans, err := plansWithoutNames(ctx, sp.querier, sp.wrapWithEmptyInput(query), sp.wrapWithEmptyInput(reprint))
	if err != nil {
		return toQueryError(err)
	}

	sp.hasBoundPlan = plans[0] != ""
	switch {
	case !sp.hasBoundPlan || plans[0] == plans[1]:
		return nil
	case materializeHintRemover.Replace(plans[0]) != materializeHintRemover.Replace(plans[1]):
		return misprintError("its meaning")
	case anyNode(root, isVolatile): // only the hints differ, which matters for a volatile query
		return misprintError("a part (MATERIALIZED)")
	}
	return nil
}

// planSurvivesReprint reports whether a correctly reprinted query is sure to have the same bound plan as the original.
// That fails in two cases. Reprinting may renumber the grouping keys, as in GROUP BY ROLLUP (a), b. And a volatile
// argument of a table function gets a new value each time the query is bound.
func planSurvivesReprint(root node) bool {
	return checkTableFunctionArgs(root) == nil && !anyNode(root, func(n node) bool { return !slices.IsSorted(printedGroupKeyOrder(n)) })
}

// materializeHintRemover removes the hints MATERIALIZED and NOT MATERIALIZED from a plan. These hints affect the result
// only if the query calls a volatile function.
var materializeHintRemover = strings.NewReplacer("CTE_MATERIALIZE_ALWAYS", "CTE_MATERIALIZE_DEFAULT", "CTE_MATERIALIZE_NEVER", "CTE_MATERIALIZE_DEFAULT")

// plansWithoutNames returns the bound plans of queries as JSON text, without column names and text positions. The
// queries must have passed checkTablesAndCalls. A plan is empty if DuckDB can't bind the query, or can't serialize its
// plan.
func plansWithoutNames(ctx context.Context, q Querier, queries ...string) ([]string, error) {
	const (
		name    = `"(?:[^"\\]|\\.)*"`
		ignored = `"query_location":\d+|"alias":` + name + `|"bound_columns":\[(?:` + name + `,?)*\]`
		unnamed = `regexp_replace(json_serialize_plan(CAST(? AS VARCHAR), skip_null := true), '` + ignored + `', '', 'g')`
	)
	plans, err := evaluateForEach(ctx, q, unnamed, queries)
	for i, plan := range plans {
		if strings.HasPrefix(plan, `{"error":true`) {
			plans[i] = ""
		}
	}
	return plans, err
}
