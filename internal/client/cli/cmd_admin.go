package cli

import "github.com/spf13/cobra"

func (a *app) adminCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: "admin", Short: "Manage keys, tokens, bans, the store and the coordinators", Args: rejectUnknownSubcommand,
		RunE: func(cmd *cobra.Command, _ []string) error { return cmd.Help() },
	}
	cmd.AddCommand(
		a.certsCommand(),
		a.tokenCommand(),
		a.banCommand(),
		a.unbanCommand(),
		a.coordinatorsCommand(),
		a.storeCommand(),
		a.finishCommitCommand(),
	)
	return cmd
}
