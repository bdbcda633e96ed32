package derive

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
)

// describe returns the columns of a query's answer, if input and batch have the columns over.
func (d *deriver) describe(ctx context.Context, t *tree, over []*pb.Column) ([]*pb.Column, error) {
	empty, err := d.empty(ctx, over)
	if err != nil {
		return nil, err
	}
	t = t.copy()
	replaceTables(t.root(), func(n node) node {
		r := subqueryRef(copyOf(empty), alias(n))
		r["column_name_alias"] = n["column_name_alias"]
		return r
	})
	query, err := printOne(ctx, d.q, t)
	if err != nil {
		return nil, err
	}
	rows, err := d.q.Rows(ctx, "DESCRIBE ("+query+")")
	if err != nil {
		return nil, refusal(err)
	}
	return columnsIn(rows), nil
}

// describeText is describe for a query's text.
func (d *deriver) describeText(ctx context.Context, query string, over []*pb.Column) ([]*pb.Column, error) {
	t, err := parse(ctx, d.q, query)
	if err != nil {
		return nil, err
	}
	return d.describe(ctx, t, over)
}

// empty returns a SELECT of these columns without rows.
func (d *deriver) empty(ctx context.Context, columns []*pb.Column) (node, error) {
	query := emptyTable(columns)
	if n := d.empties[query]; n != nil {
		return n, nil
	}
	t, err := parse(ctx, d.q, query)
	if err != nil {
		return nil, fmt.Errorf("a table of the input's columns: %w", err)
	}
	d.empties[query] = t.root()
	return t.root(), nil
}

func emptyTable(columns []*pb.Column) string {
	items := make([]string, len(columns))
	for i, c := range columns {
		items[i] = fmt.Sprintf("CAST(NULL AS %s) AS %s", c.GetType(), quote(c.GetName()))
	}
	return "SELECT " + strings.Join(items, ", ") + " WHERE false"
}

// replaceTables replaces each use of input or batch.
func replaceTables(root node, with func(n node) node) {
	rewriteNode(root, func(n node) (node, bool) {
		if isTable(n) && isData(n) {
			return with(n), true
		}
		return n, false
	})
}

func isData(n node) bool {
	name := tableName(n)
	return isTable(n) && (name == wholeInput || name == microBatch)
}

// alias returns the name by which a query refers to a table.
func alias(n node) string {
	if a := text(n, "alias"); a != "" {
		return a
	}
	return text(n, "table_name")
}

// overBatch makes a query read batch in place of input.
func overBatch(root node) {
	replaceTables(root, func(n node) node {
		n["alias"], n["table_name"] = alias(n), microBatch
		return n
	})
}

// refusal turns DuckDB's error about a query into a *Refusal, unless the context has ended.
func refusal(err error) error {
	if errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded) {
		return err
	}
	message, _, _ := strings.Cut(err.Error(), "\n\nLINE ")
	return &Refusal{Message: strings.TrimSpace(message), Position: -1}
}

// bind returns the columns of a query as it is written, or DuckDB's own error. Here `*` wrongly
// includes the virtual columns.
func (d *deriver) bind(ctx context.Context, query string) ([]*pb.Column, error) {
	before := fmt.Sprintf("DESCRIBE WITH input AS (%s), batch AS (%[1]s) SELECT * FROM (\n", emptyTable(d.columns))
	rows, err := d.q.Rows(ctx, before+strings.TrimRight(query, "; \t\r\n")+"\n)")
	if err != nil && ctx.Err() == nil {
		return nil, &Refusal{Message: moved(err.Error(), strings.Count(before, "\n")), Position: -1}
	}
	return columnsIn(rows), err
}

// columnsIn converts the rows of a DESCRIBE.
func columnsIn(rows [][]string) []*pb.Column {
	columns := make([]*pb.Column, len(rows))
	for i, r := range rows {
		columns[i] = &pb.Column{Name: r[0], Type: r[1]}
	}
	return columns
}

// moved corrects the line number in DuckDB's message about a query that had some lines above it.
func moved(message string, lines int) string {
	said, place, found := strings.Cut(message, "\nLINE ")
	line, rest, _ := strings.Cut(place, ":")
	n, err := strconv.Atoi(line)
	if !found || err != nil {
		return message
	}
	now := strconv.Itoa(n - lines)
	quoted, caret, _ := strings.Cut(rest, "\n")
	return said + "\nLINE " + now + ":" + quoted + "\n" + strings.TrimPrefix(caret, strings.Repeat(" ", len(line)-len(now)))
}

// nameAsWritten gives columns the names that the query's text gives them. The tree prints lambdas and
// subqueries differently.
func (d *deriver) nameAsWritten(columns, written []*pb.Column) {
	written = d.unstarred(columns, written)
	if len(columns) != len(written) {
		return // the tree's names will do
	}
	seen, names := map[string]bool{}, map[string]string{}
	for i, c := range columns {
		name := c.GetName()
		if !seen[strings.ToLower(name)] && !hasColumn(d.virtual, name) {
			names[name] = written[i].GetName() // DuckDB numbers those that come again
		}
		seen[strings.ToLower(name)] = true
		if now, ok := names[name]; ok {
			c.Name, d.renamed = now, d.renamed || now != name
		}
	}
}

// unstarred removes the virtual columns that `*` has added to written.
func (d *deriver) unstarred(columns, written []*pb.Column) []*pb.Column {
	var out []*pb.Column
	for _, c := range written {
		next := len(out)
		added := next == len(columns) || !hasColumn(d.virtual, columns[next].GetName())
		if !added || !hasColumn(d.virtual, strings.TrimRight(c.GetName(), "_0123456789")) {
			out = append(out, c)
		}
	}
	return out
}

// cantWrite makes a query unsplittable whose merge DuckDB can't parse.
func cantWrite(ctx context.Context, err error) error {
	if ctx.Err() != nil {
		return ctx.Err()
	}
	return unsplittable("its merge can't be written: " + err.Error())
}
