package planner

import (
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/planner/derive"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A stream's watermark is taken at the first step where the records' time can be computed, which may be before a
// filter. Otherwise a window would close only when a later record passes that filter. The query that reads the
// time at this early step is called a probe.

// addPassage records that a stream's latest step passes column values through unchanged.
func (b *builder) addPassage(p derive.Passage) {
	if b.spec.GetFollow() != nil {
		b.passages = append(b.passages, p)
		b.passageSteps = append(b.passageSteps, len(b.current.GetSteps())-1)
	}
}

// keptPassage describes which columns pass unchanged through a Python function that filters its records, or sets
// one of their columns.
func keptPassage(o *pb.PythonOptions, columns []*workpb.Column) derive.Passage {
	kept := slices.DeleteFunc(slices.Clone(columns), func(c *workpb.Column) bool { return sqlname.Equal(c.GetName(), o.GetColumn()) })
	return derive.Passage{Query: "SELECT " + duckdb.NameList(kept) + " FROM batch", Columns: columns, Filters: o.GetFilter()}
}

// probeAt returns the query that reads the records' time before any step can drop them. It returns nil if the time
// of the final rows is just as good for the watermark.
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

// tried wraps a time expression so that it gives NULL instead of an error for an invalid time. Such a record must
// not fail here, because a later filter may drop it. The lambda keeps DuckDB from moving repeated parts of the
// expression out of TRY.
func tried(time string) string { return "list_transform([0], lambda __unused: TRY(" + time + "))[1]" }

// forgiving returns a query's window, changed to tolerate invalid times if the query's filter may drop such
// records. A record with an invalid time that passes the filter still fails in the partial query.
func forgiving(d *derive.Derivation) *derive.Window {
	w := *d.Groups.Window // copy, because d may be shared
	if w.Computed && d.Filters && keepsPartials(d) {
		w.Time = tried(w.Time)
		w.In = tried(w.In)
	}
	return &w
}
