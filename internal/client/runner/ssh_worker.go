package runner

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/origin"
	"github.com/millrace/millrace/internal/cluster/identity"
	"github.com/millrace/millrace/internal/cluster/shuffle"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/access/temp"
	"github.com/millrace/millrace/internal/engine/processors/command"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/worker/agent"
)

// RunSSHWorker is the host's side of `run --ssh`: it runs batches for a job that another machine has started, until ctx
// ends. The config has the worker's name, resources and connection. RunSSHWorker changes the working directory and the
// environment of the process.
func RunSSHWorker(ctx context.Context, config agent.Config) error {
	conn, err := config.Dial("")
	if err != nil {
		return err
	}
	defer conn.Close()

	return temp.WithFolderIn(config.TempDir, func(folder string) error {
		config.TempDir, err = filepath.Abs(folder)
		if err != nil {
			return err
		}

		client, err := origin.Connect(ctx, conn, config.TempDir)
		if err != nil {
			return err
		}
		if err := checkResourcesAvailable(client.Setup.GetSpec(), len(config.GPUs), config.MemoryBytes); err != nil {
			return err
		}
		if err := fetchProgramsAndChdir(ctx, client); err != nil {
			return fmt.Errorf("copy the program's files: %w", err)
		}

		config.ShuffleNetwork, err = sshShuffleNetworkConfig(config.ShuffleNetwork.ListenAddress, client.Setup.GetKeys())
		if err != nil {
			return err
		}
		worker, err := agent.New(ctx, sshWorkerConfig(ctx, config, client))
		if err != nil {
			return err
		}
		return errors.Join(worker.Run(ctx), client.KeepWrittenFiles())
	})
}

// sshShuffleNetworkConfig returns the network over which the hosts of one run exchange data. It is secured with the
// keys that the origin has sent.
func sshShuffleNetworkConfig(listen string, keys identity.CredentialFiles) (shuffle.NetworkConfig, error) {
	if len(keys) == 0 {
		return shuffle.NetworkConfig{}, nil
	}
	_, certStore, err := identity.NewInMemoryCertStore(keys, nil)
	if err != nil {
		return shuffle.NetworkConfig{}, fmt.Errorf("read the keys for exchanges: %w", err)
	}
	return shuffle.TLSNetworkConfig(listen, certStore), nil
}

// fetchProgramsAndChdir fetches the programs' files from the origin. It then sets this process's working directory and
// environment, so that programs find the same files as on the origin.
func fetchProgramsAndChdir(ctx context.Context, client *origin.Client) error {
	if err := client.FetchPrograms(ctx); err != nil {
		return err
	}

	if folders := slices.Clone(client.Setup.GetPythonPath()); len(folders) > 0 {
		for i := range folders {
			folders[i] = client.HostPath(folders[i])
		}
		if err := os.Setenv("PYTHONPATH", strings.Join(append(folders, filepath.SplitList(os.Getenv("PYTHONPATH"))...), ":")); err != nil {
			return err
		}
	}

	workDir := client.HostPath(client.Setup.GetWorkDir())
	return errors.Join(os.Chdir(workDir), os.Setenv("PWD", workDir))
}

// sshWorkerConfig configures a host's worker like the worker of a local run, except that it uses the origin's files.
func sshWorkerConfig(ctx context.Context, c agent.Config, client *origin.Client) agent.Config {
	setup := client.Setup
	spec := client.Setup.GetSpec()
	local := LocalConfig{Slots: c.Slots, AllowExtraSlots: setup.GetAddSlots(), GPUs: c.GPUs}
	slots, _ := slotsForConcurrency(spec, local)
	slots, notice := fitSlotsToProcessLimit(spec, max(slots, slotsForResources(spec, local)))
	if notice != "" {
		client.SendNote(ctx, notice)
	}
	c.Cores = min(c.Slots, slots) // queries don't use the extra slots
	c.Slots = slots

	c.IsSingleUser = true
	c.AllowCommands = command.Allowlist{command.AnyProgram}
	c.DataRoots = dataroots.ForSSHHost(client)
	c.Labels = spec.GetWorkerLabels()
	c.AcceptsEditedFiles = setup.GetReadsEdited()
	c.OnUncleanExit = func(err error) { client.SendNote(ctx, err.Error()) }
	c.OnProgramOutput = func(entry *pb.LogEntry) { client.SendProgramOutput(ctx, entry) }
	if slices.ContainsFunc(jobspec.FlattenedStages(spec), jobspec.RunsUserCode) {
		c.AfterAttempt = func(*workpb.Outcome) { client.WarnIfFilesWritten(ctx) }
	}
	return c
}
