package postgres

import (
	"context"
	"fmt"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/connectorspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/connectors/postgres/pg"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// An incremental job reads the rows whose cursor column lies between Cursor.After, which the previous run reached, and
// Cursor.Until, the greatest value now. A serial cursor reads each row once. A time cursor also sees updates, but reads
// all rows from After on, including some that were read before, so its output must upsert by key.
//
// A saved position normally has only Until. If a run finds that the column has fallen below it, the run saves the range
// of that fall instead, from After down to Until. Later runs then fail too, even if new rows have passed After by then,
// and a run that accepts the fall continues from Until.

// planCursorRange returns the range of cursor values that an incremental job reads, and records the job's progress in
// the listing. A later plan of the same job gets the range of the first.
func (in *tableSource) planCursorRange(ctx context.Context, r connector.ListRequest, listing *connector.Listing) (*workpb.Cursor, error) {
	previous := &workpb.Cursor{}
	if r.Increment.ReadPlannedSelection != nil {
		return previous, r.Increment.ReadPlannedSelection(previous)
	}

	next, err := in.table.CaptureCursor(ctx)
	if err != nil {
		return nil, err
	}
	if err := in.checkCursorAddsNoDuplicates(next, r.Increment.Output); err != nil {
		return nil, err
	}
	if err := r.Increment.ReadLastPosition(previous); err != nil {
		return nil, err
	}

	// The previous run's value is meaningful only for the same column of the same table.
	switch {
	case previous.GetIdentity() == next.GetIdentity():
		if previous.GetAfter() != "" && !r.Increment.Allows(pb.IfChanged_IF_CHANGED_KEEP) {
			return nil, in.fallenCursorError(previous)
		}
		next.After = previous.GetUntil()
	case previous.GetIdentity() != "" && !r.Increment.Allows(pb.IfChanged_IF_CHANGED_KEEP):
		name := fmt.Sprintf("%s with the cursor %s", in.DisplayName(), next.GetColumn())
		return nil, processor.FatalWithNote(note.OtherTable.New("name", name))
	}

	hasNew, err := in.adjustCursorRange(ctx, r, next)
	if err != nil {
		return nil, err
	}

	// Save the new position, unless it is unchanged, or this is a first run that has found nothing.
	reached := proto.CloneOf(next)
	reached.After = ""
	reached.Writers = nil
	if !proto.Equal(reached, previous) && (hasNew || previous.GetIdentity() != "") {
		listing.NextPosition = reached
	}

	if !hasNew {
		listing.NothingNewDetail = "in " + in.DisplayName()
		return next, nil
	}
	if next.GetAfter() == "" {
		r.AddNote(in.undetectableChangesNote(next))
	}
	listing.Selection = next
	return next, nil
}

// adjustCursorRange keeps a cursor's range from moving backwards, and reports whether the range may have new rows. If
// the range would begin in the future, any row may have changed unseen, so the range gets all rows. It fails if new rows
// may lie below the range, unless the user accepts that.
func (in *tableSource) adjustCursorRange(ctx context.Context, r connector.ListRequest, c *workpb.Cursor) (hasNew bool, _ error) {
	if c.GetAfter() == "" {
		// In the first run, only an empty table with a serial cursor is known to have no new rows.
		return !c.GetSerial() || c.GetUntil() != "", nil
	}
	trend, err := in.table.QueryCursorTrend(ctx, c)
	switch trend {
	case pg.CursorInFuture:
		r.AddNote(note.CursorAhead.New("name", in.DisplayName(), "column", c.GetColumn(), "value", c.GetAfter()))
		c.After = ""
	case pg.CursorDecreased:
		if !r.Increment.Allows(pb.IfChanged_IF_CHANGED_KEEP) {
			c.Writers = nil
			if err := r.Increment.AmendLastPosition(c); err != nil {
				return false, err
			}
			return false, in.fallenCursorError(c)
		}
		c.After = c.GetUntil() // continue from the greatest value that is left
	case pg.CursorUnchanged:
		c.Until = c.GetAfter()
	}
	return trend == pg.CursorAdvanced || !c.GetSerial(), err
}

func (in *tableSource) fallenCursorError(fall *workpb.Cursor) error {
	return processor.Fatal("earlier runs have read %s up to %s = %s, but it has since had only smaller values, so new rows "+
		"could be missed: if the database was restored from a backup, choose another output, or rebuild this one with --overwrite; "+
		"if rows were only deleted, add --if-changed keep once", in.DisplayName(), fall.GetColumn(), fall.GetAfter())
}

// checkCursorAddsNoDuplicates fails if reading the table with this cursor would put duplicate rows into the job's
// output.
func (in *tableSource) checkCursorAddsNoDuplicates(c *workpb.Cursor, to *pb.Sink) error {
	var table *pb.PostgresSink
	if to.GetPostgres() != nil {
		table = pg.ResolveSinkURL(to.GetPostgres())
	}
	switch {
	case table.GetUrl() == in.URL && pg.ParseTableName(table.GetTable()).MayNameSameTable(pg.ParseTableName(in.Table)):
		return processor.Fatal("%s is both the input and the output, so each run would read the rows of the last one: choose another output",
			in.DisplayName())
	case !c.GetSerial() && !connectorspec.TraitsForSink(to).UpsertsByKey:
		return processor.Fatal("the cursor %s is no serial or identity column, so a row comes again when its value changes or repeats: "+
			"write to a table or a topic with a key, as in -o 'postgres://user@host/database?table=name&key=id', or choose a serial column", c.GetColumn())
	}
	return nil
}

// undetectableChangesNote returns the note that says which changes a cursor can't see.
func (in *tableSource) undetectableChangesNote(c *workpb.Cursor) *pb.Note {
	bound := "at least the greatest so far that is not in the future"
	unseen := "changes that leave that column as it is, or new rows with a smaller value"
	if c.GetSerial() {
		bound = "above the greatest so far"
		unseen = "changed rows, or new rows that bring a smaller value of their own"
	}
	return note.UnseenChanges.New("table", in.DisplayName(), "column", c.GetColumn(), "range", bound, "unseen", unseen)
}
