package lakehouse

import (
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/connectorspec"
	"github.com/millrace/millrace/internal/contract/drivers"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func init() {
	drivers.MarkLinked(drivers.Lakehouse)
	connector.Register(&connector.Connector{
		Kind:                connectorspec.Kind{Name: "Delta Lake and Iceberg"},
		OpenSource:          openSource,
		BookmarkSectionName: "snapshot",
		NewSink:             newSink,
		DetectTableFormat:   detectOutputFormat,
	})
	source.RegisterDeletedRowsReader(readDeletedRows)
}

// newSink implements connector.Connector.NewSink. It returns nil if the job's output is not a table.
func newSink(env connector.Env, job *workpb.JobContext) sink.Sink {
	if plannedOutputFormat(job) == pb.Format_FORMAT_UNSPECIFIED {
		return nil
	}
	return NewTableSink(env.Roots, env.Network, job)
}
