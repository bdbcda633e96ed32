package cli

import (
	"context"

	"github.com/spf13/cobra"
)

func (a *app) pauseCommand() *cobra.Command {
	return a.newJobActionCommand("pause", "Pause jobs",
		"Pause jobs until you resume them. Running batches finish, and no new ones start.",
		"  millrace pause k3x9a-7",
		func(ctx context.Context, conn *connection, id string) error {
			return a.printJobState(conn.Pause(ctx, id))
		})
}

func (a *app) resumeCommand() *cobra.Command {
	return a.newJobActionCommand("resume", "Resume paused jobs", "Resume paused jobs.", "  millrace resume k3x9a-7",
		func(ctx context.Context, conn *connection, id string) error {
			return a.printJobState(conn.Resume(ctx, id))
		})
}
