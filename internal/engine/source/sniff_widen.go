package source

import (
	"cmp"
	"errors"
	"slices"
	"strings"
	"unicode/utf8"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// WideningCollector collects the wider column types that would make bad records valid. Types are inferred from a
// sample, so a later value may not fit, such as 1.5 in a BIGINT column. The job then restarts with the wider types.
type WideningCollector struct {
	Plan *workpb.Plan
	// TableName is the name of the plan's table; empty for the job's source.
	TableName string
	// Splits are the input that is being read. They provide the names of the files.
	Splits []*workpb.Split
	// Widenings has one entry for each column that needs a wider type.
	Widenings []*pb.Widening
}

// TryWidenFor records the wider column types that would make a bad record valid. It returns false if no types would.
func (w *WideningCollector) TryWidenFor(bad *processor.BadRecord) bool {
	mismatches, _ := errors.AsType[textreader.TypeMismatches](bad.Cause)
	if len(mismatches) == 0 || slices.ContainsFunc(mismatches, func(m textreader.TypeMismatch) bool { return w.requiredType(m) == "" }) {
		return false
	}

	for _, m := range mismatches {
		i := slices.IndexFunc(w.Widenings, func(known *pb.Widening) bool { return known.GetColumn() == m.Column.Name })
		if i < 0 {
			i = len(w.Widenings)
			w.Widenings = append(w.Widenings, &pb.Widening{Column: m.Column.Name, Guessed: m.Column.Type, Table: w.TableName})
		}

		known := w.Widenings[i]
		needed := w.requiredType(m)
		if t := textreader.WidenTypes(cmp.Or(known.GetWider(), needed), needed); t != "" && t != known.GetWider() {
			known.Wider = t
			known.Value = m.Value
			known.File = w.userFacingPath(bad.File)
		}
	}
	return true
}

// requiredType returns the type that a column needs, when the job restarts, to hold a value that didn't fit. It returns
// "" if the value stays bad in any case.
func (w *WideningCollector) requiredType(m textreader.TypeMismatch) string {
	c := m.Column
	switch {
	case !c.IsTypeInferred || !utf8.ValidString(m.Value):
		return ""
	// Accept a wider type that turns no further part of the column into JSON, such as DOUBLE for BIGINT.
	case m.WiderType != "" && strings.Count(m.WiderType, "JSON") == strings.Count(c.Type, "JSON"):
		return m.WiderType
	// The query does more than pass this column on, so changing its type to text could change the query's result.
	case !slices.Contains(w.Plan.GetPassedOn(), c.Name):
		return ""
	case w.Plan.GetFormat() == pb.Format_FORMAT_JSON: // use JSON rather than text, so that numbers don't become strings
		return cmp.Or(m.WiderType, "JSON")
	}
	return "VARCHAR"
}

// userFacingPath returns the name by which the user knows a file.
func (w *WideningCollector) userFacingPath(path string) string {
	for _, split := range w.Splits {
		if f := split.GetSource(); f.GetPath() == path {
			return cmp.Or(f.GetName(), path)
		}
	}
	return path
}
