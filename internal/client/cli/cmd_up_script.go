package cli

import (
	"os/exec"

	"github.com/spf13/cobra"

	"github.com/millrace/millrace/internal/client/pool"
	"github.com/millrace/millrace/internal/client/pool/script"
)

func (a *app) upScriptCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: "script launcher", Short: "Start workers with a script of your own",
		Long: `Start a cluster whose workers come from your own script, for PBS, LSF or cloud
machines. The pool calls the script in three ways:

  start NAME COMMAND…   launch COMMAND on a machine, without waiting for it
  list                  print a line for each worker, oldest first:
                        ID NAME pending|running|ended [REASON]
  cancel ID             withdraw a worker that is pending

The script receives the environment variables POOL_ID, POOL_FOLDER and
POOL_TOKEN_FILE. COMMAND reads that token file when it starts.`,
		Example: `  millrace up script examples/launcher/local --max 2 --data-root .`,
		Args:    requireOneArg("missing the script that starts workers"),
	}

	o := addUpFlags(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		o.launcherScriptPath, _ = exec.LookPath(args[0]) // ignore the error: script.New reports a missing script below
		return a.runUp(cmd.Context(), o, func(env launcherEnv) (pool.Launcher, pool.TokenStore, error) {
			launcher, err := script.New(args[0], env.poolID, env.stateDir)
			return launcher, launcher, err
		})
	}
	return cmd
}
