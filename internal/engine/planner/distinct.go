package planner

import (
	"context"
	"fmt"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/planner/derive"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// In a stream, a DISTINCT splits the steps of the first stage into two groups. The steps before the DISTINCT
// compute each row's key and time, and run on any slot. The driver then drops the duplicate rows, and runs the
// remaining steps. It drops late rows first, so that it can forget the keys of closed windows.

// deduplicated is a builder's state for a stream's DISTINCT.
type deduplicated struct {
	*derive.Distinct
	keyed  int // the number of steps that produce the rows with their keys
	before int // how many steps run before the driver drops rows
}

// keyColumns returns the two columns that hold a row's DISTINCT key and the row's window.
func (d *deduplicated) keyColumns() []*workpb.Column { return d.Columns[len(d.Columns)-2:] }

// addDistinct adds a stream's query if it is a DISTINCT over records.
func (b *builder) addDistinct(ctx context.Context, s *pb.Stage, d *derive.Derivation) (added bool, _ error) {
	if b.isOneBatch() {
		return false, nil
	}
	distinct, err := d.Distinct(ctx, b.queries, b.spec.GetFollow().GetLate().AsDuration(), b.passages)
	if err != nil || distinct == nil {
		return false, b.queryError(s, err)
	} else if b.distinct != nil {
		return false, processor.Fatal("stage %s: a stream can have only one DISTINCT: move this one to a second job", b.name)
	}
	b.unite()
	stage := b.addSQL(&workpb.SqlStep{Query: distinct.Keyed, Columns: d.BatchColumns, Result: distinct.Columns}, records(distinct.Columns))
	b.addPassage(d.Passage())
	b.distinct = &deduplicated{Distinct: distinct, keyed: len(stage.GetSteps())}
	if w := distinct.Window; w != nil {
		added := distinct.Columns[len(d.ResultColumns):]
		b.addTime(&derive.Window{
			Time: duckdb.NameList(added[:1]), In: fmt.Sprintf("%s - %d", duckdb.NameList(added[2:]), distinct.Lingers.Microseconds()),
			First: w.First, Of: w.Of, ReadsClock: w.ReadsClock,
		})
	} else {
		b.addNote(note.UnboundedDistinct.New())
	}
	b.distinct.before = len(stage.GetSteps())
	return true, b.answer(distinct.Restore, distinct.Columns, d, "")
}

// checkAfterDistinct refuses a grouping that can't follow the stream's DISTINCT. The argument w is the grouping's
// window, and may be nil.
func (b *builder) checkAfterDistinct(w *derive.Window) error {
	if b.distinct == nil {
		return nil
	}
	switch own := b.distinct.Window; {
	case w == nil && own != nil && b.spec.GetFollow().GetResults() == pb.Results_RESULTS_FINAL:
		return processor.Fatal("stage %s: after a DISTINCT with a window, group by the same window, or leave out --results final", b.name)
	case w == nil:
	case len(b.open().GetSteps()) > b.distinct.before+1:
		return processor.Fatal("stage %s: in a stream, a query with a window must directly follow the DISTINCT: move the stages between them before it", b.name)
	case b.distinct.Lingers > 0:
		if !own.SameTime(w) || w.Kind != workpb.WindowKind_WINDOW_KIND_UNSPECIFIED {
			return processor.Fatal("stage %s: after a DISTINCT with ORDER BY, group by a time_bucket of the same time, or leave out ORDER BY", b.name)
		}
	case own != nil && (own.Of != w.Of || !own.SameTime(w)):
		return processor.Fatal("stage %s: a stream has only one window: write the same one in the DISTINCT, or none", b.name)
	}
	return nil
}

// addGroupTime adds the step that computes each row's time and window, for a query that groups by window. If the
// stream has a DISTINCT, the new step goes right after the steps that compute the DISTINCT's keys, and replaces
// all later steps.
func (b *builder) addGroupTime(w *derive.Window) {
	if b.distinct == nil {
		b.addTime(w)
		return
	}
	stage := b.open()
	columns := b.flow.columns
	stage.Steps = stage.GetSteps()[:b.distinct.keyed]
	b.flow.columns = slices.Concat(columns, b.distinct.keyColumns())
	b.addTime(w)
	b.distinct.before = len(stage.GetSteps())
	b.flow.columns = columns
}

// divideAtDistinct assigns the steps after the stream's DISTINCT to the driver.
func (b *builder) divideAtDistinct(stage *workpb.StagePlan, step *workpb.StreamStep) {
	if b.distinct == nil {
		return
	}
	steps := slices.Concat(step.GetRows(), step.GetPartial())
	step.Rows = steps[:b.distinct.before]
	step.Distinct = &workpb.Distinct{Rows: steps[b.distinct.before:]}
	step.Partial = nil
	if b.groups == nil {
		step.Kept = b.distinct.keyColumns()
		step.Window = b.window
		step.Changes = true
		stage.Reason = "the first row of each key is emitted as it comes"
	} else if b.groups.Window == nil && b.window != nil {
		step.Changes = true
		stage.Reason = "groups are emitted whenever they change"
	}
}
