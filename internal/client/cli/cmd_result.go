package cli

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/client/cli/jobflags"
	"github.com/millrace/millrace/internal/client/runner"
)

const resultLong = `Wait for a job to finish, then print its result or save it to a file. You can
read the result again as long as the job is kept.

Records are printed as a table on a terminal, and as CSV in a pipe. A program's
output is passed on unchanged. If the job was submitted with the output format
"lines", "csv" or "json", its result is available in that format only.

The exit status is 1 if the job failed or was cancelled. It is also 1 if any
input is unprocessed, apart from the bad records that --max-bad allows.`

func (a *app) resultCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: "result ID", Short: "Print or save a job's result", Long: resultLong,
		Example: `  millrace result k3x9a-7
  millrace result k3x9a-7 -o result.parquet`,
		Args: exactlyOne(whichJob),
	}
	o := &reportOptions{}
	addFormatFlag(cmd, &o.format)
	cmd.Flags().StringVarP(&o.file, outputFlag, "o", "", "write the result to this `file`, in the format of its extension")
	cmd.Flags().BoolVar(&o.overwrite, "overwrite", false, "replace the output file if it exists")
	a.addReportFlags(cmd, o)
	return a.onJob(cmd, func(ctx context.Context, conn *connection, args []string) error {
		if o.file == jobflags.Stdout {
			o.file = ""
		}
		return a.result(ctx, conn, args[0], o)
	})
}

// result waits for a job to end, and writes the job's result to standard output or the --output file.
// It also prints a summary if it had to wait for the job, or if --json is set.
func (a *app) result(ctx context.Context, conn *connection, id string, o *reportOptions) error {
	if isRun(conn.journal) && isLive(conn.journal.GetJob()) {
		return failed(fmt.Errorf("job %s is running, and its result goes to its own millrace run: millrace get --watch %[1]s waits for it", id))
	}
	r, err := a.newReporter(ctx, conn, nil, o)
	if err != nil {
		return err
	}
	defer r.close()
	if err := r.openOutput(ctx); err != nil {
		return err
	}
	return r.finish(runner.Follow(ctx, conn.Client, id, r.runnerOptions()), func() error {
		if api.Ended(r.first.GetState()) && !a.json {
			r.printProblems()
			return nil
		}
		return r.printOutcome()
	})
}
