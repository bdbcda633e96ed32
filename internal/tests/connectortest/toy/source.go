package toy

import (
	"context"
	"errors"
	"io/fs"
	"maps"
	"strconv"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"
	"google.golang.org/protobuf/types/known/structpb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file reads a toy table in two steps. During planning, List describes the rows to read as one fragment. The
// coordinator cuts that fragment into splits, and a worker then calls readSplit for each of them.

// The planner gets the columns, and the batches have the schema. The two must agree.
var (
	tableColumns = []*workpb.Column{{Name: "id", Type: "BIGINT"}, {Name: "name", Type: "VARCHAR"}}
	arrowSchema  = arrow.NewSchema([]arrow.Field{
		{Name: "id", Type: arrow.PrimitiveTypes.Int64, Nullable: true},
		{Name: "name", Type: arrow.BinaryTypes.String, Nullable: true},
	}, nil)
)

// estimatedRowBytes estimates the size of a row.
const estimatedRowBytes = 20

// openSource implements connector.Connector.OpenSource.
func openSource(_ context.Context, env connector.Env, src *pb.Source) (connector.Source, error) {
	return table{env.Roots, pathFromURL(src.GetFiles()[0])}, nil
}

// Traits implements connector.Source.
func (t table) Traits() connector.Traits {
	return connector.Traits{DisplayName: "the table " + t.path, Layout: connector.LayoutRecords}
}

// List implements connector.Source. It lists the rows [from, to) as one fragment, whose Private is from.
func (t table) List(_ context.Context, r connector.ListRequest) (*connector.Listing, error) {
	c, err := t.load()
	if errors.Is(err, fs.ErrNotExist) {
		return nil, processor.Fatal("the table %s doesn't exist", t.path)
	} else if err != nil {
		return nil, err
	}

	l := &connector.Listing{Format: pb.Format_FORMAT_ARROW, Columns: tableColumns}
	from, to := int64(0), int64(len(c.Rows))
	if r.Increment != nil {
		from, to, err = t.planIncrement(r.Increment, c, l)
	}
	if from < to {
		private := strconv.AppendInt(nil, from, 10)
		l.Fragments = append(l.Fragments, connector.NewRecordsFragment(t.path, to-from, (to-from)*estimatedRowBytes, private))
	}
	return l, err
}

// planIncrement returns the range of rows that an incremental job reads, and records the job's progress in listing.
func (t table) planIncrement(
	increment *connector.IncrementalRequest, c *tableContent, listing *connector.Listing,
) (from, to int64, _ error) {
	if t.isSameFileAs(increment.Output.GetUrl().GetUrl()) {
		return 0, 0, processor.Fatal("the table %s is both the input and the output: choose another output", t.path)
	}
	// A later run may name another table with the same bookmark, so each table has its own cursor. A table that was
	// created again is another table.
	name := t.path + " " + c.ID
	count := int64(len(c.Rows))
	cursors := &structpb.Struct{}
	if err := increment.ReadLastPosition(cursors); err != nil {
		return 0, 0, err
	}

	from = int64(cursors.Fields[name].GetNumberValue())
	if from > count {
		return 0, 0, processor.Fatal("the table %s has fewer rows than earlier runs have read", t.path)
	}

	// A job that is planned again ends where its first plan did.
	end := &wrapperspb.Int64Value{}
	if increment.ReadPlannedSelection == nil {
		end.Value = count
	} else if err := increment.ReadPlannedSelection(end); err != nil {
		return 0, 0, err
	}

	if from == end.Value {
		listing.NothingNewDetail = "in " + t.Traits().DisplayName
	}
	moved := map[string]*structpb.Value{}
	maps.Copy(moved, cursors.Fields)
	moved[name] = structpb.NewNumberValue(float64(end.Value))
	listing.NextPosition = &structpb.Struct{Fields: moved}
	listing.Selection = end
	return from, end.Value, nil
}

// readSplit implements connector.Connector.ReadRecords. A connector with large tables would yield many batches.
func readSplit(_ context.Context, env connector.Env, r source.ReadRequest) processor.Records {
	return func(yield func(arrow.RecordBatch, error) bool) {
		rows, err := loadSplitRows(env, r)
		if err != nil {
			yield(nil, err)
			return
		}
		batch := toRecordBatch(rows)
		defer batch.Release()
		yield(batch, nil)
	}
}

// loadSplitRows returns a split's rows. The split may be forged, so the path comes from the job's source, and the range
// is checked.
func loadSplitRows(env connector.Env, r source.ReadRequest) ([]row, error) {
	t := table{env.Roots, pathFromURL(r.Source.GetFiles()[0])}
	c, err := t.load()
	if err != nil {
		return nil, err
	}

	first, err := strconv.ParseInt(string(r.Split.GetSource().GetPrivate()), 10, 64)
	from := first + r.Split.GetFrom()
	to := first + r.Split.GetTo()
	if err != nil || from < 0 || from > to {
		return nil, processor.ForgedPlanError("it names no rows of a toy table")
	}
	if to > int64(len(c.Rows)) {
		return nil, processor.InputMissing("the table %s has lost rows", t.path)
	}
	return c.Rows[from:to], nil
}

// toRecordBatch converts rows to Arrow. The caller releases the batch.
func toRecordBatch(rows []row) arrow.RecordBatch {
	b := array.NewRecordBuilder(memory.DefaultAllocator, arrowSchema)
	defer b.Release()
	for _, r := range rows {
		if r.ID == nil {
			b.Field(0).AppendNull()
		} else {
			b.Field(0).(*array.Int64Builder).Append(*r.ID)
		}
		if r.Name == nil {
			b.Field(1).AppendNull()
		} else {
			b.Field(1).(*array.StringBuilder).Append(*r.Name)
		}
	}
	return b.NewRecordBatch()
}
