package format

import (
	"cmp"
	"errors"
	"fmt"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/reader"
	"github.com/millrace/millrace/internal/jobspec"
	"github.com/millrace/millrace/internal/note"
	"github.com/millrace/millrace/internal/protocol"
)

// A stream can't start again with other columns, as a job that ends does. So it names the --types that would.

// MaxAdvisedBytes limits the value of --types in a note, so that the note is never clipped.
const MaxAdvisedBytes = 600

// AdvisedType returns a type for a note. JSON takes the place of one that is too long, and holds the same values.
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

// noteNewHeaders does the same for the columns that only a stream's later CSV files have.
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

// reasonIn is Reason, but in a stream it also has advice for a value that doesn't fit a declared type.
func reasonIn(in processor.Input, bad reader.Bad) string {
	reason := Reason(bad, in.Format)
	misfits, _ := errors.AsType[reader.Misfits](bad.Err)
	if hasAdvice := reason != bad.Err.Error(); hasAdvice || !in.Follows || misfits == nil {
		return reason
	}
	m, text := misfits[0], "VARCHAR"
	if in.Format == pb.Format_FORMAT_JSON && m.Type != m.Column.Type {
		text = "JSON"
	}
	return fmt.Sprintf("%s (%s reads it)", reason, note.Flag("", "types", jobspec.SQLName(m.Column.Name)+" "+cmp.Or(m.Wider, text)))
}
