package cli

import (
	"github.com/spf13/cobra"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/client/journal"
)

const updateLongHelp = `Replace a streaming job, to change its query, types, output or batch size. The
new job reuses the old job's state if that state is compatible, and otherwise
rereads the input. Then the old job is cancelled. No record is lost or counted
twice. To continue a failed stream unchanged, use millrace retry.

--since 7d rereads at most seven days of input, and --since now rereads nothing.
You can also replace a job that has ended, until it expires. Failed streams
never expire. A stream that reads standard input can't be replaced.`

const updateExample = `  # Switch to the query in job.yaml
  millrace update xk3fp-17 job.yaml

  # Switch without rereading old input
  millrace update xk3fp-17 job.yaml --since now`

func (a *app) updateCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: "update ID " + jobArgsUsage, Short: "Replace a streaming job with a new version",
		Long: updateLongHelp, Example: updateExample, Args: cobra.MinimumNArgs(1),
	}

	job, o := a.addClusterJobFlags(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		id, err := a.resolveClusterJobID(cmd, args[0])
		if err != nil {
			return err
		}
		o.SubmitOptions = append(o.SubmitOptions, api.Replacing(id))
		o.isUpdate = true
		return a.submitJob(cmd.Context(), job, args[1:], o)
	}
	return cmd
}

// resolveClusterJobID is jobLocator.resolveJobID for a command that works only on a cluster's jobs.
func (a *app) resolveClusterJobID(cmd *cobra.Command, idOrName string) (string, error) {
	locator, err := a.openJobLocator(cmd.Context(), cmd)
	if err != nil {
		return "", err
	}
	defer locator.close()

	locator.hasServerFlag = true // ignore local runs
	// The journals are needed only to look up a job by its key, so carry on without them if they can't be opened.
	locator.journals, _ = journal.OpenExisting(cmd.Context(), "")
	return locator.resolveJobID(cmd.Context(), idOrName)
}
