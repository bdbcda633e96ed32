// Package target chooses the sink that a job asks for. It is separate from package sink to avoid an import cycle.
package target

import (
	"cmp"
	"context"
	"fmt"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/network"
	"github.com/millrace/millrace/internal/engine/roots"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/sink/postgres"
	"github.com/millrace/millrace/internal/engine/sink/table"
	"github.com/millrace/millrace/internal/engine/sink/topic"
	"github.com/millrace/millrace/internal/engine/sink/webhook"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bookmark"
	"github.com/millrace/millrace/internal/storage/store"
)

// Of returns a job's sink, or nil if the result goes to the client. The sink is confined to the worker's data
// roots and network rules.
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
		return &webhook.Webhook{
			Network: rules,
			To:      to.GetWebhook(),
			Name:    cmp.Or(job.GetSpec().GetName(), job.GetJobId()),
			Job:     senderOf(job),
			Ends:    ends,
		}
	}
	return nil
}

// Staging returns a job's sink if that sink has a staging area, and otherwise nil. It always returns nil for a
// stream.
func Staging(r *roots.Roots, rules *network.Rules, job *workpb.JobContext) sink.Target {
	if to, stages := Of(r, rules, job).(sink.Target); stages && job.GetSpec().GetFollow() == nil {
		return to
	}
	return nil
}

// Discard removes any output that an ended job has staged. If the job has no plan, its output folder may or may
// not be a Delta table, so Discard handles both cases.
func Discard(ctx context.Context, r *roots.Roots, rules *network.Rules, job *workpb.JobContext) error {
	to := Staging(r, rules, job)
	if to == nil {
		return nil
	}
	if _, isFolder := to.(sink.FileTarget); isFolder && job.GetPlan().GetFileEncoding() == nil &&
		table.Detect(ctx, r, job.GetSpec().GetSink()) != 0 {
		to = table.New(r, rules, job)
	}
	return to.Discard(ctx)
}

// Bookmarks returns the sink.Bookmarks for a store. Access to the bookmarks' outputs is confined to the worker's
// data roots and network rules.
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

// senderOf returns the name under which a job's progress mark is stored. All jobs of a stream share one mark, and
// so do all jobs of a bookmark. Any other job has a separate mark for each result that it sends.
func senderOf(job *workpb.JobContext) string {
	switch {
	case job.GetSpec().GetFollow() != nil:
		return sink.WriterOf(job)
	case prefixOf(job) != "":
		return prefixOf(job)
	// Leave the plan's marker out: a run that has lost the end of its log plans the same retry again, and must
	// find the same mark.
	case job.GetRepair() != workpb.Repair_REPAIR_UNSPECIFIED:
		return fmt.Sprintf("%s-retry-%d", job.GetJobId(), job.GetRetry())
	}
	return job.GetJobId() + "-" + job.GetPlan().GetSinkMarker() // add the marker, because job IDs can repeat over the years
}
