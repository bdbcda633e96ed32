package sql

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/remoteparquet"
	"github.com/millrace/millrace/internal/engine/temp"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// AllColumnsCounter counts the batches that fetched whole row groups because DuckDB read a column that the plan
// didn't select. This should never happen.
const AllColumnsCounter = "batches that fetched all columns"

func isRemote(in processor.Input) bool {
	return slices.ContainsFunc(in.Parts, func(p processor.Part) bool { return p.Object != nil })
}

// withExcerpts runs the batch. For remote Parquet files, it reads excerpts: local copies of only the columns that
// the plan selects. If the query turns out to need another column, the step fetches all columns from then on.
func (r *run) withExcerpts(ctx context.Context) error {
	selects := !r.q.fetchesAll.Load()
	if !selects {
		r.a.Count(AllColumnsCounter, 1)
	}
	err := r.batch(ctx)
	if selects && remoteparquet.LacksColumn(err) {
		r.q.fetchesAll.Store(true)
		if r.wrote || r.in.Format != pb.Format_FORMAT_PARQUET {
			return errors.New("the query reads more columns of its Parquet files than planned: a retry fetches all")
		}
		r.excerpts.Close()
		return r.withExcerpts(ctx)
	}
	if failed, ok := errors.AsType[*duckdb.Error](err); ok {
		failed.Message = r.excerpts.WithURLs(failed.Message)
	} else if failed, ok := errors.AsType[*processor.Failure](err); ok && failed.InTable {
		failed.Detail.Message = r.excerpts.WithURLs(failed.Error())
	}
	return err
}

// selection returns the part of a table that the query needs, or nil if it needs the whole table.
func (r *run) selection(table string) *workpb.Selection {
	for _, s := range r.q.step.GetSelections() {
		if s.GetTable() == table && !r.q.fetchesAll.Load() {
			return s
		}
	}
	return nil
}

// fetch downloads the requested data of any remote Parquet files, and returns an input in which all parts are
// local.
func (r *run) fetch(ctx context.Context, in processor.Input, request remoteparquet.Request) (_ processor.Input, err error) {
	if !isRemote(in) {
		return in, nil
	}
	in.Parts, err = r.excerpts.Fetch(ctx, in.Parts, request)
	if temp.IsFull(err) {
		err = processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_DISK_FULL, "the disk has no room for the columns of remote Parquet files: %v", err)
	}
	return in, err
}

// allow lets an instance read the files of an input, if they are Parquet.
func (r *run) allow(k *kind, in processor.Input) error {
	if in.Format != pb.Format_FORMAT_PARQUET {
		return nil
	}
	k.files.add(in)
	k.folders = append(k.folders, r.q.engine.folders(in.Folder)...)
	if !isRemote(in) {
		return nil
	}
	folder, err := r.q.excerpts.Path()
	k.folders = append(k.folders, folder)
	return err
}

// unionOf returns the UNION ALL of the queries. It adds a constant first column, which is cheap to read. DuckDB
// always reads the first column of a union, even if the outer query needs no column.
func unionOf(selects []string, columns []*workpb.Column) string {
	switch len(selects) {
	case 0:
		return duckdb.SelectNulls(columns) + " WHERE false"
	case 1:
		return selects[0]
	}
	const constant = `"union/constant"`
	for i, query := range selects {
		selects[i] = fmt.Sprintf("SELECT 0 AS %s, * FROM (%s)", constant, query)
	}
	return fmt.Sprintf("SELECT * EXCLUDE (%s) FROM (%s)", constant, strings.Join(selects, " UNION ALL "))
}

// dataOptimizers are the DuckDB optimizers that must be disabled during planning. Some would simplify the plan
// because the planner's tables are empty. Others would add scans to the plan.
const dataOptimizers = "statistics_propagation, late_materialization, join_filter_pushdown, row_group_pruner"

// Optimized returns the optimized plan of a checked query as JSON. The plan is valid for any content of its
// tables.
//
// DuckDB refuses to serialize a plan in which an optimizer has left stale types. So Optimized tries several
// variants, starting with the one that is closest to the plan that will run.
func (p *Planner) Optimized(ctx context.Context, step *workpb.SqlStep) (plan string, err error) {
	query := strings.TrimRight(step.GetQuery(), "; \t\r\n")
	for _, way := range []struct{ without, query string }{
		{"column_lifetime", query},
		// Wrap the query in a QUALIFY clause. The optimizer that handles this clause recomputes the plan's types,
		// which replaces the stale ones.
		{"column_lifetime", "FROM (" + query + "\n) QUALIFY row_number() OVER (ORDER BY random()) <= 2"},
		{"column_lifetime, build_side_probe_side", query},
	} {
		plan, err = p.optimizedWithout(ctx, way.without, way.query, step)
		if !strings.HasPrefix(plan, `{"error":true`) {
			break
		}
	}
	return plan, err
}

func (p *Planner) optimizedWithout(ctx context.Context, optimizers, query string, step *workpb.SqlStep) (string, error) {
	setup := fmt.Sprintf("BEGIN; SET disabled_optimizers = '%s, %s';", dataOptimizers, optimizers)
	for _, t := range tablesOf(step) {
		// Put a view over the table, as at run time. DuckDB sometimes scans more columns through a view than
		// directly from a table.
		setup += fmt.Sprintf("DROP TABLE IF EXISTS %s; CREATE TABLE memory.main.%[1]s (%s); CREATE TEMP VIEW %[1]s AS FROM memory.main.%[1]s;",
			duckdb.QuoteName(t.GetName()), duckdb.ColumnList(t.GetColumns()))
	}
	if now := clockOf(step); now != 0 {
		setup += duckdb.FreezeClocks(now)
	}
	// Don't let cancellation interrupt these statements, because the next job reuses this instance.
	uninterrupted := context.WithoutCancel(ctx)
	var rows [][]string
	err := p.Exec(uninterrupted, setup)
	if err == nil {
		rows, err = p.Rows(ctx, "SELECT json_serialize_plan(CAST(? AS VARCHAR), optimize := true, skip_null := true)", query)
	}
	if err = errors.Join(err, p.Exec(uninterrupted, "ROLLBACK; RESET disabled_optimizers")); err != nil {
		return "", err
	}
	return rows[0][0], nil
}
