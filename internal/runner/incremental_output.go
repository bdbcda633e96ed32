package runner

import (
	"context"
	"fmt"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/sink/target"
	"github.com/millrace/millrace/internal/jobspec"
	"github.com/millrace/millrace/internal/runner/history"
	"github.com/millrace/millrace/internal/runner/journal"
	workpb "github.com/millrace/millrace/internal/workv1"
)

func overwrites(to *pb.Sink) bool {
	return jobspec.IfExistsOf(to) == pb.IfExists_IF_EXISTS_OVERWRITE
}

// withMode returns a copy of a sink that overwrites, or else appends.
func withMode(to *pb.Sink, overwrite bool) *pb.Sink {
	to = proto.CloneOf(to)
	mode := pb.IfExists_IF_EXISTS_APPEND
	if overwrite {
		mode = pb.IfExists_IF_EXISTS_OVERWRITE
	}
	if files := to.GetFiles(); files != nil {
		files.IfExists = mode
	}
	if table := to.GetPostgres(); table != nil {
		table.IfExists = mode
	}
	return to
}

// targetOf returns the destination of a job's output, or nil for standard output. The output may be empty.
func targetOf(job history.Job, out history.Output) sink.Target {
	spec := &pb.JobSpec{Sink: decode[pb.Sink](job.Sink)}
	return target.Staging(nil, nil, &workpb.JobContext{
		JobId: job.Name, Writer: job.Original(), Spec: spec, Plan: decode[workpb.Plan](out.Plan), Repair: workpb.Repair(out.Repair),
	})
}

// replaceable returns the test for the output files that the job may replace: those of its changed inputs.
func (j *incrementalJob) replaceable(in *jobInput) func(name string) bool {
	names := map[string]bool{}
	if pattern := decode[pb.Sink](j.Sink).GetFiles().GetName(); pattern != "" {
		for _, f := range in.files() {
			names[sink.NameOf(pattern, in.Definition.InputFolder, f.Path)] = j.journal.MayReplace(f)
		}
	}
	return func(name string) bool { return names[name] }
}

// saveOutput is the job's last step. It keeps the commit list for the journal's entry, which can follow only
// when the job is done.
func (j *incrementalJob) saveOutput(ctx context.Context, job *workpb.JobContext, list *workpb.CommitList) error {
	if _, err := j.savedOutput(ctx); err == nil { // the step is repeated
		return nil
	}
	out := history.Output{Plan: encode(job.GetPlan()), List: encode(list), Repair: int32(job.GetRepair()), Number: j.outputs}
	return journal.Put(ctx, j.store, j.folder+outputSuffix+j.Name, out)
}

func (j *incrementalJob) savedOutput(ctx context.Context) (out history.Output, err error) {
	err = journal.Get(ctx, j.store, j.folder+outputSuffix+j.Name, &out)
	return out, err
}

// earlierCommits returns the commits of the job and of its earlier retries whose files the output should hold,
// and the number of all.
func (j *incrementalJob) earlierCommits(ctx context.Context) (commits []*workpb.Commit, all int, _ error) {
	outputs, lastWhole := map[string]history.Output{}, 0
	for object, err := range j.store.List(ctx, j.folder+outputSuffix, "") {
		var out history.Output
		if err == nil {
			err = journal.Get(ctx, j.store, object.Name, &out)
		}
		if err != nil {
			return nil, 0, err
		}
		outputs[strings.TrimPrefix(object.Name, j.folder+outputSuffix)] = out
		if workpb.Repair(out.Repair) == workpb.Repair_REPAIR_REPLACE {
			lastWhole = max(lastWhole, out.Number)
		}
	}
	for name, out := range outputs {
		if files := decode[workpb.CommitList](out.List).GetFiles(); out.Number >= lastWhole && len(files) > 0 {
			commits = append(commits, &workpb.Commit{JobId: name, Files: int64(len(files))})
		}
	}
	return commits, len(outputs), nil
}

// placeOutput puts a committed job's output in place.
func placeOutput(ctx context.Context, job history.Job, out history.Output) (err error) {
	if to := targetOf(job, out); to != nil {
		err = sink.Deliver(ctx, to, decode[workpb.CommitList](out.List))
	}
	if err != nil {
		return &unplacedError{job.Name, err}
	}
	return nil
}

// unplacedError means that a committed job's output is not in place.
type unplacedError struct {
	job   string
	cause error
}

func (e *unplacedError) Error() string {
	return fmt.Sprintf("the run %s is committed, but its output is not in place yet: %v\n"+
		"Fix the cause, and run again. If the staged output was deleted, "+startOver, e.job, e.cause)
}

// removeStaging removes the staging area of a job that has ended.
func removeStaging(ctx context.Context, job history.Job, placed bool) error {
	switch to := targetOf(job, history.Output{}); {
	case to == nil:
		return nil
	case placed:
		return sink.Release(ctx, to)
	default:
		return to.Discard(ctx)
	}
}

// countOutput makes the summary describe the files of this commit. The counters of a retry include earlier ones.
func (j *incrementalJob) countOutput(out history.Output) {
	if to := decode[pb.Sink](j.Sink).GetFiles(); to != nil {
		j.summary.Output = &pb.SavedOutput{Path: to.GetFolder()}
		for _, file := range decode[workpb.CommitList](out.List).GetFiles() {
			j.summary.Output.Files++
			j.summary.Output.Bytes += file.GetBytes()
		}
	}
}
