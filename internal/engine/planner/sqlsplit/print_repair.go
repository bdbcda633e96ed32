package sqlsplit

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"
)

// printRepairs are workarounds for mistakes in DuckDB's printer. Each repair modifies a node in a copy of the tree, so
// that the printed SQL has the original meaning. They exist only so that common queries can still be split. If DuckDB
// misprints a query in any other way, the query runs as written.
//
// Most repairs must edit the text of one subtree. For example, DuckDB prints (~a) + 1 without its brackets. The repair
// replaces ~a with a placeholder name, prints ~a separately, and substitutes "(~a)" for the name in the query's text.
var printRepairs = map[string]func(*printRepairer, node){
	"names":       (*printRepairer).quoteIdentifiers,
	"numbers":     (*printRepairer).preserveNumberTypes,
	"operators":   (*printRepairer).parenthesizeOperators,
	"tests":       (*printRepairer).preserveIsTrueTests,
	"joins":       (*printRepairer).parenthesizeJoins,
	"cross joins": (*printRepairer).makeCrossJoinsExplicit,
	"values":      (*printRepairer).preserveValuesList,
}

// printRepairer collects the subtrees of a query that are printed separately, innermost first.
type printRepairer struct{ subtrees []detachedSubtree }

// detachedSubtree is a part of a query that is printed as a query of its own. Its edit function turns the printed text
// into the replacement for the placeholder.
type detachedSubtree struct {
	placeholder string
	query       node
	editSQL     func(printed string) string
}

// printRepaired is like printUnchecked, but applies the repairs first.
func printRepaired(ctx context.Context, q Querier, query node) (string, error) {
	r := &printRepairer{}
	root := cloneNode(query)
	order := slices.Sorted(maps.Keys(printRepairs))
	// Visit inner nodes first, so that they are repaired before an outer node is detached.
	for _, n := range slices.Backward(slices.Collect(allNodes(root))) {
		for _, name := range order {
			printRepairs[name](r, n)
		}
	}

	var queries []node
	for _, p := range r.subtrees {
		queries = append(queries, p.query)
	}
	texts, err := printUnchecked(ctx, q, append(queries, root)...)
	if err != nil {
		return "", err
	}

	// Substitute the outer subtrees first, because their texts contain the placeholders of the inner ones.
	whole := texts[len(r.subtrees)]
	for i, p := range slices.Backward(r.subtrees) {
		whole = strings.ReplaceAll(whole, p.placeholder, p.editSQL(texts[i]))
	}
	return whole, nil
}

// newPlaceholderName returns a name that needs no quotes, and that no query contains.
func newPlaceholderName() string { return "t" + foldCase(rand.Text()) }

// printExprSeparately arranges for an expression to be printed separately, and for the edit function to be applied to
// its text.
func (r *printRepairer) printExprSeparately(e node, edit func(string) string) {
	p := detachedSubtree{
		placeholder: newPlaceholderName(),
		query:       selectWithoutFrom(setAlias(maps.Clone(e), "")),
		editSQL:     func(s string) string { return edit(strings.TrimPrefix(s, "SELECT ")) },
	}
	r.subtrees = append(r.subtrees, p)
	overwriteNode(e, setAlias(columnRef(p.placeholder), e["alias"]))
}

// selectStarPrefix is the text that DuckDB prints before the table in a query that selects everything from a table.
const selectStarPrefix = "SELECT * FROM "

// printTableSeparately arranges for a table to be printed separately, and for the edit function to be applied to its
// text. The edited text also replaces the text `before`, which DuckDB prints in front of the table.
func (r *printRepairer) printTableSeparately(table node, before string, edit func(string) string) {
	marker := newPlaceholderName()
	query := selectNode([]any{starNode()}, maps.Clone(table))
	editSQL := func(s string) string { return edit(strings.TrimPrefix(s, selectStarPrefix)) }
	r.subtrees = append(r.subtrees, detachedSubtree{before + marker, query, editSQL})
	overwriteNode(table, tableRef(marker, ""))
}

func parenthesize(sql string) string { return "(" + sql + ")" }

// unquotedFieldsByClass lists, for each class of node, the fields that hold a name that DuckDB prints without quotes.
var unquotedFieldsByClass = map[string][]string{"STAR": {"relation_name"}, "WINDOW": {"schema", "function_name"}}

