package runner

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/formats"
	"github.com/millrace/millrace/internal/jobspec"
	"github.com/millrace/millrace/internal/protocol"
	"github.com/millrace/millrace/internal/runner/output"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// A job can use the result of an earlier job as its input. The client downloads that result and uploads
// it with the new job. So the usual access rules for results apply, and the new job still works after
// the earlier result has expired.

// resultInputs returns the job's input paths and table paths that refer to results of earlier jobs,
// sorted and without duplicates.
func resultInputs(spec *pb.JobSpec) []string {
	paths := slices.AppendSeq(slices.Clone(spec.GetSource().GetFiles()), maps.Values(spec.GetTables()))
	paths = slices.DeleteFunc(paths, func(path string) bool { return !jobspec.IsResult(path) })
	slices.Sort(paths)
	return slices.Compact(paths)
}

// copyResults downloads each earlier result that the job reads (job:ID) to a file in folder, and changes
// r.spec to read these files. It returns a second spec that lists the downloaded files, for the caller to
// upload.
func (r *run) copyResults(ctx context.Context, folder string) (*pb.JobSpec, error) {
	copies := &pb.JobSpec{Source: &pb.Source{}, Tables: map[string]string{}}
	for _, name := range resultInputs(r.spec) {
		r.emitActivity(&pb.Activity{Kind: pb.ActivityKind_ACTIVITY_KIND_READING_RESULT, Inputs: []string{name}})
		path, err := r.copyResult(ctx, name, folder)
		if err != nil {
			return nil, fmt.Errorf("read %s: %w", name, err)
		}
		r.copies[path] = name
		if slices.Contains(r.spec.GetSource().GetFiles(), name) {
			copies.Source = r.spec.GetSource()
		}
		for table, file := range r.spec.GetTables() {
			if file == name {
				copies.Tables[table] = path
			}
		}
		replaceInput(r.spec, name, path)
	}
	return copies, nil
}

// copyResult downloads the result that an input of the form job:ID names. It waits for that job to end,
// writes the result to a new file in the given folder, and returns the file's path.
func (r *run) copyResult(ctx context.Context, name, folder string) (path string, err error) {
	id := strings.TrimPrefix(name, jobspec.ResultPrefix)
	var job *pb.Job
	for job, err = range r.client.Watch(ctx, id) {
		switch {
		case err != nil:
			return "", err
		case api.Ended(job.GetState()) && !api.HasResult(job):
			return "", fmt.Errorf("the job has no result, because its state is %s", jobspec.ShortName(job.GetState()))
		case !job.GetKept():
			return "", errors.New("the job keeps no result: if it writes files, give their folder as the input")
		}
	}
	result, err := r.client.Result(ctx, id)
	if err != nil {
		return "", err
	}
	defer result.Close()
	format := copyFormat(result.Header())
	path = source.CopyPath(folder, strings.TrimSuffix(name+"."+format, "."))
	file, err := createCopy(path)
	if err != nil {
		return "", err
	}
	to := output.New(file, nil)
	to.Format = format
	return path, errors.Join(to.WriteResult(job, result), file.Close())
}

// copyFormat returns the file format in which to save a downloaded result. It returns "" for lines and
// raw bytes, which are saved unchanged. Arrow records are saved as Parquet to save space, unless Parquet
// would change their column types.
func copyFormat(header *pb.ResultHeader) string {
	switch produced := header.GetFormat(); {
	case produced == pb.Format_FORMAT_ARROW && fitsParquet(protocol.ColumnsOf(header)):
		return output.Parquet
	case formats.Of(produced).HasColumns():
		return jobspec.ShortName(produced)
	}
	return ""
}

// fitsParquet reports whether the columns are known, and none is an interval. Parquet can't hold all interval
// values.
func fitsParquet(columns []*workpb.Column) bool {
	return len(columns) > 0 && !slices.ContainsFunc(columns, func(c *workpb.Column) bool {
		return c.GetType() == "" || strings.Contains(c.GetType(), "INTERVAL")
	})
}
