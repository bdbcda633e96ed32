package cli

import (
	"context"

	"github.com/spf13/cobra"
)

func (a *app) removeCommand() *cobra.Command {
	return a.jobCommand("rm", "Remove ended jobs and their stored results",
		"Remove ended jobs and their stored results. Their output files are kept.",
		"  millrace rm k3x9a-7\n  millrace list --json |\n    jq -r '.jobs[] | select(.state == \"JOB_STATE_FAILED\") |\n      select(.has_earlier_result | not).id' |\n    xargs millrace rm",
		func(ctx context.Context, conn *connection, id string) error {
			if err := conn.Remove(ctx, id); err != nil {
				return err
			}
			if a.json {
				return a.printJSONLine(map[string]any{"id": id, "removed": true})
			}
			return a.print("%s removed\n", id)
		})
}
