package planner

import (
	"context"
	"errors"
	"regexp"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/planner/sqlsplit"
	"github.com/millrace/millrace/internal/engine/processor"
)

// A file such as app.log is read as lines because of its name, even if its content looks like JSON or CSV. A query that
// expects columns then fails in a confusing way. This file adds hints that name the format which would provide them.

// missingColumnsPattern matches the errors that reading the input with columns may fix: those of a query,
// --partition-by and --types.
var missingColumnsPattern = regexp.MustCompile(`Binder Error|its columns are line\b|the input is lines`)

// addFormatHintsToError adds a hint to a planning error for each input that is read as lines but seems to have columns.
func (p *planner) addFormatHintsToError(err error) {
	if failed, ok := errors.AsType[*processor.Failure](err); ok && missingColumnsPattern.MatchString(failed.Error()) {
		failed.Detail.Notes = note.AppendUnique(failed.Detail.Notes, p.formatHintNotes(note.HasColumns)...)
	}
}

// warnOfUnparsedColumns gives the same hints as warnings, if a job with several inputs has been planned successfully.
// In a subquery, a name that the lines lack can resolve to a column of the outer table, so the query doesn't fail.
func (p *planner) warnOfUnparsedColumns() {
	if len(p.inferredInputs()) > 1 {
		p.plan.Notes = note.AppendUnique(p.plan.Notes, p.formatHintNotes(note.UnreadColumns)...)
	}
}

// formatHintNotes returns a note for each input that is lines by its name, but looks like JSON or CSV. It leaves
// out a source that goes to a program or a function.
func (p *planner) formatHintNotes(kind *note.Kind) (notes []*pb.Note) {
	for _, in := range p.inferredInputs() {
		if in != p.source || p.spec.GetStages()[0].GetSql() != "" {
			notes = note.AppendUnique(notes, in.inferred.FormatMismatchNote(kind))
		}
	}
	return notes
}

// unknownColumnPattern matches DuckDB's errors for a name, or a pattern in COLUMNS(…), that no column has.
var unknownColumnPattern = regexp.MustCompile(`Referenced column|No matching columns found`)

// addSchemaHintToError extends the error of a query over text with what format detection has found. The added text
// explains why a column is missing, or why a column's type is text.
func (b *stageBuilder) addSchemaHintToError(ctx context.Context, query string, err error) error {
	refused, ok := errors.AsType[*sqlsplit.QueryError](err)
	if !ok {
		return err
	}

	reason := ""
	switch message := refused.Message; {
	case unknownColumnPattern.MatchString(message) && b.lastOutput.isUnreadSource:
		reason = b.source.inferred.ExplainMissingColumn(ctx)
	case strings.Contains(message, "VARCHAR") || strings.Contains(message, "JSON"):
		for _, in := range b.inferredInputs() {
			if reason == "" {
				reason = in.inferred.ExplainTextColumn(ctx, query)
			}
		}
	}

	if reason == "" {
		return err
	}
	return processor.Fatal("%s\n\n%s", strings.TrimSpace(refused.Message), reason)
}
