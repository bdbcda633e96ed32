package postgres

import (
	"context"

	"github.com/apache/arrow-go/v18/arrow"
	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/access/netpolicy"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/connectors/postgres/pg"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// tableSource is a table, a view or a query that a job reads. Each read would see a different snapshot, so it has one
// fragment, whose Private is a workpb.PostgresRead.
type tableSource struct {
	pg.Input
	networkRules *netpolicy.Rules
	table        *pg.Table // already closed; nil before List
}

// openSource implements connector.Connector.OpenSource.
func openSource(_ context.Context, env connector.Env, src *pb.Source) (connector.Source, error) {
	return &tableSource{Input: pg.ParseInput(src.GetFiles()[0]), networkRules: env.Network}, nil
}

// Traits implements connector.Source.
func (in *tableSource) Traits() connector.Traits {
	return connector.Traits{
		DisplayName: in.DisplayName(), Layout: connector.LayoutRecords, IsNonRepeatable: true, IsStatic: in.CursorColumn == "",
	}
}

// List implements connector.Source.
func (in *tableSource) List(ctx context.Context, r connector.ListRequest) (_ *connector.Listing, err error) {
	in.table, err = pg.Open(ctx, in.networkRules, in.Input)
	if err != nil {
		return nil, err
	}
	defer in.table.Close()

	listing := &connector.Listing{Format: pb.Format_FORMAT_ARROW, Columns: in.table.Columns(), TextFallbacksByColumn: map[string]string{}}
	for i, c := range listing.Columns {
		if change := in.table.ExplainTextFallback(i); change != "" {
			listing.TextFallbacksByColumn[c.GetName()] = change
		}
	}
	if warning, err := in.table.DetectRowSecurity(ctx); err != nil {
		return nil, err
	} else if warning != nil {
		r.AddNote(warning)
	}

	wanted := &workpb.PostgresRead{}
	if r.Increment != nil {
		wanted.Cursor, err = in.planCursorRange(ctx, r, listing)
	} else if in.CursorColumn != "" {
		r.AddNote(note.NewPlanDetail("the cursor only counts for the input of --incremental, so all rows are read"))
	}
	if err != nil {
		return nil, err
	}
	if !wanted.GetCursor().GetSerial() {
		listing.RowVersionColumn = wanted.GetCursor().GetColumn()
	}
	listing.Fragments = in.newSingleFragment(wanted, in.table.EstimateBytes(ctx))
	return listing, nil
}

// newSingleFragment returns the table's only fragment.
func (in *tableSource) newSingleFragment(wanted *workpb.PostgresRead, bytes int64) []*workpb.Fragment {
	private, _ := proto.MarshalOptions{Deterministic: true}.Marshal(wanted) // can't fail: its texts come from checked names and from SQL
	f := connector.NewRecordsFragment(in.DisplayName(), 1, bytes, private)
	f.Whole = true
	f.Records = -1
	return []*workpb.Fragment{f}
}

// unmarshalReadSpec returns the rows and columns that a fragment asks for.
func unmarshalReadSpec(f *workpb.Fragment) (*workpb.PostgresRead, error) {
	wanted := &workpb.PostgresRead{}
	if err := proto.Unmarshal(f.GetPrivate(), wanted); err != nil {
		return nil, processor.ForgedPlanError("it reads PostgreSQL in an unknown way")
	}
	return wanted, nil
}

// Filter implements connector.PushdownSource. It makes the database select the query's columns and rows.
func (in *tableSource) Filter(fragments []*workpb.Fragment, filter connector.Pushdown) []*workpb.Fragment {
	wanted, err := unmarshalReadSpec(fragments[0])
	if err != nil || filter.Selection.GetRows() == nil {
		return fragments
	}
	wanted.Selection = filter.Selection
	return in.newSingleFragment(wanted, fragments[0].GetSizeBytes())
}

// Explain implements connector.Explainer.
func (in *tableSource) Explain(fragments []*workpb.Fragment) string {
	wanted, _ := unmarshalReadSpec(fragments[0]) // can't fail: this process has made the fragment
	return "PostgreSQL runs " + protocol.Truncate(in.table.FormatReadQuery(wanted), 1000)
}

// readRecords implements connector.Connector.ReadRecords. Each call reads a new snapshot. The table comes from the
// job's spec, and package pg checks the split's columns and conditions against it.
func readRecords(ctx context.Context, env connector.Env, r source.ReadRequest) processor.Records {
	return func(yield func(arrow.RecordBatch, error) bool) {
		wanted, err := unmarshalReadSpec(r.Split.GetSource())
		if err != nil {
			yield(nil, err)
			return
		}
		t, err := pg.Open(ctx, env.Network, pg.ParseInput(r.Source.GetFiles()[0]))
		if err != nil {
			yield(nil, err)
			return
		}
		defer t.Close()
		t.Read(ctx, r.Columns, r.TimeZone, wanted, r.Note)(yield)
	}
}
