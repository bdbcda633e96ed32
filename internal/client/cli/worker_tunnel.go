package cli

import (
	"context"
	"fmt"
	"os"
	"syscall"
	"time"

	"github.com/millrace/millrace/internal/client/pool/ssh"
	"github.com/millrace/millrace/internal/cluster/identity"
	"github.com/millrace/millrace/internal/cluster/telemetry"
	"github.com/millrace/millrace/internal/engine/processors/command"
	"github.com/millrace/millrace/worker/server"
)

// workerTunnel holds the supervisor's state for the ssh tunnel through which a worker reaches its coordinator.
// Only workers of `run --ssh` and `up ssh` have a tunnel.
type workerTunnel struct {
	inheritedFiles []*os.File    // the files that the child process inherits
	killRequested  chan struct{} // closed when the child has taken too long to stop
}

// openSSHTunnel opens the worker's ssh tunnel, if it has one. When the tunnel closes, the worker stops immediately,
// without draining: both the returned context and a.forceStopCtx are cancelled.
func (a *app) openSSHTunnel(ctx context.Context, c *server.Config) (context.Context, workerTunnel, error) {
	if !ssh.HasTunnel() {
		return ctx, workerTunnel{}, nil
	}
	tunnel, err := ssh.OpenTunnel()
	if err != nil {
		return ctx, workerTunnel{}, fmt.Errorf("connect through ssh: %w", err)
	}

	c.Tunneled = true
	c.Token = tunnel.Token
	c.TunnelHost = ssh.ServerIP()
	// Discard these settings, because they may come from a config file that this host has for another cluster.
	c.Join = nil
	c.TLS = identity.Files{}
	c.Watch = telemetry.ListenAddresses{}

	ctx, drain := context.WithCancelCause(ctx)
	forceStopCtx, forceStop := context.WithCancelCause(a.forceStopCtx)
	a.forceStopCtx = forceStopCtx
	kill := make(chan struct{})
	go func() {
		<-tunnel.Ended()
		forceStop(signalError{syscall.SIGHUP})
		drain(signalError{syscall.SIGHUP})
		time.AfterFunc(ssh.KillTimeout, func() { close(kill) })
	}()
	return ctx, workerTunnel{[]*os.File{tunnel.ChildSocket}, kill}, nil
}

// useInheritedTunnel makes a worker's child use its supervisor's tunnel.
func useInheritedTunnel(c *server.Config, socket *os.File) (err error) {
	command.SetSigtermGracePeriod(ssh.ProgramGracePeriod)
	c.DialTunnel, err = ssh.Dialer(socket)
	return err
}
