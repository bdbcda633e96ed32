package planner

import (
	"cmp"
	"context"
	"fmt"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// cursorPart names the part of a bookmark that records how far a PostgreSQL table has been read. It holds a
// workpb.Cursor.
const cursorPart = "cursor"

// nextCursor returns the range of cursor values that an incremental job reads from its PostgreSQL table.
func (p *planner) nextCursor(ctx context.Context) (*workpb.Cursor, error) {
	done := &workpb.Cursor{}
	if p.bookmark.Repeats() {
		return done, p.bookmark.Kept(ctx, cursorPart, done)
	}
	next, err := p.database.FindCursor(ctx)
	if err == nil {
		err = cmp.Or(p.checkCursorOutput(next), p.bookmark.Read(ctx, cursorPart, done))
	}
	switch {
	case err != nil:
		return nil, err
	case done.GetIdentity() == next.GetIdentity():
		next.After = done.GetUntil()
	case done.GetIdentity() != "" && !p.ifChanged(pb.IfChanged_IF_CHANGED_KEEP):
		return nil, refusal(note.OtherTable.New("name", fmt.Sprintf("%s with the cursor %s", p.database.Name(), next.GetColumn())))
	}
	hasNew, err := p.settleCursor(ctx, next)
	if err != nil {
		return nil, err
	}
	reached := proto.CloneOf(next)
	reached.After = ""
	reached.Writers = nil
	if !proto.Equal(reached, done) && (hasNew || done.GetIdentity() != "") {
		p.bookmark.Replace(cursorPart, reached)
	}
	if !hasNew {
		return nil, p.nothingNew("in " + p.database.Name())
	}
	if next.GetAfter() == "" {
		p.noteUnseenChanges(next)
	}
	p.bookmark.Keep(cursorPart, next)
	return next, nil
}

// settleCursor keeps a cursor's range from moving backwards, and reports whether the range may have new rows.
func (p *planner) settleCursor(ctx context.Context, c *workpb.Cursor) (hasNew bool, _ error) {
	if c.GetAfter() == "" || c.GetUntil() == "" {
		c.Until = cmp.Or(c.GetUntil(), c.GetAfter())
		return !c.GetSerial() || c.GetUntil() != c.GetAfter(), nil
	}
	order, err := p.database.Compare(ctx, c)
	if order < 0 {
		p.addNote(note.CursorFell.New("table", p.database.Name(), "column", c.GetColumn(), "value", c.GetAfter()))
		c.Until = c.GetAfter()
	}
	return order > 0 || !c.GetSerial(), err
}

// checkCursorOutput fails if reading the table with this cursor would put duplicate rows into the job's output.
func (p *planner) checkCursorOutput(c *workpb.Cursor) error {
	to := p.realSpec().GetSink()
	var table *pb.PostgresSink
	if to.GetPostgres() != nil {
		table = jobspec.ResolvePostgres(to.GetPostgres())
	}
	switch {
	case table.GetUrl() == p.database.URL && sqlname.Equal(table.GetTable(), p.database.Table):
		return processor.Fatal("%s is both the input and the output, so each run would read the rows of the last one: choose another output", p.database.Name())
	case !c.GetSerial() && len(table.GetKey()) == 0 && to.GetKafka().GetKey() == "":
		return processor.Fatal("the cursor %s is no serial or identity column, so a row comes again when its value changes or repeats: "+
			"write to a table or a topic with a key, as in -o 'postgres://user@host/database?table=name&key=id', or choose a serial column", c.GetColumn())
	}
	return nil
}

func (p *planner) noteUnseenChanges(c *workpb.Cursor) {
	bound := "at least the greatest so far"
	unseen := "changes that leave that column as it is, or new rows with a smaller value"
	if c.GetSerial() {
		bound = "above the greatest so far"
		unseen = "changed rows, or new rows that bring a smaller value of their own"
	}
	p.addNote(note.UnseenChanges.New("table", p.database.Name(), "column", c.GetColumn(), "range", bound, "unseen", unseen))
}
