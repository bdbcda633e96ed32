package sql

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/duckdb"
	"github.com/millrace/millrace/worker/format"
)

// Members returns the columns that a query over input or batch reads whole. It includes the empty
// name if the query reads all columns, as * does, and so would also read a JSON field that the
// sample didn't have.
func (p *Planner) Members(ctx context.Context, query string, columns []*pb.Column) ([]string, error) {
	const more = "another member"
	all := append([]string{""}, format.NamesOf(columns)...)
	for _, virtual := range format.LineColumns()[1:] {
		if format.Find(columns, virtual.GetName()) == nil {
			columns = append(slices.Clone(columns), virtual)
		}
	}
	uninterrupted := context.WithoutCancel(ctx) // the next job gets this instance
	err := p.db.Exec(uninterrupted, fmt.Sprintf(`SET disabled_optimizers = 'statistics_propagation,filter_pushdown'; BEGIN; CREATE TEMP TABLE batch (%s, %s INTEGER); CREATE TEMP VIEW input AS FROM batch`,
		duckdb.ColumnList(columns), duckdb.QuoteName(more)))
	if err != nil {
		return nil, err
	}
	read, failed := readBy(ctx, p.db, query)
	if err := p.db.Exec(uninterrupted, "ROLLBACK; RESET disabled_optimizers"); err != nil {
		return nil, err
	}
	if failed != nil {
		return all, ctx.Err() // several statements, as of a PIVOT
	}
	return slices.DeleteFunc(all, func(name string) bool { return !slices.Contains(read, cmp.Or(name, more)) }), nil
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
