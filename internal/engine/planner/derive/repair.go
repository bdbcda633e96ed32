package derive

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"
)

// repairs are workarounds for mistakes in DuckDB's printer. Each repair modifies a node in a copy of the tree, so
// that the printed SQL has the original meaning. They exist only so that common queries can still be split. If
// DuckDB misprints a query in any other way, the query runs as written.
var repairs = map[string]func(*repairer, node){
	"names":       (*repairer).keepQuotes,
	"numbers":     (*repairer).keepNumbers,
	"operators":   (*repairer).bracketOperators,
	"tests":       (*repairer).keepTruthTests,
	"joins":       (*repairer).bracketJoins,
	"cross joins": (*repairer).keepCrossJoins,
	"values":      (*repairer).keepValues,
}

// repairer holds the pieces of a query that are printed separately. In the tree, each piece is replaced by a
// unique name, its marker.
type repairer struct{ pieces []piece }

// piece is a part of a query that is printed as a query of its own. Its edit function turns the printed text into
// the replacement for the marker.
type piece struct {
	marker string
	query  node
	edit   func(printed string) string
}

// printRepaired is like printUnchecked, but applies the repairs first.
func printRepaired(ctx context.Context, q Querier, query node) (string, error) {
	r := &repairer{}
	root := copyOf(query)
	order := slices.Sorted(maps.Keys(repairs))
	// Visit inner nodes first, so that they are repaired before an outer node is cut out as a piece.
	for _, n := range slices.Backward(slices.Collect(objects(root))) {
		for _, name := range order {
			repairs[name](r, n)
		}
	}
	var queries []node
	for _, p := range r.pieces {
		queries = append(queries, p.query)
	}
	texts, err := printUnchecked(ctx, q, append(queries, root)...)
	if err != nil {
		return "", err
	}
	whole := texts[len(r.pieces)]
	for i, p := range slices.Backward(r.pieces) {
		whole = strings.ReplaceAll(whole, p.marker, p.edit(texts[i]))
	}
	return whole, nil
}

// newMarker returns a name that needs no quotes, and that no query contains.
func newMarker() string { return "t" + fold(rand.Text()) }

// editExpression arranges for an expression to be printed separately, and for the edit function to be applied to
// its text.
func (r *repairer) editExpression(e node, edit func(string) string) {
	p := piece{newMarker(), selectOnly(aliased(maps.Clone(e), "")), func(s string) string { return edit(strings.TrimPrefix(s, "SELECT ")) }}
	r.pieces = append(r.pieces, p)
	overwrite(e, aliased(column(p.marker), e["alias"]))
}

// selectStar is the text that DuckDB prints before the table in a query that selects everything from a table.
const selectStar = "SELECT * FROM "

// editTable arranges for a table to be printed separately, and for the edit function to be applied to its text.
// The edited text also replaces the text `before`, which DuckDB prints in front of the table.
func (r *repairer) editTable(table node, before string, edit func(string) string) {
	marker := newMarker()
	query := selectNode([]any{star()}, maps.Clone(table))
	r.pieces = append(r.pieces, piece{before + marker, query, func(s string) string { return edit(strings.TrimPrefix(s, selectStar)) }})
	overwrite(table, tableRef(marker, ""))
}

func bracketed(sql string) string { return "(" + sql + ")" }

// unquotedNames lists, for each class of node, the fields that hold a name that DuckDB prints without quotes.
var unquotedNames = map[string][]string{"STAR": {"relation_name"}, "WINDOW": {"schema", "function_name"}}

func (*repairer) keepQuotes(n node) {
	for _, key := range unquotedNames[class(n)] {
		if name := text(n, key); name != "" {
			n[key] = quote(name)
		}
	}
}

// keepNumbers makes numeric constants keep their types when printed. Otherwise 1e3 would become a DECIMAL, and
// `2.` an INTEGER.
func (r *repairer) keepNumbers(n node) {
	if class(n) != "CONSTANT" {
		return
	}
	switch typ := child(child(n, "value"), "type"); text(typ, "id") {
	case "DOUBLE":
		r.editExpression(n, func(s string) string {
			if !strings.Contains(s, "e") {
				s += "e0"
			}
			return bracketed(s)
		})
	case "DECIMAL":
		// Leave a decimal alone if DuckDB prints it correctly. A query may have thousands of decimals, and
		// printing each one separately would be slow.
		if isPlainDecimal(child(n, "value")) {
			return
		}
		r.editExpression(n, func(s string) string {
			unsigned := strings.TrimPrefix(s, "-")
			whole, fraction, _ := strings.Cut(unsigned, ".")
			return fmt.Sprintf("(%s%0*s.%s)", strings.TrimSuffix(s, unsigned), number(child(typ, "type_info")["width"])-len(fraction), whole, fraction)
		})
	}
}

// isPlainDecimal reports whether a DECIMAL value is known to have a fraction, and no needless leading zeros.
func isPlainDecimal(value node) bool {
	info := child(child(value, "type"), "type_info")
	width := number(info["width"])
	scale := number(info["scale"])
	// A very wide value is a JSON object rather than a number, so digits stays empty.
	digits, _ := value["value"].(json.Number)
	return scale > 0 && width <= max(scale+1, len(strings.TrimPrefix(string(digits), "-")))
}

// lacksBrackets reports whether DuckDB prints an expression without brackets, so that an adjacent operator may
// bind to a part of it.
func lacksBrackets(e node) bool {
	return class(e) == "COLLATE" || e["is_operator"] == true && len(list(e, "children")) == 1
}

// bracketOperators adds the brackets that DuckDB's printer would drop, as in (~a) + 1.
func (r *repairer) bracketOperators(n node) {
	if lacksBrackets(n) {
		r.editExpression(n, bracketed)
	}
}

// keepTruthTests makes IS TRUE and similar tests print as written. It recognizes them by a comparison with a
// BOOLEAN constant. No other syntax produces such a constant, because the literal true is parsed as a cast.
func (r *repairer) keepTruthTests(n node) {
	value := child(child(n, "right"), "value")
	if text(child(value, "type"), "id") != "BOOLEAN" || class(child(n, "left")) != "CAST" {
		return
	}
	test := "IS"
	if kind(n) == "COMPARE_DISTINCT_FROM" {
		test = "IS NOT"
	}
	overwrite(n, aliased(child(child(n, "left"), "child"), n["alias"]))
	r.editExpression(n, func(s string) string { return fmt.Sprintf("(%s %s %t)", s, test, value["value"]) })
}

// bracketJoins keeps the brackets in `a NATURAL JOIN (b JOIN c)`, and around a join that is the source of a PIVOT.
func (r *repairer) bracketJoins(n node) {
	for _, key := range []string{"right", "source"} {
		if kind(child(n, key)) == "JOIN" {
			r.editTable(child(n, key), "", bracketed)
		}
	}
}

// keepCrossJoins makes DuckDB print the words CROSS JOIN. Otherwise DuckDB would print a comma, which binds less
// tightly than other joins.
func (*repairer) keepCrossJoins(n node) {
	if text(n, "ref_type") == "CROSS" {
		n["is_implicit"] = false
	}
}

// keepValues makes a VALUES list print as a plain query. Otherwise DuckDB would wrap it in an extra subquery.
func (r *repairer) keepValues(n node) {
	if from := child(n, "from_table"); kind(from) == "EXPRESSION_LIST" {
		r.editTable(aliased(from, ""), selectStar, func(s string) string { return s[1 : len(s)-1] })
	}
}
