package format

import (
	"cmp"
	"errors"
	"fmt"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
)

// Unlike a finite job, a stream can't restart with different columns. So the notes in this file tell the user
// which --types to pass.

// MaxSuggestedTypeBytes limits the length of the --types value that a note suggests, so that the note is never
// truncated.
const MaxSuggestedTypeBytes = 600

// SuggestedType returns the type to suggest in a note. If the type's text is too long, it suggests JSON, which can
// hold the same values.
func SuggestedType(typ string) string {
	if len(typ) > MaxSuggestedTypeBytes {
		return "JSON"
	}
	return typ
}

// warnIgnoredFields reports the JSON fields that a stream has no column for, or has read as text.
func (r ReadRequest) warnIgnoredFields(fields ...textreader.IgnoredField) {
	for _, f := range fields {
		column, typ := jobspec.QuoteIdentifierIfNeeded(f.SuggestedColumn), SuggestedType(f.SuggestedType)
		switch {
		case r.OnNote == nil:
		case f.WasCoercedToText:
			r.OnNote(note.ChangedOnRead.New("column", f.SuggestedColumn, "change", fmt.Sprintf("has numbers or other values that become text, "+
				"because its type was guessed from the first records: declare it, as in --types '%s %s'", column, typ)))
		default:
			r.OnNote(note.UnknownField.New("field", f.Path, "column", column, "type", typ))
		}
	}
}

// warnNewHeaderColumns reports the columns that appear only in a stream's later CSV files.
func (r ReadRequest) warnNewHeaderColumns(in processor.Input) {
	if !in.IsFromStream || !slices.Contains(r.ClosedColumns, "") {
		return
	}
	for _, part := range in.Parts {
		for _, name := range part.CSVHeaderNames {
			if FindColumn(in.Columns, name) == nil {
				name = protocol.Truncate(name, maxNameBytesInNote)
				r.warnIgnoredFields(textreader.IgnoredField{Path: name, SuggestedColumn: name, SuggestedType: "VARCHAR"})
			}
		}
	}
}

// reasonWithStreamHint is like FormatBadRecordReason, but adds advice if a stream reads a value that doesn't fit a
// declared type.
func reasonWithStreamHint(in processor.Input, bad textreader.BadRecord) string {
	reason := FormatBadRecordReason(bad, in.Format)
	mismatches, _ := errors.AsType[textreader.TypeMismatches](bad.Err)
	if hasAdvice := reason != bad.Err.Error(); hasAdvice || !in.IsFromStream || mismatches == nil {
		return reason
	}

	m := mismatches[0]
	fallbackType := "VARCHAR"
	if in.Format == pb.Format_FORMAT_JSON && m.ExpectedType != m.Column.Type {
		fallbackType = "JSON"
	}
	declaration := jobspec.QuoteIdentifierIfNeeded(m.Column.Name) + " " + cmp.Or(m.WiderType, fallbackType)
	return fmt.Sprintf("%s (%s reads it)", reason, note.FormatFlag("", "types", declaration))
}
