package cli

import (
	"strings"

	"github.com/spf13/cobra"

	"github.com/millrace/millrace/internal/engine/sink"
)

const finishCommitLongHelp = `Finish the commit of a job that was killed while moving its files into the
output folder. Until the commit is finished, Millrace refuses to read the
folder. Afterwards the folder contains the job's complete result. However, if
any staged files were lost, the folder is left with its previous contents.

The next job that writes to the folder also finishes the commit automatically.
This command is safe to use while jobs are running. It needs no cluster, and
accesses the folder with your own credentials.`

func (a *app) finishCommitCommand() *cobra.Command {
	return &cobra.Command{
		Use: "finish FOLDER", Short: "Finish an interrupted commit to an output folder", Long: finishCommitLongHelp,
		Example: "  millrace admin finish s3://lake/orders",
		Args:    requireOneArg("which folder? Give the output folder of the interrupted job"),
		RunE: func(cmd *cobra.Command, args []string) error {
			jobs, err := sink.FinishCommits(cmd.Context(), args[0])
			switch {
			case err != nil:
				return err
			case a.wantsJSON:
				return a.printJSONLine(map[string]any{"folder": args[0], "finished": append([]string{}, jobs...)})
			case len(jobs) == 0:
				return a.printf("no commit to %s is left to finish\n", args[0])
			}
			return a.printf("%s now has the whole result of job %s\n", args[0], strings.Join(jobs, " and "))
		},
	}
}
