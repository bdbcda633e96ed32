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

// misprint is the error for a tree that DuckDB can't print correctly. It names the part that printing changes, and
// counts as an unsplittable.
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

// printAgain prints a query with the repairs, and checks the text.
func printAgain(ctx context.Context, q Querier, query node) (string, error) {
	repaired, err := printRepaired(ctx, q, query)
	if err != nil {
		return "", err
	}
	trees, err := serialize(ctx, q, repaired)
	if err != nil || checkPrinted(query, trees[0]) == nil {
		return repaired, err
	}
	// Try the newer format too, because the query may come from a tree in that format.
	newer, err := serializeNewer(ctx, q, repaired)
	if err != nil || checkPrinted(query, newer) == nil {
		return repaired, err
	}
	return "", checkPrinted(query, trees[0])
}

// checkPrinted returns a misprint unless the document, a result of serialize, holds exactly this query.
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

// printUnchecked returns what DuckDB prints for query nodes. Such a text must not be bound.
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

// selectEach returns a query for each expression, without its alias.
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

// withoutSelect strips the printed queries of selectEach down to their expressions, in place.
func withoutSelect(texts []string) []string {
	for i := range texts {
		texts[i] = strings.TrimPrefix(texts[i], "SELECT ")
	}
	return texts
}

// checkReprint returns a misprint if a query and its reprint have different bound plans. This finds the changes
// that no comparison of trees shows, because DuckDB leaves some facts out of the tree.
func (d *deriver) checkReprint(ctx context.Context, root node, query, reprint string) error {
	if SkipChecks.Load() || !hasStablePlan(root) {
		return nil
	}
	plans, err := unnamedPlans(ctx, d.q, d.overEmptyInput(query), d.overEmptyInput(reprint))
	switch {
	case err != nil:
		return refusal(err)
	case plans[0] == "" || plans[0] == plans[1]:
		return nil
	case withoutHints.Replace(plans[0]) != withoutHints.Replace(plans[1]):
		return misprint("its meaning")
	case anywhere(root, isVolatile):
		return misprint("a part (MATERIALIZED)")
	}
	return nil
}

// hasStablePlan reports whether a correct reprint of a query is sure to have the same bound plan. There are two
// exceptions: reprinting renumbers the keys of GROUP BY ROLLUP (a), b, and the binder evaluates volatile arguments
// of table functions.
func hasStablePlan(root node) bool {
	return checkArguments(root) == nil && !anywhere(root, func(n node) bool { return !slices.IsSorted(printedKeys(n)) })
}

// withoutHints removes MATERIALIZED and NOT MATERIALIZED from a plan. They change only the values of volatile functions.
var withoutHints = strings.NewReplacer("CTE_MATERIALIZE_ALWAYS", "CTE_MATERIALIZE_DEFAULT", "CTE_MATERIALIZE_NEVER", "CTE_MATERIALIZE_DEFAULT")

// unnamedPlans returns the bound plans of checked queries, without column names and positions. A plan is empty
// if DuckDB can't bind the query, or can't serialize its plan.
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
