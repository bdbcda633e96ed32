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
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/reader"
)

// Unlike a finite job, a stream can't restart with different columns. So the notes in this file tell the user
// which --types to pass.

// MaxAdvisedBytes limits the length of the --types value that a note suggests, so that the note is never
// truncated.
const MaxAdvisedBytes = 600

// AdvisedType returns the type to suggest in a note. If the type's text is too long, it suggests JSON, which can
// hold the same values.
func AdvisedType(typ string) string {
	if len(typ) > MaxAdvisedBytes {
		return "JSON"
	}
	return typ
}

// noteIgnored reports the JSON fields that a stream has no column for, or has read as text.
func (r Request) noteIgnored(fields ...reader.Ignored) {
	for _, f := range fields {
		column, typ := jobspec.SQLName(f.Column), AdvisedType(f.Type)
		switch {
		case r.Note == nil:
		case f.AsText:
			r.Note(note.ChangedOnRead.New("column", f.Column, "change", fmt.Sprintf("has numbers or other values that become text, "+
				"because its type was guessed from the first records: declare it, as in --types '%s %s'", column, typ)))
		default:
			r.Note(note.UnknownField.New("field", f.Path, "column", column, "type", typ))
		}
	}
}

// noteNewHeaders reports the columns that appear only in a stream's later CSV files.
func (r Request) noteNewHeaders(in processor.Input) {
	if !in.Follows || !slices.Contains(r.Members, "") {
		return
	}
	for _, part := range in.Parts {
		for _, name := range part.Fields {
			if Find(in.Columns, name) == nil {
				name = protocol.Clip(name, notedNameBytes)
				r.noteIgnored(reader.Ignored{Path: name, Column: name, Type: "VARCHAR"})
			}
		}
	}
}

// reasonIn is like Reason, but adds advice if a stream reads a value that doesn't fit a declared type.
func reasonIn(in processor.Input, bad reader.Bad) string {
	reason := Reason(bad, in.Format)
	misfits, _ := errors.AsType[reader.Misfits](bad.Err)
	if hasAdvice := reason != bad.Err.Error(); hasAdvice || !in.Follows || misfits == nil {
		return reason
	}
	m := misfits[0]
	text := "VARCHAR"
	if in.Format == pb.Format_FORMAT_JSON && m.Type != m.Column.Type {
		text = "JSON"
	}
	return fmt.Sprintf("%s (%s reads it)", reason, note.Flag("", "types", jobspec.SQLName(m.Column.Name)+" "+cmp.Or(m.Wider, text)))
}
