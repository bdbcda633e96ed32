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

// repairs modify a node in a copy of a tree, so that DuckDB prints SQL with the original meaning. They exist only
// to keep common queries parallel. A query that DuckDB misprints in any other way runs as written.
var repairs = map[string]func(*repairer, node){
	"names":       (*repairer).keepQuotes,
	"numbers":     (*repairer).keepNumbers,
	"operators":   (*repairer).bracketOperators,
	"tests":       (*repairer).keepTruthTests,
	"joins":       (*repairer).bracketJoins,
	"cross joins": (*repairer).keepCrossJoins,
	"values":      (*repairer).keepValues,
}

// repairer holds the pieces of a query that are printed separately. In the tree, a marker replaces each piece.
type repairer struct{ pieces []piece }

// piece is a part of a query that is printed as a query of its own. Its edit function turns the printed text into
// the replacement for the marker.
type piece struct {
	marker string
	query  node
	edit   func(printed string) string
}

// printRepaired is printUnchecked with the repairs.
func printRepaired(ctx context.Context, q Querier, query node) (string, error) {
	r, root, order := &repairer{}, copyOf(query), slices.Sorted(maps.Keys(repairs))
	for _, n := range slices.Backward(slices.Collect(objects(root))) { // inner pieces come first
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

// editExpression changes the printed text of an expression.
func (r *repairer) editExpression(e node, edit func(string) string) {
	p := piece{newMarker(), selectOnly(aliased(maps.Clone(e), "")), func(s string) string { return edit(strings.TrimPrefix(s, "SELECT ")) }}
	r.pieces = append(r.pieces, p)
	overwrite(e, aliased(column(p.marker), e["alias"]))
}

// selectStar is how DuckDB prints the start of a query for a whole table.
const selectStar = "SELECT * FROM "

// editTable changes the printed text of a table. It also removes the text `before`, which DuckDB prints in front
// of the table.
func (r *repairer) editTable(table node, before string, edit func(string) string) {
	marker, query := newMarker(), selectNode([]any{star()}, maps.Clone(table))
	r.pieces = append(r.pieces, piece{before + marker, query, func(s string) string { return edit(strings.TrimPrefix(s, selectStar)) }})
	overwrite(table, tableRef(marker, ""))
}

func bracketed(sql string) string { return "(" + sql + ")" }

// unquotedNames are the fields that DuckDB prints without quotes, by class.
var unquotedNames = map[string][]string{"STAR": {"relation_name"}, "WINDOW": {"schema", "function_name"}}

func (*repairer) keepQuotes(n node) {
	for _, key := range unquotedNames[class(n)] {
		if name := text(n, key); name != "" {
			n[key] = quote(name)
		}
	}
}

// keepNumbers keeps the types of numbers. DuckDB would print 1e3 as a DECIMAL, and 2. as an INTEGER.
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
		// Skip the decimals that print correctly: a query may have thousands of them, and each piece takes time.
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
	width, scale := number(info["width"]), number(info["scale"])
	digits, _ := value["value"].(json.Number) // a wide value is an object
	return scale > 0 && width <= max(scale+1, len(strings.TrimPrefix(string(digits), "-")))
}

// lacksBrackets reports whether DuckDB prints an expression without brackets, so that an adjacent operator may
// bind to a part of it.
func lacksBrackets(e node) bool {
	return class(e) == "COLLATE" || e["is_operator"] == true && len(list(e, "children")) == 1
}

// bracketOperators keeps the brackets of (~a) + 1.
func (r *repairer) bracketOperators(n node) {
	if lacksBrackets(n) {
		r.editExpression(n, bracketed)
	}
}

// keepTruthTests preserves IS TRUE and similar tests. Only these tests produce a constant of type BOOLEAN, because
// the literal true is parsed as a cast.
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

// keepCrossJoins makes DuckDB print CROSS JOIN. It would print a comma, which binds less tightly than other joins.
func (*repairer) keepCrossJoins(n node) {
	if text(n, "ref_type") == "CROSS" {
		n["is_implicit"] = false
	}
}

// keepValues prints VALUES as a query. DuckDB would put it into a further subquery.
func (r *repairer) keepValues(n node) {
	if from := child(n, "from_table"); kind(from) == "EXPRESSION_LIST" {
		r.editTable(aliased(from, ""), selectStar, func(s string) string { return s[1 : len(s)-1] })
	}
}
