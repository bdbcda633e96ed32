package sql

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/access/temp"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source/remoteparquet"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// DuckDB has no network access, so the parts of remote Parquet files that a query needs are downloaded first. To find
// these parts, the planner reads the columns and conditions of each scan from DuckDB's optimized plan
// (OptimizedPlanJSON), and stores them in the step as selections. A worker then fetches only the selected data.

// FetchedAllColumnsCounter counts the batches that fetched whole row groups because DuckDB read a column that the plan
// didn't select. This should never happen.
const FetchedAllColumnsCounter = "batches that fetched all columns"

func isRemote(in processor.Input) bool {
	return slices.ContainsFunc(in.Parts, func(p processor.Part) bool { return p.OpenRemoteObject != nil })
}

// runWithPruningFallback runs the batch. For remote Parquet files, it reads excerpts: local copies of only the columns
// that the plan selects. If the query turns out to need another column, the step fetches all columns from then on.
func (r *queryRun) runWithPruningFallback(ctx context.Context) error {
	prunesColumns := !r.step.fetchesAllColumns.Load()
	if !prunesColumns {
		r.attempt.AddToCounter(FetchedAllColumnsCounter, 1)
	}

	err := r.runForInputFormat(ctx)
	if prunesColumns && remoteparquet.IsUnfetchedColumnError(err) {
		r.step.fetchesAllColumns.Store(true)
		if r.hasWrittenRows || r.in.Format != pb.Format_FORMAT_PARQUET {
			return errors.New("the query reads more columns of its Parquet files than planned: a retry will fetch all columns")
		}
		r.remoteParquetFiles.Close()
		return r.runWithPruningFallback(ctx)
	}

	if failed, ok := errors.AsType[*duckdb.Error](err); ok {
		failed.Message = r.remoteParquetFiles.ReplacePathsWithURLs(failed.Message)
	} else if failed, ok := errors.AsType[*processor.Failure](err); ok && failed.IsInSideTable {
		failed.Detail.Message = r.remoteParquetFiles.ReplacePathsWithURLs(failed.Error())
	}
	return err
}

// pushdownSelection returns the part of a table that the query needs, or nil if it needs the whole table.
func (r *queryRun) pushdownSelection(table string) *workpb.Selection {
	for _, s := range r.step.spec.GetSelections() {
		if s.GetTable() == table && !r.step.fetchesAllColumns.Load() {
			return s
		}
	}
	return nil
}

// fetchRemoteParquet downloads the requested data of any remote Parquet files, and returns an input in which all parts
// are local.
func (r *queryRun) fetchRemoteParquet(
	ctx context.Context, in processor.Input, request remoteparquet.FetchRequest,
) (_ processor.Input, err error) {
	if !isRemote(in) {
		return in, nil
	}
	in.Parts, err = r.remoteParquetFiles.Fetch(ctx, in.Parts, request)
	if temp.IsDiskFullError(err) {
		err = processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_DISK_FULL, "the disk has no room for the columns of remote Parquet files: %v", err)
	}
	return in, err
}

// addFileRequirements lets an instance read the files of an input, if they are Parquet.
func (r *queryRun) addFileRequirements(needs *instanceRequirements, in processor.Input) error {
	if in.Format != pb.Format_FORMAT_PARQUET {
		return nil
	}
	needs.parquetFiles.addInputFiles(in)
	needs.allowedFolders = append(needs.allowedFolders, r.step.engine.readableFolders(in.FilesDir)...)
	if !isRemote(in) {
		return nil
	}
	folder, err := r.step.remoteParquetFolder.EnsurePath()
	needs.allowedFolders = append(needs.allowedFolders, folder)
	return err
}

// unionAllSQL returns the UNION ALL of the queries. It adds a constant first column, which is cheap to read. DuckDB
// always reads the first column of a union, even if the outer query needs no column.
func unionAllSQL(selects []string, columns []*workpb.Column) string {
	switch len(selects) {
	case 0:
		return duckdb.SelectNullsSQL(columns) + " WHERE false"
	case 1:
		return selects[0]
	}
	const constant = `"union/constant"`
	for i, query := range selects {
		selects[i] = fmt.Sprintf("SELECT 0 AS %s, * FROM (%s)", constant, query)
	}
	return fmt.Sprintf("SELECT * EXCLUDE (%s) FROM (%s)", constant, strings.Join(selects, " UNION ALL "))
}

// dataDependentOptimizers are the DuckDB optimizers that must be disabled during planning. Some would simplify the plan
// because the planner's tables are empty. Others would add scans to the plan.
const dataDependentOptimizers = "statistics_propagation, late_materialization, join_filter_pushdown, row_group_pruner"

// OptimizedPlanJSON returns the optimized plan of a checked query as JSON. The plan is valid for any content of its
// tables.
//
// DuckDB refuses to serialize a plan in which an optimizer has left stale types. So OptimizedPlanJSON tries several
// variants, starting with the one that is closest to the plan that will run.
func (p *Planner) OptimizedPlanJSON(ctx context.Context, step *workpb.SqlStep) (plan string, err error) {
	query := strings.TrimRight(step.GetQuery(), "; \t\r\n")
	for _, variant := range []struct{ without, query string }{
		{"column_lifetime", query},
		// Wrap the query in a QUALIFY clause. The optimizer that handles this clause recomputes the plan's types,
		// which replaces the stale ones.
		{"column_lifetime", "FROM (" + query + "\n) QUALIFY row_number() OVER (ORDER BY random()) <= 2"},
		{"column_lifetime, build_side_probe_side", query},
	} {
		plan, err = p.planWithoutOptimizers(ctx, variant.without, variant.query, step)
		if !strings.HasPrefix(plan, `{"error":true`) {
			break
		}
	}
	return plan, err
}

// planWithoutOptimizers plans a query over empty tables, in a transaction that it always rolls back.
func (p *Planner) planWithoutOptimizers(ctx context.Context, optimizers, query string, step *workpb.SqlStep) (string, error) {
	setup := fmt.Sprintf("BEGIN; SET disabled_optimizers = '%s, %s';", dataDependentOptimizers, optimizers)
	for _, t := range batchAndOtherTables(step) {
		// Put a view over the table, as at run time. DuckDB sometimes scans more columns through a view than
		// directly from a table.
		setup += fmt.Sprintf("DROP TABLE IF EXISTS %s; CREATE TABLE memory.main.%[1]s (%s); CREATE TEMP VIEW %[1]s AS FROM memory.main.%[1]s;",
			duckdb.QuoteName(t.GetName()), duckdb.ColumnDefinitionsSQL(t.GetColumns()))
	}
	if now := frozenClockMicros(step); now != 0 {
		setup += duckdb.FreezeClocksSQL(now)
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
