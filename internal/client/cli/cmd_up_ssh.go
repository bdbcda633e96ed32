package cli

import (
	"context"
	"fmt"
	"net"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"
	"google.golang.org/grpc/peer"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/pool"
	"github.com/millrace/millrace/internal/client/pool/ssh"
)

func (a *app) upSSHCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: "ssh host...", Short: "Start workers on machines that you reach with ssh",
		Long: `Start a cluster with up to one worker on each host. A host needs only an ssh
login that works without a prompt. The command copies this binary to each host,
and communicates with the workers through ssh. The workers stop when the command
exits.

A host is HOST, USER@HOST or HOST:PORT. Write 4/HOST to run four batches at once
on that host. Keys and jump hosts come from ~/.ssh/config.`,
		Example: `  millrace up ssh node1 node2 --data-root /data
  millrace up ssh 4/ada@node1 16/node2 --data-root s3://lake`,
	}

	o := addUpFlags(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		hosts, err := ssh.ParseHosts(args...)
		if err != nil {
			return usageErrorf("%w", err)
		}
		for _, host := range hosts {
			o.hosts = append(o.hosts, host.Name)
		}

		return a.runUp(cmd.Context(), o, func(env launcherEnv) (pool.Launcher, pool.TokenStore, error) {
			launcher, err := a.openSSHLauncher(cmd.Context(), hosts, o, env)
			return launcher, launcher, err
		})
	}
	return cmd
}

// openSSHLauncher returns a launcher for the hosts. It fails unless at least one host works.
func (a *app) openSSHLauncher(ctx context.Context, hosts []ssh.Host, o *upOptions, env launcherEnv) (*ssh.Launcher, error) {
	report := func(s ssh.HostStatus) { fmt.Fprintln(a.stderr, time.Now().Format(time.TimeOnly), s) }
	launcher, err := ssh.NewLauncher(ssh.Config{
		Hosts:          hosts,
		DataRoots:      o.worker.DataRoots,
		OnStatusChange: report,
		Logger:         env.logger,
	}, env.conn.dialLeader)
	if err != nil {
		return nil, failureError(err)
	}

	if err := launcher.CheckHosts(ctx, o.workerArgs()); err != nil {
		launcher.Close()
		return nil, a.abnormalStopError(ctx, err)
	}
	o.hosts = launcher.HostsByPreference()
	return launcher, nil
}

// dialLeader opens a TCP connection to the leading coordinator. It finds the leader's address by making a request and
// observing which peer answers.
func (conn *connection) dialLeader(ctx context.Context) (net.Conn, error) {
	const timeout = 10 * time.Second
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	var leader peer.Peer
	if _, err := pb.NewFleetServiceClient(conn.Conn()).ListWorkers(ctx, &pb.ListWorkersRequest{}, grpc.Peer(&leader)); err != nil {
		return nil, err
	}
	return new(net.Dialer).DialContext(ctx, "tcp", leader.Addr.String())
}
