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

// noteIgnored reports the JSON fields that a stream has no column for.
func (r Request) noteIgnored(fields ...reader.Ignored) {
	for _, f := range fields {
		if r.Note != nil {
			r.Note(note.UnknownField.New("field", f.Path, "column", jobspec.SQLName(f.Column), "type", AdvisedType(f.Type)))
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
