package postgres

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/connectors/postgres/pg"
)

// The schemas of a stream's input may gain fields, or widen their types, while the stream runs. If Millrace has created
// the output table, the sink alters it to match. Otherwise it leaves the new fields out and shows the user the ALTER
// TABLE statement, so that a producer's change doesn't stop the stream.

// createdByMillraceComment is the comment that a job sets on a table that it creates. A stream alters only tables with
// this comment.
const createdByMillraceComment = "Created by Millrace"

// schemaEvolutionState holds the state that a stream needs to add columns to its table when its schemas gain fields.
type schemaEvolutionState struct {
	schemaFieldNames        []string       // the names of all fields in the stream's schemas
	notifyUser              func(*pb.Note) // shows a note at once
	columnsMissingFromTable []column       // the result's columns that the table lacks
}

// OnSchemas implements sink.SchemaEvolver.
func (t *TableSink) OnSchemas(fields []string, notify func(*pb.Note)) {
	t.schemaFieldNames = fields
	t.notifyUser = notify
}

// evolveTableSchema adds the result's new columns to an existing table, and widens columns that are too narrow for a
// newer schema. If the table may not be altered, it leaves the new schema fields out, and tells the user to add them.
// It returns the table's columns.
func (t *TableSink) evolveTableSchema(ctx context.Context, result, existing []column) ([]column, error) {
	var lacking []column // the schemas' fields that have no column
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
			if isField {
				lacking = append(lacking, c)
			}
		// Try to widen the column even if no schema field has its name, because a query may have renamed the
		// field.
		case len(t.schemaFieldNames) > 0:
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
	if altered {
		t.columnsMissingFromTable = nil
		return t.queryColumns(ctx, t.quotedTableName())
	}

	// Warn when the set of omitted fields changes. If all columns are missing, the write fails instead.
	if len(lacking) > 0 && len(lacking) < len(result) && !slices.Equal(lacking, t.columnsMissingFromTable) {
		t.notifyUser(note.TableLacksColumn.New("table", t.spec.GetTable(), "statement", t.alterTableSQL(adds)))
	}
	t.columnsMissingFromTable = lacking
	return existing, nil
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
	isOwn, err := t.queryExists(ctx, "WHERE obj_description(to_regclass($1), 'pg_class') = $2", t.quotedTableName(), createdByMillraceComment)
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

// writableColumns returns the result's columns that will be written, leaving out the columns that the table lacks. If
// that would leave no column, the job is probably mistaken, so it returns all columns and lets the write fail.
func (s *schemaEvolutionState) writableColumns(result []column) []column {
	if len(s.columnsMissingFromTable) == len(result) {
		return result
	}
	return slices.DeleteFunc(slices.Clone(result), func(c column) bool { return slices.Contains(s.columnsMissingFromTable, c) })
}

// dropColumnsNotInTable removes the columns that the table lacks from c.batches. The caller must call release when it
// no longer needs the batches.
func (c *epochCopier) dropColumnsNotInTable() (release func()) {
	if len(c.columnsMissingFromTable) == 0 {
		return func() {}
	}

	var narrow []arrow.RecordBatch
	for _, batch := range c.batches {
		var fields []arrow.Field
		var values []arrow.Array
		for i, own := range columnsFromSchema(batch.Schema()) {
			if !slices.Contains(c.columnsMissingFromTable, own) {
				fields = append(fields, batch.Schema().Field(i))
				values = append(values, batch.Column(i))
			}
		}
		narrow = append(narrow, array.NewRecordBatch(arrow.NewSchema(fields, nil), values, batch.NumRows()))
	}
	c.batches = narrow
	return func() {
		for _, batch := range narrow {
			batch.Release()
		}
	}
}
