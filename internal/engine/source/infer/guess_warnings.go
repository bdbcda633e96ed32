package infer

import (
	"fmt"
	"strconv"
	"strings"

	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A sample sometimes supports more than one interpretation: 03/04/2026 may be in March or in April, and a first line
// may be a header or a record. Detection picks one, and records the alternative. This file turns these alternatives
// into notes that show the guess, and name the flag that overrides it.

// maxTypeWarnings limits how many notes about the types of individual columns a plan gets.
const maxTypeWarnings = 3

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

// warnAmbiguousColumns adds notes about ambiguous guesses for the detected columns, unless the job's options already
// remove the doubt.
func (in *Input) warnAmbiguousColumns() {
	ambiguousCount := 0
	warnedOrder := false
	warnedCentury := false
	for _, c := range in.plan.GetColumns() {
		detected := in.detectedColumns[c]
		if detected == nil {
			continue
		}

		keepsGuessedType := c.GetGuessed() && c.GetType() == detected.Type
		if detected.Ambiguity.Evidence != "" && keepsGuessedType {
			ambiguousCount++
			if ambiguousCount <= maxTypeWarnings {
				guess := note.GuessedType
				if c.GetType() == "VARCHAR" && detected.Ambiguity.AlternativeType == "DOUBLE" {
					guess = note.GuessedText
				}
				in.warnGuess(guess, "type", format.RecordExcerpt([]byte(c.GetType()), maxExcerptBytes), "column", jobspec.QuoteIdentifierIfNeeded(c.GetName()),
					"has", detected.Ambiguity.Evidence, "other", detected.Ambiguity.AlternativeType)
			}
		}

		// Warn about each kind of date problem only once, because one flag fixes all columns.
		if detected.ExampleDate != "" && c.GetTimeFormat() != "" && c.GetType() != "VARCHAR" {
			if !warnedOrder {
				warnedOrder = in.warnGuessedDateOrder(c, detected.ExampleDate)
			}
			if !warnedCentury {
				warnedCentury = in.warnGuessedCentury(c, detected.ExampleDate)
			}
		}
	}

	if ambiguousCount > maxTypeWarnings {
		in.warnGuess(note.GuessedMoreTypes, "columns", note.FormatCount(int64(ambiguousCount-maxTypeWarnings), "more column"))
	}
}

// warnGuessedDateOrder adds a note that the order of day and month was guessed, with an example date from the column.
// It returns false if there is no doubt. Dates with dots are not ambiguous, because the countries that use them put the
// day first.
func (in *Input) warnGuessedDateOrder(c *workpb.Column, date string) bool {
	guessed := c.GetTimeFormat()
	swapped := textreader.SwapDayAndMonth(c.GetTimeFormat())
	// The order makes no difference for a date such as 01/01/2026, provided that no unseen dates can follow.
	isOrderIrrelevant := in.isFullySampled && !in.IsStream && textreader.ToISODate(date, guessed) == textreader.ToISODate(date, swapped)
	if !c.GetOrderGuessed() || isOrderIrrelevant || strings.HasPrefix(guessed, "%d.") {
		return false
	}
	in.warnGuessedDate(note.GuessedDateOrder, c, date, swapped)
	return true
}

// warnGuessedCentury adds a note if a column's years have only two digits. It returns false if they have four.
func (in *Input) warnGuessedCentury(c *workpb.Column, date string) bool {
	timeFormat := c.GetTimeFormat()
	if !strings.Contains(timeFormat, "%y") {
		return false
	}
	in.warnGuessedDate(note.GuessedCentury, c, date, timeFormat)
	return true
}

// warnGuessedDate adds a note that shows how a column's date is interpreted, and suggests another format.
func (in *Input) warnGuessedDate(kind *note.Kind, c *workpb.Column, date, suggested string) {
	in.warnGuess(kind, "value", fmt.Sprintf("%.60q", date), "column", jobspec.QuoteIdentifierIfNeeded(c.GetName()),
		"date", textreader.ToISODate(date, c.GetTimeFormat()), "unit", protocol.DateOrTimestamp(suggested), "format", suggested)
}
