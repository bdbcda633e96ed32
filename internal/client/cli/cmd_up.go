package cli

import (
	"cmp"
	"context"
	"crypto/sha256"
	"fmt"
	"io"
	"log/slog"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/pool"
	"github.com/millrace/millrace/internal/client/view"
	"github.com/millrace/millrace/internal/cluster/identity"
	"github.com/millrace/millrace/internal/storage/store"
)

// This file contains what all subcommands of `millrace up` share. Each of them runs a pool, which starts and stops
// workers as the jobs require. They differ only in their launcher, which starts one worker locally, over ssh, on Slurm,
// on Kubernetes or through a script.
//
// runUp first obtains a cluster: it starts a coordinator (withOwnCluster) or connects to the one at --server
// (withExistingCluster). Then runPool creates the launcher, decides whose jobs the workers accept, and runs the pool
// until a signal arrives.

const upCommandName = "up"

// launcherCommands returns the subcommands of `up`. Each subcommand is in a file cmd_up_NAME.go. It adds its own flags,
// calls addUpFlags, and runs app.runUp.
func (a *app) launcherCommands() []*cobra.Command {
	return []*cobra.Command{
		a.upLocalCommand(),
		a.upSSHCommand(),
		a.upSlurmCommand(),
		a.upKubernetesCommand(),
		a.upScriptCommand(),
	}
}

func (a *app) upCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: upCommandName, Short: "Start a cluster that grows and shrinks by itself",
		Long: `Start a coordinator and a pool of workers. While the command runs, you are
logged in to this cluster. The pool starts workers when jobs need them, and idle
workers exit. Ctrl-C stops the whole cluster, and running the same command again
continues the unfinished jobs.

Only your own jobs may run programs on the workers, unless you add
--allow-command. With --server, the command adds a pool to an existing cluster.`,
		Example: `  millrace up local --workers 3
  millrace up ssh node1 node2 --data-root /data
  millrace up slurm --max 20 --data-root /data -- --time=4:00:00
  millrace up script ./launcher --max 5 --data-root /data`,
		Args: func(_ *cobra.Command, args []string) error {
			if len(args) > 0 {
				return usageErrorf("unknown command %.80q: after up, write local, ssh, slurm or kubernetes; for PBS, LSF and others, see millrace up script --help", args[0])
			}
			return nil
		},
		RunE: func(cmd *cobra.Command, _ []string) error { return cmd.Help() },
	}
	cmd.AddCommand(a.launcherCommands()...)
	return cmd
}

// launcherEnv holds the information that is needed to create a launcher.
type launcherEnv struct {
	// poolID is the pool's name in the cluster manager. It is a DNS label that stays the same after a restart, and
	// differs between clusters. It is also the prefix of the workers' names.
	poolID string
	// stateDir is a private, persistent folder for the pool's token and logs.
	stateDir string
	// conn is the pool's connection to the cluster.
	conn   *connection
	logger *slog.Logger
}

// launcherFactory creates a pool's launcher. If the launcher is an io.Closer, it is closed after the workers have
// drained.
type launcherFactory func(launcherEnv) (pool.Launcher, pool.TokenStore, error)

// runUp runs a pool until a signal arrives. Without --server, it also runs a coordinator.
func (a *app) runUp(ctx context.Context, o *upOptions, newLauncher launcherFactory) error {
	if err := o.validateAndSetDefaults(); err != nil {
		return err
	}

	ctx, stop := cancelOnHangup(ctx)
	defer stop()
	logger, flush := a.newQueuedLogger()
	defer flush()

	run := func(ctx context.Context, c poolCluster) error { return a.runPool(ctx, o, c, newLauncher, logger) }
	if o.joinsExistingCluster() {
		return a.withExistingCluster(ctx, o, run)
	}
	return a.withOwnCluster(ctx, o, logger, run)
}

// poolCluster is the cluster that a pool serves.
type poolCluster struct {
	conn           *connection
	certUserName   string       // the name in conn's certificate
	owner          string       // the user who started the cluster with `up`; empty for any other cluster
	renewCert      func() error // renews conn's certificate when it is about to expire
	startupMessage string       // printed when the pool starts
	metricsAddr    string       // the coordinator's metrics address, if `up` serves metrics
}

// withExistingCluster connects to the cluster at --server, and checks that the pool can join it.
func (a *app) withExistingCluster(ctx context.Context, o *upOptions, run func(context.Context, poolCluster) error) error {
	userOptions := *o.client // a copy, because connecting fills in the login's files
	return a.withConnection(ctx, o.client, func(conn *connection) error {
		if !conn.tls.IsSet() {
			return usageErrorf("a pool needs an operator's certificate for %s: use millrace login, or --pki", conn.server)
		}
		cert, err := identity.OpenCertReloader(conn.tls)
		if err != nil {
			return usageErrorf("only an operator can add a pool: %w", err)
		}
		if err := cert.RequireOwnRole(identity.Operator); err != nil {
			return usageErrorf("only an operator can add a pool: %w", err)
		}

		if !o.isService {
			if err := checkPoolNameIsFree(ctx, conn, o.poolName); err != nil {
				return err
			}
		}

		c := poolCluster{
			conn:           conn,
			certUserName:   cert.CommonName(),
			startupMessage: fmt.Sprintf("The pool joins the cluster at %s.\n", conn.server),
		}
		// Connecting renews a login's certificate if that is due.
		c.renewCert = func() error { return a.withConnection(ctx, new(userOptions), func(*connection) error { return nil }) }
		if o.client.startedByThisUser {
			c.owner = cert.CommonName()
		}
		return run(ctx, c)
	})
}

