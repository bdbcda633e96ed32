package cli

import (
	"context"
	"io"

	"github.com/spf13/cobra"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/view"
)

func (a *app) logsCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: "logs ID", Short: "Print the standard error of a job's programs",
		Long: `Print the standard error of a job's programs. Each line starts with its worker
and batch number. If a program runs once for each file, line or value, that item
follows in brackets. Logs are kept as long as the job, even for successful
batches. Workers send new lines every second at first, and less often in long
jobs.`,
		Example: "  millrace logs k3x9a-7\n  millrace logs --follow k3x9a-7\n  millrace logs --json k3x9a-7 | jq -r 'select(.batch == \"12\").text'",
		Args:    requireOneArg(missingJobMessage),
	}

	follow := cmd.Flags().BoolP("follow", "f", false, "keep printing until the job ends")
	return a.asSingleJobCommand(cmd, func(ctx context.Context, conn *connection, args []string) error {
		return a.printJobLogs(ctx, conn, args[0], *follow)
	})
}

func (a *app) printJobLogs(ctx context.Context, conn *connection, id string, follow bool) error {
	write := view.WriteLogEntry
	if a.wantsJSON {
		write = func(to io.Writer, e *pb.LogEntry) error { return view.WriteJSONLine(to, e) }
	}

	for page, err := range conn.Logs(ctx, id, follow) {
		runHasEnded := err != nil && isLocalRun(conn.jobJournal) && api.CodeOf(err) == api.Unavailable
		if follow && runHasEnded {
			// Read the run's saved log instead. This happens only if the run had logged nothing yet, because the client
			// reconnects by itself once it has received a line.
			return a.printJobLogs(ctx, conn, id, false)
		}
		if err != nil {
			return conn.wrapRPCError(ctx, err)
		}
		for _, e := range page.GetEntries() {
			if err := write(a.stdout, e); err != nil {
				return err
			}
		}
	}
	return nil
}
