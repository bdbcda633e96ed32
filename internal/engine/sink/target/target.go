// Package target chooses the sink that a job asks for. It is separate from package sink to avoid an import cycle.
package target

import (
	"cmp"
	"context"
	"fmt"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/bookmark"
	"github.com/millrace/millrace/internal/engine/network"
	"github.com/millrace/millrace/internal/engine/roots"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/sink/postgres"
	"github.com/millrace/millrace/internal/engine/sink/table"
	"github.com/millrace/millrace/internal/engine/sink/topic"
	"github.com/millrace/millrace/internal/engine/sink/webhook"
	"github.com/millrace/millrace/internal/store"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// Of returns a job's sink, within a worker's roots and addresses; nil if the result goes to the client.
func Of(r *roots.Roots, rules *network.Rules, job *workpb.JobContext) sink.Sink {
	ends := job.GetSpec().GetFollow() == nil
	switch to := job.GetSpec().GetSink(); {
	case table.Known(job) != pb.Format_FORMAT_UNSPECIFIED:
		return table.New(r, rules, job)
	case to.GetFiles() != nil:
		return sink.In(r, job)
	case to.GetPostgres() != nil:
		return postgres.NewTable(rules, job)
	case to.GetKafka() != nil:
		return &topic.Kafka{Network: rules, To: to.GetKafka(), Job: senderOf(job), Bookmark: prefixOf(job), Ends: ends}
	case to.GetWebhook() != nil:
		return &webhook.Webhook{Network: rules, To: to.GetWebhook(), Name: cmp.Or(job.GetSpec().GetName(), job.GetJobId()), Job: senderOf(job), Ends: ends}
	}
	return nil
}

// Staging returns a job's sink if the job stages its result there. It is nil for a stream.
func Staging(r *roots.Roots, rules *network.Rules, job *workpb.JobContext) sink.Target {
	if to, stages := Of(r, rules, job).(sink.Target); stages && job.GetSpec().GetFollow() == nil {
		return to
	}
	return nil
}

// Discard removes what an ended job has staged, if anything. If the job has no plan, Discard allows for the output
// folder being a Delta table.
func Discard(ctx context.Context, r *roots.Roots, rules *network.Rules, job *workpb.JobContext) error {
	to := Staging(r, rules, job)
	if to == nil {
		return nil
	}
	if _, isFolder := to.(sink.FileTarget); isFolder && job.GetPlan().GetFileEncoding() == nil && table.Detect(ctx, r, job.GetSpec().GetSink()) != 0 {
		to = table.New(r, rules, job)
	}
	return to.Discard(ctx)
}

// Bookmarks returns the bookmarks of a store, whose outputs lie within a worker's roots and addresses.
func Bookmarks(r *roots.Roots, rules *network.Rules, s store.Store) sink.Bookmarks {
	return sink.Bookmarks{Store: s, SinkOf: func(job *workpb.JobContext) sink.Sink { return Of(r, rules, job) }}
}

// prefixOf returns the bookmark.Prefix of an incremental job, or "".
func prefixOf(job *workpb.JobContext) string {
	if spec := job.GetSpec(); spec.GetIncremental() && spec.GetFollow() == nil {
		return bookmark.Prefix(spec.GetBookmark())
	}
	return ""
}

// senderOf returns the name under which a job's mark is stored. A stream has one mark, and a finite job has one
// mark per result.
func senderOf(job *workpb.JobContext) string {
	switch {
	case job.GetSpec().GetFollow() != nil:
		return sink.WriterOf(job)
	case prefixOf(job) != "":
		return prefixOf(job)
	case job.GetRepair() != workpb.Repair_REPAIR_UNSPECIFIED: // a run that lost the end of its log plans the same retry again
		return fmt.Sprintf("%s-retry-%d", job.GetJobId(), job.GetRetry())
	}
	return job.GetJobId() + "-" + job.GetPlan().GetSinkMarker() // job IDs alone can repeat over the years
}