// quoteIdentifiers adds the quotes that DuckDB's printer would omit.
func (*printRepairer) quoteIdentifiers(n node) {
	for _, key := range unquotedFieldsByClass[nodeClass(n)] {
		if name := stringField(n, key); name != "" {
			n[key] = quoteName(name)
		}
	}
}

// preserveNumberTypes makes numeric constants keep their types when printed. Otherwise 1e3 would become a DECIMAL, and
// `2.` an INTEGER.
func (r *printRepairer) preserveNumberTypes(n node) {
	if nodeClass(n) != "CONSTANT" {
		return
	}
	switch typ := child(child(n, "value"), "type"); stringField(typ, "id") {
	case "DOUBLE":
		r.printExprSeparately(n, func(s string) string {
			if !strings.Contains(s, "e") {
				s += "e0"
			}
			return parenthesize(s)
		})
	case "DECIMAL":
		// Leave a decimal alone if DuckDB prints it correctly. A query may have thousands of decimals, and
		// printing each one separately would be slow.
		if decimalPrintsCorrectly(child(n, "value")) {
			return
		}
		// A literal's digits determine its DECIMAL type, so write the point, and pad with zeros to the original width.
		r.printExprSeparately(n, func(s string) string {
			unsigned := strings.TrimPrefix(s, "-")
			whole, fraction, _ := strings.Cut(unsigned, ".")
			return fmt.Sprintf("(%s%0*s.%s)", strings.TrimSuffix(s, unsigned), toInt(child(typ, "type_info")["width"])-len(fraction), whole, fraction)
		})
	}
}

// decimalPrintsCorrectly reports whether a DECIMAL value is known to have a fraction, and no needless leading zeros.
func decimalPrintsCorrectly(value node) bool {
	info := child(child(value, "type"), "type_info")
	width := toInt(info["width"])
	scale := toInt(info["scale"])
	// A very wide value is a JSON object rather than a number, so digits stays empty.
	digits, _ := value["value"].(json.Number)
	return scale > 0 && width <= max(scale+1, len(strings.TrimPrefix(string(digits), "-")))
}

// printsWithoutParens reports whether DuckDB prints an expression without brackets, so that an adjacent operator may
// bind to a part of it.
func printsWithoutParens(e node) bool {
	return nodeClass(e) == "COLLATE" || e["is_operator"] == true && len(listField(e, "children")) == 1
}

// parenthesizeOperators adds the brackets that DuckDB's printer would drop, as in (~a) + 1.
func (r *printRepairer) parenthesizeOperators(n node) {
	if printsWithoutParens(n) {
		r.printExprSeparately(n, parenthesize)
	}
}

// preserveIsTrueTests makes IS TRUE and similar tests print as written. It recognizes them by a comparison with a
// BOOLEAN constant. No other syntax produces such a constant, because the literal true is parsed as a cast.
func (r *printRepairer) preserveIsTrueTests(n node) {
	value := child(child(n, "right"), "value")
	if stringField(child(value, "type"), "id") != "BOOLEAN" || nodeClass(child(n, "left")) != "CAST" {
		return
	}
	test := "IS"
	if nodeType(n) == "COMPARE_DISTINCT_FROM" {
		test = "IS NOT"
	}
	overwriteNode(n, setAlias(child(child(n, "left"), "child"), n["alias"]))
	r.printExprSeparately(n, func(s string) string { return fmt.Sprintf("(%s %s %t)", s, test, value["value"]) })
}

// parenthesizeJoins keeps the brackets in `a NATURAL JOIN (b JOIN c)`, and around a join that is the source of a PIVOT.
func (r *printRepairer) parenthesizeJoins(n node) {
	for _, key := range []string{"right", "source"} {
		if nodeType(child(n, key)) == "JOIN" {
			r.printTableSeparately(child(n, key), "", parenthesize)
		}
	}
}

// makeCrossJoinsExplicit makes DuckDB print the words CROSS JOIN. Otherwise DuckDB would print a comma, which binds
// less tightly than other joins.
func (*printRepairer) makeCrossJoinsExplicit(n node) {
	if stringField(n, "ref_type") == "CROSS" {
		n["is_implicit"] = false
	}
}

// preserveValuesList makes a VALUES list print as a plain query. Otherwise DuckDB would wrap it in an extra subquery.
func (r *printRepairer) preserveValuesList(n node) {
	if from := child(n, "from_table"); nodeType(from) == "EXPRESSION_LIST" {
		r.printTableSeparately(setAlias(from, ""), selectStarPrefix, func(s string) string { return s[1 : len(s)-1] })
	}
}
