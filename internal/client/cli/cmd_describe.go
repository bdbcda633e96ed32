package cli

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"os"
	"regexp"
	"slices"

	"github.com/spf13/cobra"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/cli/describe"
	"github.com/millrace/millrace/internal/client/cli/jobflags"
	"github.com/millrace/millrace/internal/client/runner/output"
	"github.com/millrace/millrace/internal/client/view"
	"github.com/millrace/millrace/internal/engine/connector"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

const describeLong = `Show how Millrace reads an input: its format, its CSV dialect, and its columns
with their types. The command prints these immediately, and then reads all
records to summarize each column: NULLs, distinct values, minimum, maximum, mean
and standard deviation. In a large input, the number of distinct values is an
estimate.

The input can be files, folders, patterns, a Delta or Iceberg table, or - for
standard input. As in millrace run, all files are read as a single table.`

const describeExample = `  # Describe a file, or all files of a folder
  millrace describe orders.csv
  millrace describe logs/

  # Override the detected NULL value and a column's type
  millrace describe orders.csv --csv-null NA --types 'zip VARCHAR'

  # List the columns that have NULLs
  millrace describe --json orders.csv | jq '.columns[] | select(.nulls > 0)'`

// plainWord matches an argument that may be a job's ID or name, and is no pattern or URL.
var plainWord = regexp.MustCompile(`^\w[\w -]*$`)

func (a *app) describeCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: "describe (file, folder or pattern)…", Short: "Show the format and the columns of files, with a summary",
		Long: describeLong, Example: describeExample,
		Args: oneOrMore("which files? Name files, folders or patterns, or - for standard input"),
	}
	job := &newJob{flags: jobflags.AddInput(cmd)}
	o := addResourceFlags(cmd)
	addOutcomeFlags(cmd, &job.report)
	groupFlags(cmd, allRunGroups())
	cmd.RunE = func(cmd *cobra.Command, args []string) (err error) {
		if _, err := os.Lstat(args[0]); err != nil && plainWord.MatchString(args[0]) {
			return failed(fmt.Errorf("%s: no such file or folder; describe is for files: for a job, use millrace get, and for workers, millrace workers", args[0]))
		}
		job.Job, err = job.flags.ParseInput(args)
		if err != nil {
			return &exitError{statusUsage, err}
		}
		return a.describe(cmd.Context(), job, o)
	}
	return cmd
}

// describe runs `millrace describe`. It plans the query `FROM input`, and prints what the plan says about the
// input. Then it runs the job with a different query, which summarizes the columns.
func (a *app) describe(ctx context.Context, job *newJob, o *runOptions) error {
	r, err := a.newReporter(ctx, nil, job.Spec, &job.report)
	if err != nil {
		return err
	}
	defer r.close()
	var result bytes.Buffer
	r.out = output.New(&result, nil)
	r.out.Format = output.JSON
	output.SetJobFormat(job.Spec, pb.Format_FORMAT_JSON)

	var input *describe.Input
	o.Revise = func(explained *workpb.ExplainJobResponse) error {
		size, err := inputBytes(ctx, job.Spec, explained)
		if err != nil {
			return err
		}
		input = describe.New(explained, job.Spec.GetSource(), size)
		job.Spec.Stages[0].Processor = &pb.Stage_Sql{Sql: input.Query()}
		job.Spec.Batch = &pb.Batching{Bytes: input.BatchBytes(o.Slots)}
		if a.json {
			return nil
		}
		return input.WriteHead(r.stdoutAboveBar())
	}
	return r.finish(a.runHere(ctx, r, job, o), func() error {
		r.printProblems()
		if r.summary.GetError() != "" {
			return nil
		}
		if err := input.AddSummary(result.Bytes()); err != nil {
			return failed(err)
		}
		return r.printDescription(input)
	})
}

// inputBytes returns the total size of a planned job's input files. If the plan lists only some of the files,
// inputBytes lists the input again.
func inputBytes(ctx context.Context, spec *pb.JobSpec, explained *workpb.ExplainJobResponse) (size int64, err error) {
	files := explained.GetPlan().GetFragments()
	if int64(len(files)) < explained.GetFragments() {
		files, err = connector.Env{}.List(ctx, spec.GetSource(), spec.GetTimeZone())
	}
	for _, file := range files {
		size += file.GetSizeBytes()
	}
	return size, err
}

// stdoutAboveBar returns a writer for standard output that doesn't collide with the progress bar.
func (r *reporter) stdoutAboveBar() io.Writer {
	if r.bar.enabled && terminalWidth(r.app.stdout) > 0 {
		return r.bar
	}
	return r.app.stdout
}

// printDescription prints the summary of the input's columns, after the job that computes it has finished. With
// --json, it prints the whole description.
func (r *reporter) printDescription(input *describe.Input) error {
	a := r.app
	if a.json {
		return a.printJSON(input)
	}
	if err := input.WriteSummary(a.stdout, terminalWidth(a.stdout)); err != nil || r.options.quiet {
		return err
	}
	job := r.summary.GetJob()
	job.Notes = slices.DeleteFunc(job.Notes, func(n *pb.Note) bool { return slices.Contains(input.Notes, n.GetText()) })
	_, err := fmt.Fprint(a.stderr, view.Summary(r.summary))
	return err
}
