package cli

import (
	"context"
	"errors"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/cli/jobflags"
)

const resultLong = `Wait for a job to finish, then print its result or save it to a file. You can
read the result again as long as the job is kept.

Records are printed as a table on a terminal, and as CSV in a pipe. A program's
output is passed on unchanged. If the job was submitted with the output format
lines, csv or json, its result is available in that format only.

The exit status is 1 if the job failed, was cancelled or set records aside.`

func (a *app) resultCommand() *cobra.Command {
	var options runOptions
	var file outputFile
	cmd := &cobra.Command{
		Use: "result ID", Short: "Print or save a job's result", Long: resultLong,
		Example: `  millrace result k3x9a-7
  millrace result k3x9a-7 -o result.parquet`,
		Args: exactlyOne(whichJob),
	}
	addFormatFlag(cmd, &options.format)
	cmd.Flags().StringVarP(&file.path, "output", "o", "", "write the result to this `file`, in the format of its extension")
	cmd.Flags().BoolVar(&file.overwrite, "overwrite", false, "replace the output file if it exists")
	cmd.Flags().BoolVarP(&options.quiet, "quiet", "q", false, "hide progress while waiting")
	cmd.Flags().BoolVar(&options.allowBad, "allow-bad", false, "exit with status 0 even if bad records were set aside")
	return a.connected(cmd, func(ctx context.Context, conn *connection, args []string) error {
		if file.path != "" && file.path != jobflags.Stdout {
			options.file = &file
		}
		return a.result(ctx, conn, args[0], &options)
	})
}

// result reads a result and writes it. While the job is not done it shows how
// that goes, as `submit --wait` does.
func (a *app) result(ctx context.Context, conn *connection, id string, o *runOptions) error {
	out, err := a.openOutput(ctx, nil, o.file)
	if err != nil {
		return err
	}
	defer out.close()
	form := outputForm{o.format, terminalWidth(out.to) > 0}
	job, err := conn.Get(ctx, id)
	if err != nil {
		return conn.callError(ctx, err)
	}
	if !api.Ended(job.GetState()) {
		r := &remote{job: a.jobOnCluster(conn, o), link: conn, ask: &submitOptions{}, once: !job.GetKept(), kept: job.GetKept()}
		r.form, r.out = form, out
		r.started = job.GetSubmitted().AsTime()
		return r.wait(ctx, id)
	}
	if err := a.printResult(ctx, conn, job, form, out); err != nil || isClosedPipe(out.err) {
		return err
	}
	a.jobOnCluster(conn, o).tellBad(job)
	if o.hasBad(job) {
		return &exitError{status: statusFailed}
	}
	return nil
}

func (a *app) printResult(ctx context.Context, conn *connection, job *pb.Job, form outputForm, out *output) error {
	if job.GetState() != pb.JobState_JOB_STATE_DONE {
		return a.noResult(job)
	}
	result, err := conn.Result(ctx, job.GetId())
	if err != nil {
		return conn.callError(ctx, err)
	}
	defer result.Close()
	form, err = form.of(result.Header(), out.file)
	if err != nil {
		return failed(err)
	}
	out.guard(conn, job)
	if err = form.write(result, out); err == nil {
		out.commit()
	}
	switch {
	case isClosedPipe(out.err): // the reader has enough
	case out.err != nil:
		return failed(fmt.Errorf("write the result: %w", out.err))
	case err != nil:
		return conn.callError(ctx, err)
	}
	return nil
}

// noResult tells why a job that has ended has no result, wherever that should have gone.
func (a *app) noResult(job *pb.Job) error {
	if job.GetState() == pb.JobState_JOB_STATE_CANCELLED {
		return failed(errors.New(cancelled(job.GetNotes())))
	}
	tellFailure(a.stderr, job.GetFailure(), nil)
	suggestRetry(a.stderr, job, nil)
	return &exitError{status: statusFailed}
}
