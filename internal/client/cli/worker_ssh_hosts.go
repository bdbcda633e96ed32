package cli

import (
	"context"
	"errors"
	"fmt"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/pool/ssh"
	"github.com/millrace/millrace/internal/client/runner"
	"github.com/millrace/millrace/internal/cluster/shuffle"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/processors/command/gpu"
	"github.com/millrace/millrace/worker/agent"
	"github.com/millrace/millrace/worker/server"
)

// This file contains both ends of `run --ssh`. On the user's machine, configureSSHHosts builds the arguments of the
// `millrace worker` that is started on each host. There, runSSHHostWorker connects back through the ssh tunnel.

// sshRunWorkerLabel is a worker label. It tells `millrace worker` that it was started by `run --ssh`, and doesn't
// belong to a cluster.
const sshRunWorkerLabel = "millrace-run"

// configureSSHHosts sets up the options for running a job on the hosts in --ssh. Flags such as --slots and --max-memory
// then apply to each host. A dry run ignores --ssh.
func (o *runOptions) configureSSHHosts(spec *pb.JobSpec) (err error) {
	if err := shuffle.CheckPortFlag(o.exchangePort); err != nil {
		return usageErrorf("%w", err)
	}
	if o.sshHosts == "" || o.dryRun {
		return nil
	}
	if spec.GetFollow() != nil {
		return usageErrorf("--ssh can't follow a stream, which runs on one machine: leave out --ssh, or use millrace up ssh and millrace submit")
	}
	o.SSHHosts, err = ssh.ParseHosts(o.sshHosts)
	if err != nil {
		return usageErrorf("--ssh: %w", err)
	}

	o.SSHWorkerArgs = []string{"--label=" + sshRunWorkerLabel + "=yes"}
	if o.Slots > 0 {
		o.SSHWorkerArgs = append(o.SSHWorkerArgs, fmt.Sprint("--slots=", o.Slots))
	}
	if o.MemoryBytes > 0 {
		o.SSHWorkerArgs = append(o.SSHWorkerArgs, fmt.Sprint("--max-memory=", max(o.MemoryBytes, minWorkerMemoryBytes)))
	}
	if o.exchangePort != "" {
		o.SSHWorkerArgs = append(o.SSHWorkerArgs, "--exchange-port="+o.exchangePort)
	}
	if o.gpuDevices != "" {
		o.SSHWorkerArgs = append(o.SSHWorkerArgs, "--gpu-devices="+o.gpuDevices)
	}
	return nil
}

// runSSHHostWorker runs the worker on a host of `run --ssh`, in place of runWorkerChild. When asked to drain, this
// worker stops at once, because the other hosts can rerun its batches.
func (a *app) runSSHHostWorker(ctx context.Context, c server.Config, childSettings workerChildSettings) error {
	gpus, err := gpu.ResolveDevices(c.GPUDevices)
	if err != nil {
		return failureError(err)
	}
	if err := c.Supervisor.ReportStartupComplete(childSettings); err != nil {
		return failureError(err)
	}

	ctx, stop := context.WithCancel(ctx)
	defer stop()
	go func() {
		select {
		case <-c.Supervisor.DrainRequested:
		case <-c.Supervisor.StopRequested:
		case <-ctx.Done():
		}
		stop()
	}()

	var activity agent.ConnActivityTracker
	dial := func(string) (agent.Conn, error) {
		return activity.NewClient("passthrough:///origin", insecure.NewCredentials(), grpc.WithContextDialer(c.DialTunnel),
			grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(protocol.MaxMessageBytes)))
	}
	err = runner.RunSSHWorker(ctx, agent.Config{
		Name:           c.Name,
		Host:           c.Name,
		Slots:          c.Slots,
		MemoryBytes:    c.MemoryBytes,
		TempDir:        c.TempDir,
		TempBytes:      c.TempBytes,
		GPUs:           gpus,
		Dial:           dial,
		Version:        c.Version,
		Functions:      c.Functions,
		Supervisor:     c.Supervisor,
		Logger:         c.Logger,
		ShuffleNetwork: shuffle.NetworkConfig{ListenAddress: c.ExchangeAddress()},
	})

	// The worker was stopped. Return an error, so that the user's machine reassigns the worker's batches at once.
	if ctx.Err() != nil {
		return failureError(errors.New("its worker was stopped"))
	}
	return failureError(err)
}
