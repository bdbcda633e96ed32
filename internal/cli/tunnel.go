package cli

import (
	"context"
	"fmt"
	"os"
	"syscall"
	"time"

	"github.com/millrace/millrace/internal/engine/processors/command"
	"github.com/millrace/millrace/internal/identity"
	"github.com/millrace/millrace/internal/pool/ssh"
	"github.com/millrace/millrace/internal/telemetry"
	"github.com/millrace/millrace/worker/server"
)

// workerTunnel is the supervisor's side of a worker's tunnel, with `run --ssh` or `up ssh`.
type workerTunnel struct {
	files []*os.File    // for the child
	kill  chan struct{} // closed when the child's time to stop has run out
}

// openTunnel opens the worker's tunnel, if it has one. When the tunnel closes, the worker stops as after two
// signals: both the returned context and a.stopNow are cancelled.
func (a *app) openTunnel(ctx context.Context, c *server.Config) (context.Context, workerTunnel, error) {
	if !ssh.HasTunnel() {
		return ctx, workerTunnel{}, nil
	}
	tunnel, err := ssh.OpenTunnel()
	if err != nil {
		return ctx, workerTunnel{}, fmt.Errorf("connect through ssh: %w", err)
	}
	c.Tunneled, c.Token, c.TunnelHost = true, tunnel.Token, ssh.LocalHost()
	c.Join, c.TLS, c.Watch = nil, identity.Files{}, telemetry.Addresses{} // the host's config file may be for another cluster
	ctx, drain := context.WithCancelCause(ctx)
	stopNow, stop := context.WithCancelCause(a.stopNow)
	a.stopNow = stopNow
	kill := make(chan struct{})
	go func() {
		<-tunnel.Ended()
		stop(interrupted{syscall.SIGHUP})
		drain(interrupted{syscall.SIGHUP})
		time.AfterFunc(ssh.KillAfter, func() { close(kill) })
	}()
	return ctx, workerTunnel{[]*os.File{tunnel.Socket}, kill}, nil
}

// joinTunnel makes a worker's child use its supervisor's tunnel.
func joinTunnel(c *server.Config, socket *os.File) (err error) {
	command.SetGrace(ssh.ProgramGrace)
	c.Tunnel, err = ssh.Dialer(socket)
	return err
}
