package sql

import (
	"context"
	"errors"
	"fmt"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/sqlname"
)

// Planner is an unlocked DuckDB instance for planning, for one goroutine at a time. Its own methods
// return failures of class FATAL.
type Planner struct {
	*duckdb.DB
	engine *Engine  // that takes the instance over; nil for none
	drops  []string // the statements that remove its tables
}

// OpenPlanner starts a planner with an instance of its own.
func OpenPlanner() (*Planner, error) {
	db, err := duckdb.Open()
	return &Planner{DB: db}, err
}

// Close ends the planner.
func (p *Planner) Close() error {
	if p.engine == nil || p.Abandoned() {
		return p.DB.Close()
	}
	if len(p.drops) > 0 && p.Exec(context.Background(), strings.Join(p.drops, "; ")) != nil {
		return p.DB.Close()
	}
	return p.engine.keepSpare(p.DB)
}

// RowsAt is Rows with clocks that show a time, in microseconds since 1970. It is 0 if the query reads none.
func (p *Planner) RowsAt(ctx context.Context, now int64, query string) ([][]string, error) {
	if now == 0 {
		return p.Rows(ctx, query)
	}
	uninterrupted := context.WithoutCancel(ctx) // the next job gets this instance
	var rows [][]string
	err := p.Exec(uninterrupted, "BEGIN; "+duckdb.FreezeClocks(now))
	if err == nil {
		rows, err = p.Rows(ctx, query)
	}
	return rows, errors.Join(err, p.Exec(uninterrupted, "ROLLBACK"))
}

// NoType is the type of a column without a value.
const NoType = `"NULL"`

// Unite matches the columns of several tables by name, and finds types for all their values, as UNION
// ALL BY NAME does.
func (p *Planner) Unite(ctx context.Context, tables [][]*pb.Column) ([]*pb.Column, error) {
	selects, valued := make([]string, len(tables)), map[string]bool{}
	for i, columns := range tables {
		selects[i] = duckdb.SelectNulls(columns)
		for _, c := range columns {
			valued[sqlname.Fold(c.GetName())] = valued[sqlname.Fold(c.GetName())] || c.GetType() != NoType
		}
	}
	columns, err := p.Describe(duckdb.WithoutLimit(ctx), strings.Join(selects, " UNION ALL BY NAME "))
	for _, c := range columns {
		if !valued[sqlname.Fold(c.GetName())] {
			c.Type = "VARCHAR"
		}
	}
	if err != nil {
		return nil, processor.Fatal("%s", strings.TrimSpace(strings.Split(err.Error(), "\nLINE 1: ")[0]))
	}
	return columns, nil
}

// CheckTexts fails for a text that doesn't fit a column's type, or that a cast would round.
func (p *Planner) CheckTexts(ctx context.Context, c *pb.Column, texts []string) error {
	quoted := make([]string, len(texts))
	for i, text := range texts {
		quoted[i] = duckdb.QuoteString(text)
	}
	_, err := p.Rows(ctx, fmt.Sprintf("SELECT count(%s) FROM unnest(CAST([%s] AS VARCHAR[])) texts(v)", checked("v", c), strings.Join(quoted, ", ")))
	return err
}

// DescribeParquet returns the columns of the first Parquet file, or those of all files if byName is
// set.
func (p *Planner) DescribeParquet(ctx context.Context, paths []string, byName bool) ([]*pb.Column, error) {
	columns, err := p.Describe(duckdb.WithoutLimit(ctx), fmt.Sprintf("FROM read_parquet(%s, union_by_name = %t, hive_partitioning = false)", pathList(paths), byName))
	if err != nil {
		return nil, processor.Fatal("%s: %v", paths[0], err)
	}
	for _, c := range columns {
		if !strings.ContainsAny(c.GetType(), `("`) || strings.HasPrefix(c.GetType(), "DECIMAL") {
			continue
		}
		if _, err := p.Rows(ctx, "SELECT CAST(NULL AS "+c.GetType()+")"); err != nil {
			c.Type = "VARCHAR" // SQL can't spell the type, as for a STRUCT with an unnamed field
		}
	}
	return columns, nil
}
