package sql

import (
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/reader"
)

// Members returns the columns that a query over input or batch reads whole. It includes the empty
// name if the query reads all columns, as * does, and so would also read a JSON field that the
// sample didn't have. A column also counts if the query reads all fields of a STRUCT in it.
func (p *Planner) Members(ctx context.Context, query string, columns []*pb.Column) ([]string, error) {
	all, whole := append([]string{""}, format.NamesOf(columns)...), map[string][]string{"": {more}}
	columns = slices.Clone(columns)
	for i, c := range columns {
		typ, paths := withMore(c.GetName(), c.GetType())
		columns[i], whole[c.GetName()] = &pb.Column{Name: c.GetName(), Type: typ}, append(paths, c.GetName())
	}
	for _, virtual := range format.LineColumns()[1:] {
		if format.Find(columns, virtual.GetName()) == nil {
			columns = append(columns, virtual)
		}
	}
	uninterrupted := context.WithoutCancel(ctx) // the next job gets this instance
	err := p.Exec(uninterrupted, fmt.Sprintf(`SET disabled_optimizers = 'statistics_propagation,filter_pushdown'; BEGIN; CREATE TEMP TABLE batch (%s, %s INTEGER); CREATE TEMP VIEW input AS FROM batch`,
		duckdb.ColumnList(columns), duckdb.QuoteName(more)))
	if err != nil {
		return nil, err
	}
	read, failed := readBy(ctx, p.DB, query)
	if err := p.Exec(uninterrupted, "ROLLBACK; RESET disabled_optimizers"); err != nil {
		return nil, err
	}
	if failed != nil {
		return all, ctx.Err() // several statements, as of a PIVOT
	}
	slices.Sort(read)
	isRead := func(path string) bool {
		_, found := slices.BinarySearch(read, path)
		return found
	}
	return slices.DeleteFunc(all, func(name string) bool { return !slices.ContainsFunc(whole[name], isRead) }), nil
}

// more names a column or field that stands for the fields that the sample didn't have. Its
// last byte keeps it apart from real names.
const more = "another member\x01"

// withMore adds the field more to a STRUCT and to its nested STRUCTs. It also returns the paths,
// such as a.b, through which a query would read an unknown field.
func withMore(path, typ string) (_ string, paths []string) {
	if !strings.Contains(typ, "STRUCT(") {
		return typ, nil
	}
	n := reader.ParseNested(typ)
	if n.Kind != "STRUCT" { // a list or a map is read whole
		return typ, []string{path}
	}
	fields := make([]string, len(n.Types))
	for i, typ := range n.Types {
		typ, below := withMore(path+"."+n.Name(i), typ)
		fields[i], paths = duckdb.QuoteName(n.Name(i))+" "+typ, append(paths, below...)
	}
	return fmt.Sprintf("STRUCT(%s, %s INTEGER)", strings.Join(fields, ", "), duckdb.QuoteName(more)), append(paths, path, path+"."+more)
}

// readBy returns the columns that a query reads from its tables.
func readBy(ctx context.Context, db *duckdb.DB, query string) ([]string, error) {
	rows, err := db.Rows(ctx, "EXPLAIN (FORMAT json) "+query)
	if err != nil {
		return nil, err
	}
	var plan []operator
	err = json.Unmarshal([]byte(rows[0][1]), &plan)
	return operator{Children: plan}.read(), err
}

// operator is a node of a query's plan.
type operator struct {
	Children []operator
	Info     struct{ Projections any } `json:"extra_info"`
}

// read returns the columns that an operator and its children read. A column of which only a field
// is read has another name there.
func (o operator) read() (names []string) {
	switch list := o.Info.Projections.(type) {
	case string:
		names = []string{list}
	case []any:
		for _, name := range list {
			names = append(names, fmt.Sprint(name))
		}
	}
	for _, child := range o.Children {
		names = append(names, child.read()...)
	}
	return names
}
