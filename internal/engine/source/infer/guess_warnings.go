package infer

import (
	"strconv"
	"strings"

	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A sample sometimes supports more than one dialect: a first line may be a header or a record. Detection picks one, and
// records the alternative. This file turns these alternatives into notes that show the guess, and name the flag that
// overrides it.

// warnGuess adds a note about an ambiguous guess. The values alternate between the names and the values of the note's
// parameters.
func (in *Input) warnGuess(kind *note.Kind, values ...string) {
	in.FileOptions.OnNote(kind.New(append(values, "table", in.FileOptions.TableNameForHints)...))
}

// formatFlag returns the text of a command-line flag that sets a format option for the input.
func (in *Input) formatFlag(name, value string) string {
	return note.FormatFlag(in.FileOptions.TableNameForHints, name, value)
}

// formatTypesFlag returns the flag that declares a column's type.
func (in *Input) formatTypesFlag(c *workpb.Column, typ string) string {
	return in.formatFlag("types", jobspec.QuoteIdentifierIfNeeded(c.GetName())+" "+typ)
}

// warnAmbiguousDialect adds a note if the guess of the preamble, the delimiter or the header is ambiguous. It reports
// only the first ambiguous guess, because each guess depends on the previous ones.
func (ci *csvSchemaInferrer) warnAmbiguousDialect() {
	t := ci.detectedTable
	reference := ci.samples[ci.detectedTable.HeaderSampleIndex]
	name := ci.fragmentName(reference.fragmentIndex)

	if t.AlternativeSkipLines > 0 {
		ci.warnGuess(note.GuessedNoPreamble, "file", name, "lines", strconv.Itoa(t.AlternativeSkipLines))
		return
	}

	if t.AlternativeDelimiter != "" {
		guess := note.GuessedDelimiter
		if len(ci.plan.GetColumns()) == 1 {
			guess = note.GuessedOneColumn
		}
		other := strings.Trim(strconv.Quote(t.AlternativeDelimiter), `"`)
		if t.AlternativeDelimiter == textreader.WhitespaceDelimiter {
			other = "whitespace"
		}
		ci.warnGuess(guess, "file", name, "delimiter", strconv.Quote(t.Delimiter), "other", t.AlternativeDelimiter, "other_name", other)
		return
	}

	switch {
	case t.IsHeaderUncertain && t.Header:
		ci.warnGuess(note.GuessedHeader, "file", name)
	case t.IsHeaderUncertain:
		ci.warnGuess(note.GuessedNoHeader, "file", name)
	}
}
