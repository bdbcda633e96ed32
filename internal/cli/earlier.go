package cli

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/cli/jobflags"
	sources "github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/view"
)

// The result of an earlier job becomes an upload of the new job. The client reads it as `result` does,
// so the same access rules apply, and the new job doesn't depend on how long the result is kept.

// resultsOf returns the results among a job's files and tables.
func resultsOf(spec *pb.JobSpec) []string {
	paths := slices.AppendSeq(slices.Clone(spec.GetSource().GetFiles()), maps.Values(spec.GetTables()))
	paths = slices.DeleteFunc(paths, func(path string) bool { return !jobflags.IsResult(path) })
	slices.Sort(paths)
	return slices.Compact(paths)
}

// checkResults checks that a submitted job can read the results that it names.
func checkResults(spec *pb.JobSpec, upload bool) error {
	results, files := resultsOf(spec), spec.GetSource().GetFiles()
	switch isFile := func(path string) bool { return !jobflags.IsResult(path) }; {
	case len(results) > 0 && spec.GetFollow() != nil:
		return usage("a stream can't read %s: save the result to a file with millrace result, and name that file", results[0])
	case !upload && slices.ContainsFunc(files, jobflags.IsResult) && slices.ContainsFunc(files, isFile):
		return usage("the input has both files and the result of a job: add --upload to upload the files too, or make the result a table")
	}
	return nil
}

// storeResults replaces the results among the job's files and tables with copies in folder. It returns
// a job that has only those copies.
func (r *remote) storeResults(ctx context.Context, folder string) (*pb.JobSpec, error) {
	defer r.progress.say(nil)
	copies := &pb.JobSpec{Source: &pb.Source{}, Tables: map[string]string{}}
	for _, name := range resultsOf(r.spec) {
		r.progress.say(func() string { return "waiting for the result of " + view.Plain(name) })
		path, err := r.storeResult(ctx, name, folder)
		if err != nil {
			return nil, r.link.callError(ctx, fmt.Errorf("read %s: %w", name, err))
		}
		for i, file := range r.spec.GetSource().GetFiles() {
			if file == name {
				r.spec.Source.Files[i], copies.Source = path, r.spec.GetSource()
			}
		}
		for table, file := range r.spec.GetTables() {
			if file == name {
				r.spec.Tables[table], copies.Tables[table] = path, path
			}
		}
	}
	return copies, nil
}

// storeResult waits for a job, and writes its result to a file. Records become Parquet, which is
// compressed, or Arrow if Parquet would change their types.
func (r *remote) storeResult(ctx context.Context, name, folder string) (path string, err error) {
	id := strings.TrimPrefix(name, jobflags.ResultPrefix)
	for job, err := range r.client.Watch(ctx, id) {
		switch {
		case err != nil:
			return "", err
		case api.Ended(job.GetState()) && job.GetState() != pb.JobState_JOB_STATE_DONE:
			return "", fmt.Errorf("the job has no result, because its state is %s", api.ShortName(job.GetState()))
		case !job.GetKept():
			return "", errors.New("the job keeps no result: if it writes files, give their folder as the input")
		}
	}
	result, err := r.client.Result(ctx, id)
	if err != nil {
		return "", err
	}
	defer result.Close()
	format := map[pb.Format]string{
		pb.Format_FORMAT_ARROW: "parquet", pb.Format_FORMAT_PARQUET: "parquet", pb.Format_FORMAT_CSV: "csv", pb.Format_FORMAT_JSON: "json",
	}[result.Header().GetFormat()]
	if result.Header().GetFormat() == pb.Format_FORMAT_ARROW && !fitsParquet(result.Header().GetColumns()) {
		format = "arrow"
	}
	path = sources.CopyPath(folder, strings.TrimSuffix(name+"."+format, "."))
	if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
		return "", err
	}
	file, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return "", err
	}
	err = outputForm{format: format}.write(result, &output{to: file})
	return path, errors.Join(err, file.Close())
}

// arrowOnly matches the types that Parquet would change, among them arrays of a fixed length.
var arrowOnly = regexp.MustCompile(`INTERVAL|TIME_NS|TIMESTAMP_M?S|\[\d`)

// fitsParquet reports whether the columns are known, and have no type that only Arrow keeps.
func fitsParquet(columns []*pb.Column) bool {
	return len(columns) > 0 && !slices.ContainsFunc(columns, func(c *pb.Column) bool {
		return c.GetType() == "" || arrowOnly.MatchString(c.GetType())
	})
}
