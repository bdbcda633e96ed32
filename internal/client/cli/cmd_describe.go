package cli

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"os"
	"regexp"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/cli/describe"
	"github.com/millrace/millrace/internal/client/cli/jobflags"
	"github.com/millrace/millrace/internal/client/runner/output"
	"github.com/millrace/millrace/internal/client/view"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/format"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

const describeLongHelp = `Show how Millrace reads an input: its format, its CSV dialect, and its columns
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

// jobNamePattern matches an argument that may be a job's ID or name, and is no pattern or URL.
var jobNamePattern = regexp.MustCompile(`^\w[\w -]*$`)

func (a *app) describeCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: "describe (file, folder or pattern)…", Short: "Show the format and the columns of files, with a summary",
		Long: describeLongHelp, Example: describeExample,
		Args: requireAtLeastOneArg("which files? Name files, folders or patterns, or - for standard input"),
	}

	job := &commandLineJob{flags: jobflags.AddInputFlags(cmd)}
	o := addResourceFlags(cmd)
	addOutcomeFlags(cmd, &job.report)
	setHelpFlagGroups(cmd, allRunFlagGroups())

	cmd.RunE = func(cmd *cobra.Command, args []string) (err error) {
		if _, err := os.Lstat(args[0]); err != nil && jobNamePattern.MatchString(args[0]) {
			return failureError(fmt.Errorf("%s: no such file or folder; describe is for files: for a job, use millrace get, and for workers, millrace workers", args[0]))
		}

		job.Job, err = job.flags.ParseInput(args)
		if err != nil {
			return &exitError{exitUsage, err}
		}
		return a.describeInput(cmd.Context(), job, o)
	}
	return cmd
}

// describeInput runs `millrace describe` in two phases. First it plans the query `FROM input`, and prints the format
// and columns that the planner has detected. Because the columns are now known, it can then replace the query with one
// that summarizes them, and run the job.
func (a *app) describeInput(ctx context.Context, job *commandLineJob, o *runOptions) error {
	r, err := a.newJobReporter(ctx, nil, job.Spec, &job.report)
	if err != nil {
		return err
	}
	defer r.close()

	// The summary query's result is parsed below instead of printed, so collect it as JSON.
	var result bytes.Buffer
	r.resultWriter = output.New(&result, nil)
	r.resultWriter.Format = output.JSON
	output.SetJobFormat(job.Spec, pb.Format_FORMAT_JSON)

	var input *describe.Input
	o.ReviseAfterPlanning = func(explained *workpb.ExplainJobResponse) error {
		size, err := totalInputBytes(ctx, job.Spec, explained)
		if err != nil {
			return err
		}
		input = describe.New(explained, job.Spec.GetSource(), size)
		job.Spec.Stages[0].Processor = &pb.Stage_Sql{Sql: input.SummaryQuery()}
		job.Spec.Batch = &pb.Batching{Bytes: input.SummaryBatchBytes(o.Slots)}
		if a.wantsJSON {
			return nil
		}
		return input.WriteFormatAndColumns(r.stdoutAboveBar())
	}

	return r.finishReport(a.executeInProcess(ctx, r, job, o), func() error {
		r.printFailureAndBadRecords()
		if r.summary.GetError() != "" {
			return nil
		}
		if err := input.AddSummary(result.Bytes()); err != nil {
			return failureError(err)
		}
		return r.printInputSummary(input)
	})
}

// totalInputBytes returns the total size of a planned job's input files. If the plan lists only some of the files,
// totalInputBytes lists the input again.
func totalInputBytes(ctx context.Context, spec *pb.JobSpec, explained *workpb.ExplainJobResponse) (size int64, err error) {
	files := explained.GetPlan().GetFragments()
	if int64(len(files)) < explained.GetFragments() {
		files, err = connector.Env{}.ListFragments(ctx, spec.GetSource(), spec.GetTimeZone())
	}
	for _, file := range files {
		size += file.GetSizeBytes()
	}
	return size, err
}

// stdoutAboveBar returns a writer for standard output that doesn't collide with the progress bar.
func (r *jobReporter) stdoutAboveBar() io.Writer {
	if r.bar.enabled && terminalWidth(r.app.stdout) > 0 {
		return r.bar
	}
	return r.app.stdout
}

// printInputSummary prints the summary of the input's columns, after the job that computes it has finished. With
// --json, it prints the whole description.
func (r *jobReporter) printInputSummary(input *describe.Input) error {
	a := r.app
	if a.wantsJSON {
		for _, c := range input.Columns {
			if c.Summary != nil && c.Min != nil && strings.HasPrefix(c.Type, "TIMESTAMP") {
				*c.Min, *c.Max = format.TimestampTextForJSON(*c.Min), format.TimestampTextForJSON(*c.Max)
			}
		}
		return a.printJSON(input)
	}
	if err := input.WriteSummary(a.stdout, terminalWidth(a.stdout)); err != nil || r.options.quiet {
		return err
	}

	job := r.summary.GetJob()
	// Don't repeat the notes that were already printed with the format.
	job.Notes = slices.DeleteFunc(job.Notes, func(n *pb.Note) bool { return slices.Contains(input.Notes, n.GetText()) })
	_, err := fmt.Fprint(a.stderr, view.FormatSummary(r.summary))
	return err
}
