package catalog

import (
	"context"
	"errors"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/planner/sqlscript"
	"github.com/millrace/millrace/internal/engine/planner/sqlsplit"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file contains the functions that a client calls before it submits a job, for example to find the files to
// upload. They need only the job's spec, and start DuckDB only if the job has a query.

// JobTables returns the tables of a job, for use by a client. It returns only the named tables if this build has no
// SQL support, or if a query is invalid. The planner reports an invalid query later.
func JobTables(ctx context.Context, spec *pb.JobSpec) []*workpb.Table {
	tables := newCatalog(nil, spec).Tables
	if len(jobspec.SQLQueryFields(spec)) > 0 {
		_ = duckdb.WithParserDB(func(db duckdb.DB) error {
			c, err := Build(ctx, db, spec)
			if err != nil {
				return err
			}
			tables = c.Tables
			return nil
		})
	}
	return tables
}

// LacksInput reports whether a job's first query reads an input that the job doesn't have. It returns false if
// it can't tell.
func LacksInput(ctx context.Context, spec *pb.JobSpec) bool {
	if jobspec.HasInput(spec) {
		return false
	}
	_, err := FirstStageTables(ctx, spec)
	return errors.Is(err, ErrNoInput)
}

// CheckQueries returns the problems in a job's queries that can be found without data: syntax errors, unknown tables
// and options, and forbidden operations. It also binds the queries that read no table. A build without SQL finds no
// problems.
func CheckQueries(ctx context.Context, spec *pb.JobSpec) (faults jobspec.Faults) {
	if len(jobspec.SQLQueryFields(spec)) == 0 {
		return newCatalog(nil, spec).checkTableOptionNames()
	}

	_ = duckdb.WithParserDB(func(db duckdb.DB) error {
		c := newCatalog(db, spec)
		for _, q := range collectQueryFields(c.Spec.GetStages(), "stages", "") {
			if err := c.checkQuery(ctx, q.sql); err != nil {
				faults = append(faults, jobspec.Fault{Path: q.jobFilePath, Problem: "is wrong", Meant: err.Error()})
			}
		}
		// An invalid query may hide some tables, so the remaining checks would be unreliable.
		if len(faults) > 0 {
			return nil
		}
		faults = c.checkTableOptionNames()

		// The job either has an input, or jobspec.Check already reports that the input is missing.
		if jobspec.LacksRequiredInput(spec) || jobspec.HasInput(spec) {
			return nil
		}
		if _, err := c.FirstStageTables(ctx); err != nil {
			faults = append(faults, jobspec.Fault{
				Path: "source", Problem: "is missing",
				Meant: "the first query reads input: name the input with files, stdin, records or range",
			})
		}
		return nil
	})
	return faults
}

// checkQuery returns the first problem of a query.
func (c *Catalog) checkQuery(ctx context.Context, sql *string) error {
	if strings.TrimSpace(*sql) == "" { // jobspec.Check already reports an empty query
		return nil
	}
	if err := c.resolveFileReferences(ctx, sql); err != nil {
		return err
	}

	names, err := c.TableNamesReadBy(ctx, *sql)
	if err != nil || len(names) > 0 {
		return err
	}
	// The query reads no table, so it can be bound without knowing any columns.
	_, err = sqlsplit.Split(ctx, c.db, *sql, sqlsplit.Input{Columns: format.LineColumns()[:1], IsAbsent: true})
	return err
}

// AnyQueryTokenMatches reports whether the predicate is true for any word or string in a job's queries. Unlike the
// other functions in this file, it doesn't wait for DuckDB to start. A client can call it first to find out whether it
// needs them.
func AnyQueryTokenMatches(spec *pb.JobSpec, matches func(text string) bool) bool {
	for _, sql := range jobspec.SQLQueryFields(spec) {
		bound, _ := sqlscript.BindParams(*sql, spec.GetParams()) // CheckParams reports the error
		if sqlscript.AnyTokenMatches(bound, matches) {
			return true
		}
	}
	return false
}

// FirstStageTables is like Catalog.FirstStageTables, for a client that has only the job's spec.
func FirstStageTables(ctx context.Context, spec *pb.JobSpec) (tables []*workpb.Table, err error) {
	if len(jobspec.SQLQueryFields(spec)) == 0 {
		return newCatalog(nil, spec).FirstStageTables(ctx)
	}
	err = duckdb.WithParserDB(func(db duckdb.DB) error {
		c, err := Build(ctx, db, spec)
		if err != nil {
			return err
		}
		tables, err = c.FirstStageTables(ctx)
		return err
	})
	return tables, err
}
