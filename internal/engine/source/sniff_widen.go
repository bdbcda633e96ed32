package source

import (
	"cmp"
	"errors"
	"slices"
	"strings"
	"unicode/utf8"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/reader"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Widenings collects the wider column types that would make bad records valid.
type Widenings struct {
	Plan *workpb.Plan
	// Table is the name of the plan's table; empty for the job's source.
	Table string
	// Splits are the input that is being read. They provide the names of the files.
	Splits []*workpb.Split
	// List has one entry for each column that needs a wider type.
	List []*pb.Widening
}

// Add records the wider column types that would make a bad record valid. It returns false if no types would.
func (w *Widenings) Add(bad *processor.BadRecord) bool {
	misfits, _ := errors.AsType[reader.Misfits](bad.Cause)
	if len(misfits) == 0 || slices.ContainsFunc(misfits, func(m reader.Misfit) bool { return w.typeFor(m) == "" }) {
		return false
	}
	for _, m := range misfits {
		i := slices.IndexFunc(w.List, func(known *pb.Widening) bool { return known.GetColumn() == m.Column.Name })
		if i < 0 {
			i = len(w.List)
			w.List = append(w.List, &pb.Widening{Column: m.Column.Name, Guessed: m.Column.Type, Table: w.Table})
		}
		known := w.List[i]
		needed := w.typeFor(m)
		known.TimeFormat = cmp.Or(known.GetTimeFormat(), m.Format)
		if t := reader.Widen(cmp.Or(known.GetWider(), needed), needed); t != "" && t != known.GetWider() {
			known.Wider = t
			known.Value = m.Value
			known.File = w.givenName(bad.File)
		}
	}
	return true
}

// typeFor returns the type that a column needs, when the job restarts, to hold a value that didn't fit. It returns
// "" if the value stays bad in any case.
func (w *Widenings) typeFor(m reader.Misfit) string {
	c := m.Column
	switch {
	case m.Format != "": // keep the type: the restart only swaps day and month in the date format
		return c.Type
	case !c.Guessed || !utf8.ValidString(m.Value):
		return ""
	case m.Wider != "" && strings.Count(m.Wider, "JSON") == strings.Count(c.Type, "JSON"):
		return m.Wider
	// The query does more than pass this column on, so changing its type to text could change the query's answer.
	case !slices.Contains(w.Plan.GetPassedOn(), c.Name):
		return ""
	case w.Plan.GetFormat() == pb.Format_FORMAT_JSON: // use JSON rather than text, so that numbers don't become strings
		return cmp.Or(m.Wider, "JSON")
	}
	return "VARCHAR"
}

// givenName returns the name by which the user knows a file.
func (w *Widenings) givenName(path string) string {
	for _, split := range w.Splits {
		if f := split.GetSource(); f.GetPath() == path {
			return cmp.Or(f.GetName(), path)
		}
	}
	return path
}
