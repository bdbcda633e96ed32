package derive

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/engine/format"
)

// clocks maps the functions that read the time to the expression that they stand for.
var clocks = map[string]string{
	"now": "now()", "current_timestamp": "now()", "get_current_timestamp": "now()",
	"transaction_timestamp": "now()", "today": "current_date", "current_date": "current_date",
	"current_time": "current_time", "get_current_time": "current_time",
	"localtime": "localtime", "localtimestamp": "localtimestamp",
}

// isClock reports whether n may read the time. A name without parentheses may also be a column.
func isClock(n node) bool { return clockName(n) != "" }

// clockName returns the name of a clock in lower case; "" for other nodes.
func clockName(n node) string {
	name := plainName(n)
	if class(n) == "FUNCTION" && len(list(n, "children")) == 0 {
		name = functionName(n)
	}
	if clocks[name] == "" || class(n) == "COLUMN_REF" && strings.HasPrefix(name, "get_") {
		return ""
	}
	return name
}

// freeze replaces each clock by the time of planning, so that all batches see the same time. A
// column or an alias hides a clock of the same name.
func (d *deriver) freeze(ctx context.Context, queries []any) error {
	taken := format.NamesOf(d.columns)
	var items []node
	for n := range objects(queries) {
		taken = append(taken, elements[string](n, "column_name_alias")...)
		if alias := text(n, "alias"); alias != "" {
			taken = append(taken, alias)
		}
		items = append(items, nodes(n, "select_list")...)
	}
	isFree := func(n node) bool { return isClock(n) && (class(n) == "FUNCTION" || !hasName(taken, clockName(n))) }
	if !anywhere(queries, isFree) {
		return nil
	}
	// Items keep the names that they have with their clocks.
	unnamed := slices.DeleteFunc(items, func(item node) bool { return text(item, "alias") != "" || !anywhere(item, isFree) })
	texts, err := printExpressions(ctx, d.q, unnamed)
	if err != nil {
		return err
	}
	for i, name := range texts {
		unnamed[i]["alias"] = strings.TrimPrefix(name, "main.")
	}
	constants, err := readClocks(ctx, d.q)
	if err != nil {
		return err
	}
	rewrite(queries, func(n node) (node, bool) {
		if !isFree(n) {
			return n, false
		}
		return aliased(copyOf(constants[clocks[clockName(n)]]), n["alias"]), true
	})
	return nil
}

// readClocks reads all clocks at once, as constants.
func readClocks(ctx context.Context, q Querier) (map[string]node, error) {
	expressions := slices.Compact(slices.Sorted(maps.Values(clocks)))
	var items []string
	for _, e := range expressions {
		items = append(items, fmt.Sprintf("typeof(%s), CAST(%s AS VARCHAR)", e, e))
	}
	rows, err := q.Rows(ctx, "SELECT "+strings.Join(items, ", "))
	if err != nil {
		return nil, fmt.Errorf("read the clock: %w", err)
	}
	var casts []string
	for i := range expressions {
		casts = append(casts, fmt.Sprintf("CAST(%s AS %s)", quoteText(rows[0][2*i+1]), rows[0][2*i]))
	}
	query, err := parseOne(ctx, q, "SELECT "+strings.Join(casts, ", "))
	if err != nil {
		return nil, err
	}
	constants := make(map[string]node, len(expressions))
	for i, n := range nodes(query, "select_list") {
		constants[expressions[i]] = n
	}
	return constants, nil
}
