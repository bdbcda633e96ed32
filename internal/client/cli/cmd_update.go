package cli

import (
	"slices"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/client/cli/jobflags"
	"github.com/millrace/millrace/internal/client/journal"
)

const updateLongHelp = `Change a job on a cluster while it runs.

For a finite job, give only the ID and any of --delay, --rate, -j, --timeout,
--priority and --weight. The value 0 removes a delay, a rate, a timeout or a
limit on concurrency. No running batch is interrupted or repeated, so -j and
--timeout apply only to later batches. The batch size can't change.

For a stream, give its whole new definition, to change its query, types, output,
batch size or delay. The new job reuses the old job's state if that state is
compatible, and otherwise rereads the input. Then the old job is cancelled. No
record is lost or counted twice. To continue a failed stream unchanged, use
millrace retry.

--since 7d rereads at most seven days of input, and --since now rereads nothing.
You can also replace a job that has ended, until it expires. Failed streams
never expire. A stream that reads standard input can't be replaced.`

const updateExample = `  # Start four batches each second
  millrace update xk3fp-16 --delay 250ms

  # Remove the rate limit, and run at most 8 calls at once
  millrace update xk3fp-16 --rate 0 -j 8

  # Switch a stream to the query in job.yaml
  millrace update xk3fp-17 job.yaml

  # Switch without rereading old input
  millrace update xk3fp-17 job.yaml --since now`

func (a *app) updateCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: "update ID " + jobArgsUsage, Short: "Change a running job's limits, or replace a stream",
		Long: updateLongHelp, Example: updateExample, Args: cobra.MinimumNArgs(1),
	}

	job, o := a.addClusterJobFlags(cmd)
	job.flags.AddUpdateFlags()
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if len(args) == 1 && !job.flags.DefinesSteps() {
			return a.updateRunningJob(cmd, args[0], job.flags, o.client)
		}
		if cmd.Flags().Changed("step") {
			return usageErrorf("--step is for changing a running job's limits: leave out either --step or the job's definition")
		}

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

// updateRunningJob changes a finite job in place.
func (a *app) updateRunningJob(cmd *cobra.Command, idOrName string, flags *jobflags.Flags, client *clientOptions) error {
	var changed []string
	cmd.Flags().Visit(func(flag *pflag.Flag) {
		isForClient := slices.Contains(clientFlagNames, flag.Name) || flag.Name == "quiet" || flag.Name == "user"
		if !isForClient && cmd.InheritedFlags().Lookup(flag.Name) == nil {
			changed = append(changed, flag.Name)
		}
	})
	request, err := flags.BuildUpdateRequest(changed)
	if err != nil {
		return &exitError{exitUsage, err}
	}

	request.Id, err = a.resolveClusterJobID(cmd, idOrName)
	if err != nil {
		return err
	}
	ctx := cmd.Context()
	return a.withConnection(ctx, client, func(conn *connection) error {
		job, err := conn.Update(ctx, request)
		if err != nil {
			return conn.wrapRPCError(ctx, err)
		}
		return a.printSubmittedJob(job)
	})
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
