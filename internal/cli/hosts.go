package cli

import (
	"context"
	"errors"
	"fmt"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/cli/jobflags"
	"github.com/millrace/millrace/internal/engine/processors/command/gpu"
	"github.com/millrace/millrace/internal/holder"
	"github.com/millrace/millrace/internal/pool/ssh"
	"github.com/millrace/millrace/internal/protocol"
	"github.com/millrace/millrace/internal/runner"
	"github.com/millrace/millrace/worker/agent"
	"github.com/millrace/millrace/worker/server"
)

// hostLabel tells `millrace worker` on a host that it works for `run --ssh`, and not for a cluster.
const hostLabel = "millrace-run"

// useHosts applies --ssh. With --ssh, the resource flags apply to each host. A dry run uses no hosts.
func (o *runOptions) useHosts(spec *pb.JobSpec) (err error) {
	if err := holder.CheckPort(o.exchangePort); err != nil {
		return usage("%w", err)
	}
	if o.hosts == "" || o.dryRun {
		return nil
	}
	if spec.GetFollow() != nil {
		return usage("--ssh can't follow a stream, which runs on one machine: leave out --ssh, or use millrace up ssh and millrace submit")
	}
	if o.Hosts, err = ssh.ParseHosts(o.hosts); err != nil {
		return usage("--ssh: %w", err)
	}
	o.TimeZone = jobflags.LocalTimeZone()
	o.HostArgs = []string{"--label=" + hostLabel + "=yes"}
	if o.Slots > 0 {
		o.HostArgs = append(o.HostArgs, fmt.Sprint("--slots=", o.Slots))
	}
	if o.MemoryBytes > 0 {
		o.HostArgs = append(o.HostArgs, fmt.Sprint("--max-memory=", max(o.MemoryBytes, minWorkerMemory)))
	}
	if o.exchangePort != "" {
		o.HostArgs = append(o.HostArgs, "--exchange-port="+o.exchangePort)
	}
	if o.gpuDevices != "" {
		o.HostArgs = append(o.HostArgs, "--gpu-devices="+o.gpuDevices)
	}
	return nil
}

// runHost is like runChild, but for a host of `run --ssh`. A host never drains, because the other hosts rerun its
// batches.
func (a *app) runHost(ctx context.Context, c server.Config, s childSettings) error {
	gpus, err := gpu.Find(c.GPUDevices)
	if err == nil {
		err = c.Supervisor.Started(s)
	}
	if err != nil {
		return failed(err)
	}
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	go func() {
		select {
		case <-c.Supervisor.Drain:
		case <-c.Supervisor.Stop:
		case <-ctx.Done():
		}
		stop()
	}()
	var arrivals agent.Arrivals
	dial := func(string) (agent.Conn, error) {
		return arrivals.NewClient("passthrough:///origin", insecure.NewCredentials(), grpc.WithContextDialer(c.Tunnel),
			grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(protocol.MaxMessageBytes)))
	}
	err = runner.RunHost(ctx, agent.Config{
		Name: c.Name, Host: c.Name, Slots: c.Slots, MemoryBytes: c.MemoryBytes, TempDir: c.TempDir, TempBytes: c.TempBytes, GPUs: gpus, Dial: dial,
		Version: c.Version, Functions: c.Functions, Supervisor: c.Supervisor, Logger: c.Logger, Exchange: holder.Network{Listen: c.ExchangeAddress()},
	})
	if ctx.Err() != nil { // return an error, so that the origin reassigns this worker's batches at once
		return failed(errors.New("its worker was stopped"))
	}
	return failed(err)
}
