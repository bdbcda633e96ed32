package infer

import (
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// ForGrownStream returns the input of a running stream whose columns have grown. It infers nothing: the format and
// the dialect come from the stream's plan, and folders are its columns that come from the names of folders.
func ForGrownStream(r Request, running *workpb.Plan, columns, folders []*workpb.Column) (*Input, error) {
	in := &Input{Request: r}
	in.plan = proto.CloneOf(&workpb.Plan{Format: running.GetFormat(), Csv: running.GetCsv(), Columns: columns})
	in.plan.Fragments = source.EmptyTableFragments()
	in.sniffResult = &source.SniffResult{Format: running.GetFormat(), Columns: in.plan.Columns}
	if r.Source.GetKafka() != nil {
		in.listing.MessageSample = &connector.MessageSample{IsPartial: true}
	}

	in.columns = slices.Clone(in.plan.Columns)
	if err := in.addFilenameColumn(); err != nil {
		return nil, err
	}
	for _, c := range folders {
		partition := &workpb.Column{Name: c.GetName(), Type: c.GetType()}
		in.partitionColumns = append(in.partitionColumns, partition)
		if at := slices.Index(in.columns, format.FindColumn(in.columns, c.GetName()+format.OverriddenColumnSuffix)); at >= 0 {
			in.columns[at] = partition
		} else if format.FindColumn(in.columns, c.GetName()) == nil { // otherwise the files have gained that column
			in.columns = append(in.columns, partition)
		}
	}
	return in, nil
}
