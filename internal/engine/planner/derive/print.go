package derive

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
)

// DuckDB's printer makes mistakes: it drops brackets and quotes, and changes the types of numbers. So each printed
// query is parsed again, and is used only if that gives the original tree.

// misprint is the error for a parse tree that DuckDB can't turn back into correct SQL. Its text names the part
// that printing would change. It unwraps to an unsplittable error.
type misprint string

func (m misprint) Error() string {
	return "DuckDB would change " + string(m) + " when it prints the query"
}

func (m misprint) Unwrap() error { return unsplittable(m.Error()) }

// printAll turns query nodes back into SQL. It returns a misprint if a printed text would parse to a different
// tree.
func printAll(ctx context.Context, q Querier, queries ...node) ([]string, error) {
	texts, err := printUnchecked(ctx, q, queries...)
	if err != nil || SkipChecks.Load() {
		return texts, err
	}
	trees, err := serialize(ctx, q, texts...)
	for i := 0; i < len(trees) && err == nil; i++ {
		if checkPrinted(queries[i], trees[i]) != nil {
			texts[i], err = printAgain(ctx, q, queries[i])
		}
	}
	if err != nil {
		return nil, err
	}
	return texts, nil
}

// printAgain is the second attempt at a query that DuckDB has misprinted. It applies the workarounds in repair.go,
// and checks that the new text parses to the original tree.
func printAgain(ctx context.Context, q Querier, query node) (string, error) {
	repaired, err := printRepaired(ctx, q, query)
	if err != nil {
		return "", err
	}
	trees, err := serialize(ctx, q, repaired)
	if err != nil || checkPrinted(query, trees[0]) == nil {
		return repaired, err
	}
	// Also compare in DuckDB's newer serialization format, because the original tree may be in that format.
	newer, err := serializeNewer(ctx, q, repaired)
	if err != nil || checkPrinted(query, newer) == nil {
		return repaired, err
	}
	return "", checkPrinted(query, trees[0])
}

// checkPrinted returns a misprint error unless the document holds exactly the given query. The document is the
// result of calling serialize on the printed text.
func checkPrinted(query, document node) error {
	statements := nodes(document, "statements")
	if len(statements) != 1 {
		return misprint("its syntax")
	}
	if changed := firstChange(query, child(statements[0], "node")); changed != nil {
		name := strings.NewReplacer("_node", "", "_", " ").Replace(fold(cmp.Or(class(changed), kind(changed))))
		return misprint("a part (" + name + ")")
	}
	return nil
}

// printUnchecked returns the SQL that DuckDB prints for query nodes, without verifying it. The text may mean
// something else than the tree, so it must not be bound or run.
func printUnchecked(ctx context.Context, q Querier, queries ...node) ([]string, error) {
	documents := make([]string, len(queries))
	for i, query := range queries {
		documents[i] = encode(node{"error": false, "statements": []any{node{"node": query, "named_param_map": []any{}}}})
	}
	texts, err := evaluate(ctx, q, "json_deserialize_sql(CAST(? AS JSON))", documents)
	if err != nil {
		return nil, cmp.Or(context.Cause(ctx), fmt.Errorf("%w: %v", misprint("its syntax"), firstLine(err)))
	}
	return texts, nil
}

func printOne(ctx context.Context, q Querier, query node) (string, error) {
	texts, err := printAll(ctx, q, query)
	if err != nil {
		return "", err
	}
	return texts[0], nil
}

// printExpressions turns expressions into SQL that can be the operand of any operator.
func printExpressions(ctx context.Context, q Querier, expressions []node) ([]string, error) {
	texts, err := printAll(ctx, q, selectEach(expressions)...)
	for i := range withoutSelect(texts) {
		if lacksBrackets(expressions[i]) {
			texts[i] = bracketed(texts[i])
		}
	}
	return texts, err
}

// selectEach returns a query `SELECT expression` for each expression. It drops the expression's alias.
func selectEach(expressions []node) []node {
	queries := make([]node, len(expressions))
	for i, e := range expressions {
		bare := copyOf(e)
		if class(bare) != "LAMBDA" {
			bare["alias"] = ""
		}
		queries[i] = selectOnly(bare)
	}
	return queries
}

func selectOnly(items ...any) node {
	return selectNode(items, node{"type": "EMPTY", "alias": "", "sample": nil})
}

// withoutSelect removes the leading "SELECT " from each text, in place. The texts are the printed queries of
// selectEach.
func withoutSelect(texts []string) []string {
	for i := range texts {
		texts[i] = strings.TrimPrefix(texts[i], "SELECT ")
	}
	return texts
}

// checkReprint returns a misprint error if a query's original text and its reprinted text have different bound
// plans. Comparing parse trees isn't enough, because DuckDB leaves some details out of the serialized tree.
func (d *deriver) checkReprint(ctx context.Context, root node, query, reprint string) error {
	if SkipChecks.Load() || !hasStablePlan(root) {
		return nil
	}
	plans, err := unnamedPlans(ctx, d.q, d.overEmptyInput(query), d.overEmptyInput(reprint))
	if err != nil {
		return refusal(err)
	}
	d.hasPlan = plans[0] != ""
	switch {
	case !d.hasPlan || plans[0] == plans[1]:
		return nil
	case withoutHints.Replace(plans[0]) != withoutHints.Replace(plans[1]):
		return misprint("its meaning")
	case anywhere(root, isVolatile):
		return misprint("a part (MATERIALIZED)")
	}
	return nil
}

// hasStablePlan reports whether a correctly reprinted query is sure to have the same bound plan as the original.
// That fails in two cases. Reprinting may renumber the grouping keys, as in GROUP BY ROLLUP (a), b. And a volatile
// argument of a table function gets a new value each time the query is bound.
func hasStablePlan(root node) bool {
	return checkArguments(root) == nil && !anywhere(root, func(n node) bool { return !slices.IsSorted(printedKeys(n)) })
}

// withoutHints removes the hints MATERIALIZED and NOT MATERIALIZED from a plan. These hints affect the result only
// if the query calls a volatile function.
var withoutHints = strings.NewReplacer("CTE_MATERIALIZE_ALWAYS", "CTE_MATERIALIZE_DEFAULT", "CTE_MATERIALIZE_NEVER", "CTE_MATERIALIZE_DEFAULT")

// unnamedPlans returns the bound plans of queries as JSON text, without column names and text positions. The
// queries must have passed check. A plan is empty if DuckDB can't bind the query, or can't serialize its plan.
func unnamedPlans(ctx context.Context, q Querier, queries ...string) ([]string, error) {
	const (
		name    = `"(?:[^"\\]|\\.)*"`
		ignored = `"query_location":\d+|"alias":` + name + `|"bound_columns":\[(?:` + name + `,?)*\]`
		unnamed = `regexp_replace(json_serialize_plan(CAST(? AS VARCHAR), skip_null := true), '` + ignored + `', '', 'g')`
	)
	plans, err := evaluate(ctx, q, unnamed, queries)
	for i, plan := range plans {
		if strings.HasPrefix(plan, `{"error":true`) {
			plans[i] = ""
		}
	}
	return plans, err
}
