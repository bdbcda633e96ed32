package sql

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Planner is a DuckDB instance for planning, for one goroutine at a time. It can't read any file of the worker,
// not even in the data roots. Its own methods return failures of class FATAL.
type Planner struct {
	duckdb.DB
	scratchFolder  string   // the only folder that the planner may read; exists during DescribeParquet
	engine         *Engine  // the engine to which Close returns the planner; may be nil
	dropStatements []string // the statements that drop the planner's tables
}

// OpenPlanner starts a planner that belongs to no engine.
func OpenPlanner() (*Planner, error) { return newPlanner(Options{TempDir: os.TempDir()}, nil) }

func newPlanner(o Options, e *Engine) (*Planner, error) {
	folder, err := o.newInstanceFolderPath()
	if err != nil {
		return nil, err
	}
	db, err := duckdb.Open(duckdb.Options{TempDir: folder, PlanningOnly: true})
	return &Planner{DB: db, scratchFolder: folder, engine: e}, err
}

// Close drops the planner's tables and returns the planner to its engine, or closes it if it can't be reused.
func (p *Planner) Close() error {
	if p.engine == nil || p.IsAbandoned() {
		return p.DB.Close()
	}

	if len(p.dropStatements) > 0 {
		if err := p.Exec(context.Background(), strings.Join(p.dropStatements, "; ")); err != nil {
			return p.DB.Close()
		}
	}
	p.dropStatements = nil
	return p.engine.releasePlanner(p)
}

// RowsWithFrozenClock is like Rows, but freezes the clock functions at `now`, in microseconds since 1970. Pass 0 if the
// query reads no clock.
func (p *Planner) RowsWithFrozenClock(ctx context.Context, now int64, query string) ([][]string, error) {
	if now == 0 {
		return p.Rows(ctx, query)
	}

	// Don't let cancellation interrupt these statements, because the next job reuses this instance.
	uninterrupted := context.WithoutCancel(ctx)
	if err := p.Exec(uninterrupted, "BEGIN; "+duckdb.FreezeClocksSQL(now)); err != nil {
		return nil, errors.Join(err, p.Exec(uninterrupted, "ROLLBACK"))
	}
	rows, err := p.Rows(ctx, query)
	return rows, errors.Join(err, p.Exec(uninterrupted, "ROLLBACK"))
}

// NullType is the type of a column that has only NULLs.
const NullType = `"NULL"`

// UnifySchemas matches the columns of several tables by name, and finds types for all their values, as UNION
// ALL BY NAME does.
func (p *Planner) UnifySchemas(ctx context.Context, tables [][]*workpb.Column) ([]*workpb.Column, error) {
	selects := make([]string, len(tables))
	hasValues := map[string]bool{}
	for i, columns := range tables {
		selects[i] = duckdb.SelectNullsSQL(columns)
		for _, c := range columns {
			hasValues[sqlname.FoldCase(c.GetName())] = hasValues[sqlname.FoldCase(c.GetName())] || c.GetType() != NullType
		}
	}

	columns, err := p.Describe(duckdb.WithoutPlanningLimits(ctx), strings.Join(selects, " UNION ALL BY NAME "))
	if err != nil {
		return nil, processor.Fatal("%s", strings.TrimSpace(strings.Split(err.Error(), "\nLINE 1: ")[0]))
	}

	// A column that has only NULLs in every table becomes text.
	for _, c := range columns {
		if !hasValues[sqlname.FoldCase(c.GetName())] {
			c.Type = "VARCHAR"
		}
	}
	return columns, nil
}

// CheckValuesFitColumn returns an error if one of the texts doesn't fit the column's type, or would be rounded by the
// cast.
func (p *Planner) CheckValuesFitColumn(ctx context.Context, c *workpb.Column, texts []string) error {
	query := fmt.Sprintf("SELECT count(%s) FROM unnest(CAST(%s AS VARCHAR[])) texts(v)",
		losslessCastCheckSQL("v", c), duckdb.QuoteStrings(texts))
	_, err := p.Rows(ctx, query)
	return err
}

// DescribeParquet returns the columns of Parquet files. Each shape stands for a group of files with the same
// schema. If byName is set, the columns of all shapes are merged by name. Otherwise only the first shape counts.
// DuckDB reads copies of the files that contain no rows.
func (p *Planner) DescribeParquet(ctx context.Context, shapes []*source.FileSchema, byName bool) ([]*workpb.Column, error) {
	if err := os.Mkdir(p.scratchFolder, 0o700); err != nil {
		return nil, err
	}
	defer os.RemoveAll(p.scratchFolder)

	var paths, originals []string
	for i, shape := range shapes {
		path := filepath.Join(p.scratchFolder, strconv.Itoa(i)+".parquet")
		if err := os.WriteFile(path, shape.EmptyParquetFile, 0o600); err != nil {
			return nil, err
		}
		paths = append(paths, path)
		originals = append(originals, path, shape.FirstFilePath)
	}

	query := fmt.Sprintf("FROM read_parquet(%s, union_by_name = %t, hive_partitioning = false)", escapedPathListSQL(paths), byName)
	columns, err := p.Describe(duckdb.WithoutPlanningLimits(ctx), query)
	if err != nil {
		return nil, processor.Fatal("%s: %s", shapes[0].FirstFilePath, strings.NewReplacer(originals...).Replace(err.Error()))
	}

	for _, c := range columns {
		if !strings.ContainsAny(c.GetType(), `("`) || strings.HasPrefix(c.GetType(), "DECIMAL") {
			continue
		}
		if _, err := p.Rows(ctx, "SELECT CAST(NULL AS "+c.GetType()+")"); err != nil {
			// Fall back to text, because the type can't be written in SQL. An example is a STRUCT with an unnamed
			// field.
			c.Type = "VARCHAR"
		}
	}
	return columns, nil
}
