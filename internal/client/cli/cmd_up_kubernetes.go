package cli

import (
	"github.com/spf13/cobra"

	"github.com/millrace/millrace/internal/client/pool"
	"github.com/millrace/millrace/internal/client/pool/kubernetes"
)

// The Helm chart in deploy/helm runs both commands in this file.

const upKubernetesCommandName = "kubernetes"

const upKubernetesLongHelp = `Run a pool inside a Kubernetes pod, for the cluster at --server. You don't
normally run this command yourself: the Helm chart deploy/helm/millrace installs
the coordinators and the pools, and passes each pool's args to this command.

Each worker is a Job that is made from the named PodTemplate, and reads its
token from the Secret of the same name. If the template or the workers' flags
change, the pool drains and replaces its workers one at a time. The workers keep
running when this command ends, and its next process takes them over.`

func (a *app) upKubernetesCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: upKubernetesCommandName + " PODTEMPLATE", Short: "Run a pool inside Kubernetes, as the Helm chart does",
		Long: upKubernetesLongHelp, Args: cobra.MaximumNArgs(1),
		Example: `  millrace up kubernetes millrace-main-worker --server millrace --pki pki \
    --name main --max 50 --data-root s3://lake`,
	}
	o := addUpFlags(cmd)
	o.isService = true
	for _, name := range upCoordinatorFlags {
		cmd.Flag(name).Hidden = true
	}
	cmd.Flag("name").Usage = "the pool's `name`"
	cmd.Flag("server").Usage = "the cluster that the pool joins"

	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if !o.joinsExistingCluster() || len(args) == 0 {
			return usageErrorf("up kubernetes only runs a pool, and needs --server and the name of a PodTemplate. " +
				"To create a cluster, use helm install: see docs/guides/install.md#install-a-cluster-on-kubernetes")
		}
		return a.runUp(cmd.Context(), o, func(launcherEnv) (pool.Launcher, pool.TokenStore, error) {
			launcher, err := kubernetes.NewLauncher(args[0], append(o.workerArgs(), o.nonDefaultFlagArgs("idle-exit")...))
			if err != nil {
				return nil, nil, usageErrorf("%w", err)
			}
			return launcher, launcher, nil
		})
	}
	return cmd
}

// labelLeaderCommand returns a hidden command that runs beside each coordinator; see kubernetes.LeaderLabeler.
func (a *app) labelLeaderCommand() *cobra.Command {
	return &cobra.Command{
		Use: "label-leader PROBE_URL OWN_POD ALL_PODS...", Short: "Label a Kubernetes pod while its coordinator leads",
		Hidden: true, Args: cobra.MinimumNArgs(2),
		RunE: func(cmd *cobra.Command, args []string) error {
			logger, flush := a.newQueuedLogger()
			defer flush()
			labeler := kubernetes.LeaderLabeler{ProbeURL: args[0], Pod: args[1], AllPods: args[2:], Logger: logger}
			if err := labeler.Run(cmd.Context()); err != nil {
				return usageErrorf("%w", err)
			}
			return nil
		},
	}
}