func checkPoolNameIsFree(ctx context.Context, conn *connection, name string) error {
	fleet, err := conn.Fleet(ctx)
	if err != nil {
		return conn.wrapRPCError(ctx, err)
	}
	if slices.ContainsFunc(fleet.GetPools(), func(p *pb.Pool) bool { return p.GetName() == name }) {
		return usageErrorf("the cluster already has a pool named %s: choose another --name, or wait two minutes if that pool was killed", name)
	}
	return nil
}

// runPool runs the pool until ctx ends, and then stops its workers.
func (a *app) runPool(ctx context.Context, o *upOptions, cluster poolCluster, newLauncher launcherFactory, logger *slog.Logger) error {
	// The pool's ID ends in a hash of the cluster's CA certificate, so that it differs between clusters.
	caCert, err := os.ReadFile(cluster.conn.tls.CA)
	if err != nil {
		return failureError(err)
	}
	env := launcherEnv{poolID: fmt.Sprintf("%s-%.3x", o.poolName, sha256.Sum256(caCert)), conn: cluster.conn, logger: logger}
	env.stateDir, err = store.MakeStateFolder("pools", env.poolID)
	if err != nil {
		return failureError(err)
	}

	launcher, tokens, err := newLauncher(env)
	if err != nil {
		return err
	}
	if closer, ok := launcher.(io.Closer); ok {
		defer closer.Close()
	}

	// Unless the user has chosen who may use the pool, share it only if other users' jobs can't reach the user's keys.
	o.letOwnerRunAnyProgram(cluster.owner)
	if w := o.worker; o.isSingleUser {
		w.OnlyFor = []string{w.Owner}
	} else if len(w.OnlyFor) == 0 {
		if exposure := o.describeExposedPath(cluster.conn.tls.Key, env.stateDir); exposure != "" {
			w.OnlyFor = []string{cmp.Or(w.Owner, cluster.certUserName)}
			logger.Warn(fmt.Sprintf("the pool is only for %s, because %s; to share it, give a narrower folder", w.OnlyFor[0], exposure))
		}
	}

	config := o.poolConfig(env.poolID)
	if o.isService {
		config.PrintStatus = func(line string) { logger.Info(line, "pool", o.poolName) }
		logger.Info("the pool has started", "pool", o.poolName, "server", cluster.conn.server, "min", o.minWorkers, "max", o.maxWorkers)
	} else {
		config.PrintStatus = a.printTimestampedLine
		if err := a.printPoolStartup(o, cluster, env); err != nil {
			return failureError(err)
		}
	}

	p := pool.New(config, pool.RemoteCluster{Client: cluster.conn.Client, RenewCertificate: cluster.renewCert}, launcher, tokens)
	p.Run(ctx)
	if o.isService {
		p.Deregister(context.WithoutCancel(ctx))
	} else if err := p.Shutdown(context.WithoutCancel(ctx), o.worker.DrainWithin); err != nil {
		return failureError(err)
	}
	return nil
}

// printTimestampedLine prints a line about a pool's workers.
func (a *app) printTimestampedLine(line string) {
	fmt.Fprintf(a.stderr, "%s %s\n", time.Now().Format(time.TimeOnly), view.SanitizeLines(line))
}

// printPoolStartup prints the pool's settings and the next steps.
func (a *app) printPoolStartup(o *upOptions, cluster poolCluster, env launcherEnv) error {
	if a.wantsJSON {
		return a.printStartupInfo([]startupInfoField{
			{"server", cluster.conn.server}, {"pool", o.poolName}, {"id", env.poolID}, {"folder", env.stateDir}, {"metrics", cluster.metricsAddr},
		})
	}

	var programs []string
	if o.worker.Owner != "" {
		programs = append(programs, "any for "+o.worker.Owner)
	}
	if len(o.worker.AllowCommands) > 0 {
		programs = append(programs, strings.Join(o.worker.AllowCommands, ", ")+" for all users")
	}

	privacy := ""
	if o.isSingleUser {
		privacy = "The cluster is private: it runs only your jobs, with your environment and no sandbox.\n" +
			"To share it, restart with --only-for " + o.worker.Owner + ",USER and a --data-root that contains none of your code.\n"
	}
	return a.printf("%s  pool      %s, %s\n  files     %s\n  programs  %s\n%sIn another terminal, use millrace submit and millrace workers. Ctrl-C stops.\n",
		cluster.startupMessage, o.poolName, formatPoolSize(o.minWorkers, o.maxWorkers),
		cmp.Or(strings.Join(o.worker.DataRoots, ", "), "none: start with --data-root FOLDER, or use submit --upload"),
		cmp.Or(strings.Join(programs, "; "), "none (see --allow-command)"), privacy)
}
