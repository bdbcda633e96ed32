package cli

import (
	"context"

	"github.com/spf13/cobra"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/cli/jobflags"
	"github.com/millrace/millrace/internal/rpc"
	"github.com/millrace/millrace/internal/view"
	workpb "github.com/millrace/millrace/internal/workv1"
)

func (a *app) explainCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: "explain ID", Short: "Show a job's plan and why it is waiting",
		Long: `Show a job's stages and queries, how its input is split into batches, and why it
is waiting. A plan with tables or exchanges is drawn as a tree. To see a plan
without running a job, use millrace run --explain or millrace submit --explain.`,
		Example: "  millrace explain k3x9a-7\n  millrace explain --json k3x9a-7 | jq .waiting",
		Args:    cobra.MatchAll(notAJobToRun, exactlyOne(whichJob)),
	}
	return a.onJob(cmd, func(ctx context.Context, conn *connection, args []string) error {
		job, err := conn.Get(ctx, args[0])
		if err != nil {
			return conn.callError(ctx, err)
		}
		explained, err := rpc.Explain(ctx, conn, args[0])
		if err != nil {
			return conn.callError(ctx, err)
		}
		return a.printPlan(explained, job)
	})
}

// notAJobToRun rejects a query or a job file in place of a job's ID. Their plans depend on the job flags,
// and on where they would run.
func notAJobToRun(_ *cobra.Command, args []string) error {
	if len(args) > 0 && (jobflags.IsSQL(args[0]) || jobflags.IsJobFile(args[0])) {
		return usage("explain takes the ID of a job; for a query or a job file, use millrace run --explain or millrace submit --explain")
	}
	return nil
}

func (a *app) printPlan(explained *workpb.ExplainJobResponse, job *pb.Job) error {
	if a.json {
		return a.printJSON(explained)
	}
	return a.print("%s", view.Plan(explained, job))
}
