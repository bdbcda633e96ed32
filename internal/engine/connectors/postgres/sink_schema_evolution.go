package postgres

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/engine/connectors/postgres/pg"
)

// A stream's columns may grow while it runs. If Millrace has created the output table, the sink alters it to match.
// Otherwise the stream can't add a column, and its error shows the ALTER TABLE statement.

// createdByMillraceComment is the comment that a job sets on a table that it creates. A stream alters only tables with
// this comment.
const createdByMillraceComment = "Created by Millrace"

// schemaEvolutionState holds the state that a stream needs to add columns to its table when its schemas gain fields.
type schemaEvolutionState struct {
	schemaFieldNames []string       // the names of all fields in the stream's schemas
	notifyUser       func(*pb.Note) // shows a note at once
}

// OnSchemas implements sink.SchemaEvolver.
func (t *TableSink) OnSchemas(fields []string, notify func(*pb.Note)) {
	t.schemaFieldNames = fields
	t.notifyUser = notify
}

// evolveTableSchema adds the result's new columns to an existing table, and widens columns that are too narrow, if the
// table may be altered. It returns the table's columns.
func (t *TableSink) evolveTableSchema(ctx context.Context, result, existing []column) ([]column, error) {
	var adds, widens []string
	// A result that shares no column with the table was probably meant for another table, so don't add its columns.
	isOtherResult := len(findMissingColumns(result, existing)) == len(result)
	for _, c := range result {
		isThis := func(name string) bool { return sqlname.Equal(name, c.Name) }
		isField := slices.ContainsFunc(t.schemaFieldNames, isThis)
		isUnrelated := isOtherResult && !isField
		if isUnrelated || isThis(t.deleteColumnName().Unquoted) || checkIdentifier(c.Name, "") != nil {
			continue
		}
		switch at, err := pg.IndexOfName(columnNames(existing), c.Name); {
		case err != nil:
			return nil, err
		case at < 0:
			adds = append(adds, c.addColumnClause())
		default:
			if wider := widenNumericType(existing[at].Type, c.Type); wider != existing[at].Type {
				widens = append(widens, fmt.Sprintf("ALTER COLUMN %s TYPE %s", quoteIdentifier(existing[at].Name), wider))
			}
		}
	}

	altered, err := t.tryAlterTable(ctx, slices.Concat(adds, widens))
	if err != nil {
		return nil, err
	}
	if !altered && len(widens) > 0 { // a view may prevent a type change, so try only the additions
		if altered, err = t.tryAlterTable(ctx, adds); err != nil {
			return nil, err
		}
	}
	if !altered {
		return existing, nil
	}
	return t.queryColumns(ctx, t.quotedTableName())
}

// CheckChangedColumns implements sink.SchemaEvolver.
func (t *TableSink) CheckChangedColumns(ctx context.Context, changed *arrow.Schema) (obstacle string, _ error) {
	existing, err := t.queryColumns(ctx, t.quotedTableName())
	if err != nil || len(existing) == 0 {
		return "", err
	}
	isOwn, err := t.isCreatedByMillrace(ctx)
	if err != nil {
		return "", err
	}

	for _, c := range columnsFromSchema(changed) {
		at := slices.IndexFunc(existing, func(own column) bool { return sqlname.Equal(own.Name, c.Name) })
		switch {
		case at < 0 && !isOwn:
			return fmt.Sprintf("the table lacks a column, which %s adds", t.alterTableSQL([]string{c.addColumnClause()})), nil
		case at >= 0 && !isOwn && isIntegerType(existing[at].Type) && c.Type == "double precision":
			change := "ALTER COLUMN " + quoteIdentifier(existing[at].Name) + " TYPE numeric"
			return fmt.Sprintf("the table's column would round the value, which %s prevents", t.alterTableSQL([]string{change})), nil
		// The column is text only because it had no values when the table was created.
		case at >= 0 && isOwn && existing[at].Type == "text" && c.Type != "text":
			change := fmt.Sprintf("ALTER COLUMN %s TYPE %s USING %[1]s::%[2]s", quoteIdentifier(existing[at].Name), c.Type)
			return fmt.Sprintf("the table's column is text, which %s changes", t.alterTableSQL([]string{change})), nil
		}
	}
	return "", nil
}

func (t *TableSink) isCreatedByMillrace(ctx context.Context) (bool, error) {
	return t.queryExists(ctx, "WHERE obj_description(to_regclass($1), 'pg_class') = $2", t.quotedTableName(), createdByMillraceComment)
}

// addColumnClause returns the ALTER TABLE clause that adds a column. If the column's type isn't known yet, the clause
// has a placeholder for the user to fill in.
func (c column) addColumnClause() string {
	return "ADD COLUMN IF NOT EXISTS " + quoteIdentifier(c.Name) + " " + cmp.Or(c.Type, "TYPE")
}

// findMissingColumns returns the result's columns that a table lacks.
func findMissingColumns(result, table []column) []column {
	return slices.DeleteFunc(slices.Clone(result), func(c column) bool {
		return slices.ContainsFunc(table, func(own column) bool { return sqlname.Equal(own.Name, c.Name) })
	})
}

func (s *sinkSession) alterTableSQL(changes []string) string {
	return "ALTER TABLE " + s.quotedTableName() + " " + strings.Join(changes, ", ")
}

// tryAlterTable applies the changes to the table, and reports whether it did. It alters only a table that Millrace has
// created. Missing privileges or a dependent view can also prevent the change.
func (t *TableSink) tryAlterTable(ctx context.Context, changes []string) (altered bool, _ error) {
	if len(changes) == 0 {
		return false, nil
	}
	isOwn, err := t.isCreatedByMillrace(ctx)
	if !isOwn {
		return false, err
	}

	const notOwner, usedByView = "42501", "0A000"
	err = t.execf(ctx, "SAVEPOINT grow; %s; RELEASE grow", t.alterTableSQL(changes))
	if hasSQLState(err, notOwner, usedByView) {
		return false, t.execf(ctx, "ROLLBACK TO grow; RELEASE grow")
	}
	return err == nil, err
}

// widenNumericType returns a numeric type that holds the values of both the column's type and the result's type. It
// returns the column's type if no change is needed.
func widenNumericType(column, result string) string {
	isDecimal := strings.HasPrefix(result, "numeric")
	switch {
	case isLosslessNumericCast(result, column) && isDecimal == strings.HasPrefix(column, "numeric"):
		return result
	case isIntegerType(column) && (isDecimal || result == "double precision"): // use numeric, because a double would round a bigint
		return "numeric"
	}
	return column
}
