// Package files is the connector for files in folders, buckets and archives, and for the records that are embedded in a
// job's spec. It decides which files a job reads, and which of them are new since the job's bookmark. It leaves
// listing, reading and writing to the packages source, infer, stream/sources and sink, which other connectors use too.
package files

import (
	"github.com/millrace/millrace/internal/contract/connectorspec"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/sink"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func init() {
	connector.Register(&connector.Connector{
		Kind:                    connectorspec.Kind{Name: "files"},
		IsFallback:              true,
		OpenSource:              openSource,
		BookmarkSectionName:     "files",
		CheckSelectionUnchanged: checkSelectionUnchanged,
		NewSink:                 newSink,
	})
}

func newSink(env connector.Env, job *workpb.JobContext) sink.Sink {
	if job.GetSpec().GetSink().GetFiles() == nil {
		return nil
	}
	return sink.NewOutputFolder(env.Roots, job)
}
