package cli

import (
	"context"
	"fmt"
	"os"

	"github.com/spf13/cobra"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/client/cli/jobflags"
	"github.com/millrace/millrace/internal/client/runner"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
)

const resultLongHelp = `Wait for a job to finish, then print its result or save it to a file. You can
read the result again as long as the job is kept.

Records are printed as a table on a terminal, and as CSV in a pipe. A program's
output is passed on unchanged. If the job was submitted with the output format
"lines", "csv" or "json", its result is available in that format only.

A stream's results are printed as they are committed, until the stream ends.
They stay until somebody confirms them, and the stream waits while 1 GiB is
unconfirmed. With --confirm, the command confirms what it has printed, which
deletes it, so that the next command continues after it.

If the job writes to a folder, a table or a topic, there is nothing to print.
The command then says where the output goes, and waits for the job.

The exit status is 1 if the job failed or was cancelled. It is also 1 if any
input is unprocessed, apart from the bad records that --max-bad allows.`

func (a *app) resultCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: "result ID", Short: "Print or save a job's result", Long: resultLongHelp,
		Example: `  millrace result k3x9a-7
  millrace result k3x9a-7 -o result.parquet
  millrace result my-stream --confirm >> results.csv`,
		Args: requireOneArg(missingJobMessage),
	}

	o := &reportOptions{}
	addOutputFormatFlag(cmd, &o.outputFormat)
	cmd.Flags().StringVarP(&o.outputFile, outputFlag, "o", "", "write the result to this `file`, in the format of its extension")
	cmd.Flags().BoolVar(&o.overwrite, "overwrite", false, "replace the output file if it exists")
	cmd.Flags().BoolVar(&o.confirmsResults, "confirm", false, "delete a stream's results once they are printed, so that the next reader continues after them")
	a.addReportFlags(cmd, o)

	return a.asSingleJobCommand(cmd, func(ctx context.Context, conn *connection, args []string) error {
		if o.outputFile == jobflags.StdoutPath {
			o.outputFile = ""
		}
		return a.fetchJobResult(ctx, conn, args[0], o)
	})
}

// fetchJobResult waits for a job to end, and writes the job's result to standard output or the --output file,
// unless the job has a sink. It also prints a summary if it had to wait for the job, or if --json is set.
func (a *app) fetchJobResult(ctx context.Context, conn *connection, id string, o *reportOptions) error {
	sinkName, isStream, err := conn.fetchSinkName(ctx, id)
	if err != nil {
		return conn.wrapRPCError(ctx, err)
	}
	savesFile := o.outputFile != "" && o.outputFile != os.DevNull
	switch {
	case sinkName != "" && (savesFile || o.outputFormat != ""):
		return usageErrorf("the output of job %s goes to %s, so this command can't save or convert it: leave out --output and --output-format", id, sinkName)
	case isStream && savesFile: // the file would appear only at the end, which may never come
		return usageErrorf("job %s is a stream, which has no complete result to save as %s: redirect standard output", id, o.outputFile)
	case sinkName == "" && isLocalRun(conn.jobJournal) && isUnfinished(conn.jobJournal.GetJob()):
		return failureError(fmt.Errorf("job %s is running, and its result goes to its own millrace run: millrace get --watch %[1]s waits for it", id))
	}

	r, err := a.newJobReporter(ctx, conn, nil, o)
	if err != nil {
		return err
	}
	defer r.close()
	if sinkName != "" {
		r.emitNote(note.ClientNotice.New("message", fmt.Sprintf("the output of job %s goes to %s", id, sinkName)))
	} else if err := r.openOutput(ctx); err != nil {
		return err
	} else if err := r.resultWriter.CheckStreamFormat(); err != nil && isStream {
		return r.withExitStatus(err)
	}

	options := r.runnerOptions()
	options.KeepsStreamResults = !o.confirmsResults
	return r.finishReport(runner.Watch(ctx, conn.Client, id, options), func() error {
		if hadAlreadyEnded := api.Ended(r.firstJobStatus.GetState()); hadAlreadyEnded && !a.wantsJSON {
			r.printFailureAndBadRecords()
			return nil
		}
		return r.printOutcome()
	})
}

// fetchSinkName returns the name of the folder, table or topic to which a job writes, or "" if its result goes to a
// client. It also reports whether the job is a stream. Neither ever changes, so stale reads are enough. However, they
// don't prove that a job is unknown.
func (conn *connection) fetchSinkName(ctx context.Context, id string) (name string, isStream bool, _ error) {
	if isLocalRun(conn.jobJournal) && conn.jobJournal.GetFolder() != "" {
		// Unlike the path in the spec, this one is absolute.
		return location.Redacted(conn.jobJournal.GetFolder()), conn.jobJournal.GetJob().GetFollows(), nil
	}

	job, err := conn.AllowStale().Get(ctx, id)
	if job.GetKept() || api.CodeOf(err) == api.NotFound {
		return "", job.GetFollows(), nil
	}
	if err != nil {
		return "", false, err
	}

	// Only a job's details contain its spec.
	response, err := conn.Inspect(ctx, &pb.InspectRequest{Jobs: []string{id}})
	if err != nil || len(response.GetJobs()) == 0 {
		return "", job.GetFollows(), err
	}
	return jobspec.OutputDisplayName(response.GetJobs()[0].GetSpec().GetSink()), job.GetFollows(), nil
}
