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

const upName = "up"

// launchers returns the subcommands of `up`. Each subcommand is in a file cmd_up_NAME.go. It adds its own flags,
// calls addUpFlags, and runs app.up.
func (a *app) launchers() []*cobra.Command {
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
		Use: upName, Short: "Start a cluster that grows and shrinks by itself",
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
				return usage("unknown command %.80q: after up, write local, ssh, slurm or kubernetes; for PBS, LSF and others, see millrace up script --help", args[0])
			}
			return nil
		},
		RunE: func(cmd *cobra.Command, _ []string) error { return cmd.Help() },
	}
	cmd.AddCommand(a.launchers()...)
	return cmd
}

// poolSite holds the information that is needed to create a launcher.
type poolSite struct {
	// id is the pool's name in the cluster manager. It is a DNS label that stays the same after a restart, and
	// differs between clusters. It is also the prefix of the workers' names.
	id string
	// folder is a private, persistent folder for the pool's token and logs.
	folder string
	// conn is the pool's connection to the cluster.
	conn   *connection
	logger *slog.Logger
}

// openLauncher creates a pool's launcher. If the launcher is an io.Closer, it is closed after the workers have
// drained.
type openLauncher func(poolSite) (pool.Launcher, pool.TokenPlace, error)

// up runs a pool until a signal arrives. Without --server, it also runs a coordinator.
func (a *app) up(ctx context.Context, o *upOptions, open openLauncher) error {
	if err := o.finish(); err != nil {
		return err
	}
	ctx, stop := untilHangup(ctx)
	defer stop()
	logger, flush := a.processLogger()
	defer flush()
	run := func(ctx context.Context, c upCluster) error { return a.runPool(ctx, o, c, open, logger) }
	if o.joins() {
		return a.withExistingCluster(ctx, o, run)
	}
	return a.withOwnCluster(ctx, o, logger, run)
}

// upCluster is the cluster that a pool serves.
type upCluster struct {
	conn     *connection
	user     string       // the name in conn's certificate
	owner    string       // the user who started the cluster with `up`; empty for any other cluster
	renew    func() error // renews conn's certificate when it is about to expire
	greeting string       // printed when the pool starts
	metrics  string       // the coordinator's metrics address, if `up` serves metrics
}

// withExistingCluster connects to the cluster at --server, and checks that the pool can join it.
func (a *app) withExistingCluster(ctx context.Context, o *upOptions, run func(context.Context, upCluster) error) error {
	given := *o.client
	return a.withConnection(ctx, o.client, func(conn *connection) error {
		if !conn.tls.Set() {
			return usage("a pool needs an operator's certificate for %s: use millrace login, or --pki", conn.server)
		}
		keeper, err := identity.OpenCertReloader(conn.tls)
		if err == nil {
			err = keeper.RequireOwnRole(identity.Operator)
		}
		if err != nil {
			return usage("only an operator can add a pool: %w", err)
		}
		fleet, err := conn.Fleet(ctx)
		if err != nil {
			return conn.callError(ctx, err)
		}
		if slices.ContainsFunc(fleet.GetPools(), func(p *pb.Pool) bool { return p.GetName() == o.name }) {
			return usage("the cluster already has a pool named %s: choose another --name, or wait two minutes if that pool was killed", o.name)
		}
		c := upCluster{conn: conn, user: keeper.CommonName(), greeting: fmt.Sprintf("The pool joins the cluster at %s.\n", conn.server)}
		c.renew = func() error { return a.withConnection(ctx, new(given), func(*connection) error { return nil }) }
		if o.client.isOwn {
			c.owner = keeper.CommonName()
		}
		return run(ctx, c)
	})
}

// runPool runs the pool until ctx ends, and then stops its workers.
func (a *app) runPool(ctx context.Context, o *upOptions, c upCluster, open openLauncher, logger *slog.Logger) error {
	authority, err := os.ReadFile(c.conn.tls.CA)
	if err != nil {
		return failed(err)
	}
	site := poolSite{id: fmt.Sprintf("%s-%.3x", o.name, sha256.Sum256(authority)), conn: c.conn, logger: logger}
	site.folder, err = store.MakeStateFolder("pools", site.id)
	if err != nil {
		return failed(err)
	}
	launcher, tokens, err := open(site)
	if err != nil {
		return err
	}
	if closer, ok := launcher.(io.Closer); ok {
		defer closer.Close()
	}
	o.trust(c.owner)
	if w := o.worker; o.isPrivate {
		w.OnlyFor = []string{w.Owner}
	} else if len(w.OnlyFor) == 0 {
		if exposure := o.exposure(c.conn.tls.Key, site.folder); exposure != "" {
			w.OnlyFor = []string{cmp.Or(w.Owner, c.user)}
			logger.Warn(fmt.Sprintf("the pool is only for %s, because %s; to share it, give a narrower folder", w.OnlyFor[0], exposure))
		}
	}
	config := o.poolConfig(site.id)
	config.Say = a.sayWithTime
	if err := a.greet(o, c, site); err != nil {
		return failed(err)
	}
	p := pool.New(config, pool.Remote{Client: c.conn.Client, Renew: c.renew}, launcher, tokens)
	p.Run(ctx)
	if o.keepsWorkers {
		p.Leave(context.WithoutCancel(ctx))
	} else if err := p.End(context.WithoutCancel(ctx), o.worker.DrainWithin); err != nil {
		return failed(err)
	}
	return nil
}

// sayWithTime prints a line about a pool's workers.
func (a *app) sayWithTime(line string) {
	fmt.Fprintf(a.stderr, "%s %s\n", time.Now().Format(time.TimeOnly), view.PlainLines(line))
}

// greet prints the pool's settings and the next steps.
func (a *app) greet(o *upOptions, c upCluster, site poolSite) error {
	if a.json {
		return a.printStartupValues([]startupValue{{"server", c.conn.server}, {"pool", o.name}, {"id", site.id}, {"folder", site.folder}, {"metrics", c.metrics}})
	}
	var programs []string
	if o.worker.Owner != "" {
		programs = append(programs, "any for "+o.worker.Owner)
	}
	if len(o.worker.AllowCommands) > 0 {
		programs = append(programs, strings.Join(o.worker.AllowCommands, ", ")+" for all users")
	}
	privacy := ""
	if o.isPrivate {
		privacy = "The cluster is private: it runs only your jobs, with your environment and no sandbox.\n" +
			"To share it, restart with --only-for " + o.worker.Owner + ",USER and a --data-root that contains none of your code.\n"
	}
	return a.print("%s  pool      %s, %s\n  files     %s\n  programs  %s\n%sIn another terminal, use millrace submit and millrace workers. Ctrl-C stops.\n",
		c.greeting, o.name, poolSize(o.min, o.max),
		cmp.Or(strings.Join(o.worker.DataRoots, ", "), "none: start with --data-root FOLDER, or use submit --upload"),
		cmp.Or(strings.Join(programs, "; "), "none (see --allow-command)"), privacy)
}
