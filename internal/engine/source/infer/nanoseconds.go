package infer

import (
	"strings"

	"github.com/millrace/millrace/internal/engine/format"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Most time types hold microseconds. A column whose sample has finer digits is therefore read as TIMESTAMP_NS or as
// doubtful text, and a later value with such digits doesn't fit its column (Column.refuses_nanoseconds).

// protectNanoseconds keeps the guessed columns from dropping nanoseconds.
func (in *Input) protectNanoseconds() {
	// A stream's state is recognized by a digest that covers the columns of its tables, so those must not change.
	// Nor must the tables of an incremental job whose output already has microseconds.
	if isTableOfStream := in.TableName != "" && in.Prefixes == nil; isTableOfStream || in.GuessesDoubtfulColumns {
		return
	}

	for _, c := range in.plan.GetColumns() {
		hasNanoseconds := in.detectedColumns[c] != nil && in.detectedColumns[c].HasNanoseconds
		switch earlier := in.earlierColumnThatDropsNanoseconds(c.GetName()); {
		case !c.GetGuessed():
		case earlier != nil: // keep reading microseconds, so that the output doesn't mix two forms
			if hasNanoseconds && earlier.GetType() != "DATE" {
				in.keepEarlierType(c, earlier)
			}
		case !hasTimeType(c):
		case !hasNanoseconds:
			c.RefusesNanoseconds = true
		case c.GetType() == "TIMESTAMP", c.GetType() == "TIMESTAMP_NS":
			c.Type = "TIMESTAMP_NS"
			c.RefusesNanoseconds = true
		default:
			c.Type = "VARCHAR"
			c.TimeFormat = nil
			c.Doubtful = true
			in.detectedColumns[c].KeepTextForNanoseconds()
		}
	}
}

// earlierColumnThatDropsNanoseconds returns the named column of the job that this one continues, if that job has read
// it as a time without refusing nanoseconds. Otherwise it returns nil.
func (in *Input) earlierColumnThatDropsNanoseconds(name string) *workpb.Column {
	for _, plan := range []*workpb.Plan{in.LastRunSchema, in.PreviousPlan} {
		if c := format.FindColumn(plan.GetColumns(), name); c.GetGuessed() && hasTimeType(c) && !c.GetRefusesNanoseconds() {
			return c
		}
	}
	return nil
}

// hasTimeType reports whether a column may contain times. A DATE counts, because it can be widened to a TIMESTAMP.
func hasTimeType(c *workpb.Column) bool {
	return strings.Contains(c.GetType(), "TIME") || strings.Contains(c.GetType(), "DATE")
}
