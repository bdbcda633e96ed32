package cli

import (
	"time"

	"github.com/spf13/cobra"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/view"
)

// maxListed is the maximum number of jobs that a coordinator lists in one response.
const maxListed = 1000

func (a *app) listCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: "list", Short: "List jobs, newest first", Aliases: []string{"ls", "jobs"},
		Example: "  millrace list\n  millrace list --user anna --live\n  millrace list --live --json | jq -r '.jobs[].id'",
		Args:    cobra.NoArgs,
	}
	o := addClientFlags(cmd)
	limit := cmd.Flags().IntP("limit", "n", 100, "list at most `N` jobs, up to 1000")
	user := cmd.Flags().String("user", "", "list only the jobs of the user with this `name`")
	live := cmd.Flags().Bool("live", false, "list only jobs that have not ended")
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		if *limit < 1 || *limit > maxListed {
			return usage("--limit is %d, but must be from 1 to 1000", *limit)
		}
		return a.withConnection(cmd.Context(), o, func(conn *connection) error {
			jobs, err := conn.Find(cmd.Context(), &pb.ListJobsRequest{Limit: uint32(*limit), User: *user, Live: *live})
			if err != nil {
				return conn.callError(cmd.Context(), err)
			}
			if a.json {
				return a.printJSON(&pb.ListJobsResponse{Jobs: jobs})
			}
			return a.printTable(view.JobTable(jobs, time.Now()))
		})
	}
	return cmd
}
