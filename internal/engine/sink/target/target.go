// Package target chooses the sink.Target that a job asks for. It is apart from package sink, which the targets import.
package target

import (
	"github.com/millrace/millrace/internal/engine/network"
	"github.com/millrace/millrace/internal/engine/roots"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/sink/postgres"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// Of returns a job's folder or table, within a worker's roots and addresses. It returns nil if the job has no
// commit, because it is a stream or its client reads the result.
func Of(r *roots.Roots, rules *network.Rules, job *workpb.JobContext) sink.Target {
	switch spec := job.GetSpec(); {
	case spec.GetFollow() != nil:
	case spec.GetSink().GetFiles() != nil:
		return sink.In(r, job)
	case spec.GetSink().GetPostgres() != nil:
		return postgres.NewTable(rules, job)
	}
	return nil
}
