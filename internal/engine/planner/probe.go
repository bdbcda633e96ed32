package planner

import (
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/planner/derive"
	"github.com/millrace/millrace/internal/sqlname"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// A stream's watermark follows the records at the first point where the window's time exists. Otherwise a window
// behind a filter would close only when a later record passes that filter. A probe reads the time there.

// addPassage notes that a stream's latest step passes on values of its records.
func (b *builder) addPassage(p derive.Passage) {
	if b.spec.GetFollow() != nil {
		b.passages, b.passageSteps = append(b.passages, p), append(b.passageSteps, len(b.current.GetSteps())-1)
	}
}

// keptPassage describes a Python function that filters its records, or sets one of their columns.
func keptPassage(o *pb.PythonOptions, columns []*workpb.Column) derive.Passage {
	kept := slices.DeleteFunc(slices.Clone(columns), func(c *workpb.Column) bool { return sqlname.Equal(c.GetName(), o.GetColumn()) })
	return derive.Passage{Query: "SELECT " + duckdb.NameList(kept) + " FROM batch", Columns: columns, Filters: o.GetFilter()}
}

// probeAt returns the probe for a window's time; nil if the time of the rows is as good.
func (b *builder) probeAt(first derive.FirstTime) *workpb.TimeProbe {
	if !first.Needed {
		return nil
	}
	step := &workpb.SqlStep{
		Query:   "SELECT " + tried(first.Time) + " AS time FROM batch",
		Columns: b.passages[first.Stage].Columns, Result: []*workpb.Column{{Name: "time", Type: "BIGINT"}},
	}
	return &workpb.TimeProbe{After: uint32(b.passageSteps[first.Stage]), Step: &workpb.Step{Processor: &workpb.Step_Sql{Sql: step}}}
}

// tried returns an expression that is NULL where a time fails, since a later filter may drop such records. Without
// the lambda, DuckDB moves repeated parts of the expression out of TRY.
func tried(time string) string { return "list_transform([0], lambda __unused: TRY(" + time + "))[1]" }

// forgiving returns the window of a query whose filter may drop the records without a valid time. If such a record
// passes the filter, it fails in the partial query.
func forgiving(d *derive.Derivation) *derive.Window {
	w := *d.Groups.Window // d may be shared
	if w.Computed && d.Filters && keepsPartials(d) {
		w.Time, w.In = tried(w.Time), tried(w.In)
	}
	return &w
}
