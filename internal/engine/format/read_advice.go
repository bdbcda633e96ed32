package format

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
)

// alternativeNumberFormats are the common decimal marks and thousands separators, apart from the default.
var alternativeNumberFormats = []textreader.Dialect{
	{DecimalMark: ','}, {ThousandsSeparator: ','}, {DecimalMark: ',', ThousandsSeparator: '.'},
	{ThousandsSeparator: ' '}, {DecimalMark: ',', ThousandsSeparator: ' '}, {ThousandsSeparator: '\''}, {ThousandsSeparator: '_'},
}

// SuggestCSVFlags suggests flags that would make the given CSV values parse as numbers or as NULL. It also returns how
// many of the values the flags would fix. If table is not empty, the flags are spelled for that table.
func SuggestCSVFlags(table string, values ...string) (flags string, fixedCount int) {
	var nulls, numbers, suggestions []string
	for _, value := range values {
		parsesAsNumber := func(d textreader.Dialect) bool { return d.IsNumber(value) }
		if textreader.IsMarker(value) {
			nulls = append(nulls, value)
		} else if !parsesAsNumber(textreader.Dialect{}) && slices.ContainsFunc(alternativeNumberFormats, parsesAsNumber) {
			numbers = append(numbers, value)
		}
	}

	if len(numbers) > 0 {
		suggestions = append(suggestions, suggestNumberFlags(table, numbers))
	}
	for _, null := range slices.Compact(slices.Sorted(slices.Values(nulls))) {
		suggestions = append(suggestions, note.FormatFlag(table, "csv-null", null))
	}
	return strings.Join(suggestions, " and "), len(nulls) + len(numbers)
}

// suggestNumberFlags returns the flags for the number format that parses the most of the given numbers. For an
// ambiguous number such as 1,234, it offers both meanings of the comma.
func suggestNumberFlags(table string, numbers []string) string {
	counts := make([]int, len(alternativeNumberFormats))
	for i, d := range alternativeNumberFormats {
		for _, number := range numbers {
			if d.IsNumber(number) {
				counts[i]++
			}
		}
	}

	flags := func(d textreader.Dialect) string {
		var list []string
		if d.DecimalMark != 0 {
			list = append(list, note.FormatFlag(table, "csv-decimal", string(d.DecimalMark)))
		}
		if d.ThousandsSeparator != 0 {
			list = append(list, note.FormatFlag(table, "csv-thousands", string(d.ThousandsSeparator)))
		}
		return strings.Join(list, " ")
	}

	// The first two formats treat the comma as a decimal mark and as a thousands separator.
	best := slices.Index(counts, slices.Max(counts))
	if best == 0 && counts[1] == counts[0] {
		return flags(alternativeNumberFormats[0]) + " or " + flags(alternativeNumberFormats[1])
	}
	return flags(alternativeNumberFormats[best])
}

// explainLateDoubt names the flag for a value that was refused because it has two readings. It returns "" for other
// values.
func explainLateDoubt(m textreader.TypeMismatch) string {
	c := *m.Column
	c.KeepTextFor(m.Value)
	switch {
	case c.Doubt.Kind == textreader.CenturyDoubt && c.IsCenturyGuessed:
		return "the date would lie in the future; if that is right, use " + note.FormatFlag("", "csv-date-format", c.TimeFormat)
	case c.Doubt.Kind == textreader.SeparatorDoubt && c.Notation == textreader.UnknownNotation:
		return "the first records don't show whether the file has decimal commas; use --csv-decimal ',' if it does, or else --csv-decimal '.'"
	}
	return ""
}

// reasonWithStreamHint is like FormatBadRecordReason, but adds advice if a stream reads a value that doesn't fit a
// declared type.
func reasonWithStreamHint(in processor.Input, bad textreader.BadRecord) string {
	reason := FormatBadRecordReason(bad, in.Format)
	mismatches, _ := errors.AsType[textreader.TypeMismatches](bad.Err)
	needsJSON := mismatches != nil && strings.Contains(mismatches[0].WiderType, "JSON")
	if in.IsFromStream && needsJSON && mismatches[0].ExpectedType == "VARCHAR" {
		name := jobspec.QuoteIdentifierIfNeeded(mismatches[0].Column.Name)
		return fmt.Sprintf("%v (%s keeps values of any kind)", bad.Err, note.FormatFlag("", "types", name+" "+mismatches[0].WiderType))
	}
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
