package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/client/cli/settings"
	"github.com/millrace/millrace/internal/client/embedded"
	"github.com/millrace/millrace/internal/client/pool/local"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/processors/command/sandbox"
	"github.com/millrace/millrace/internal/engine/processors/python"
	"github.com/millrace/millrace/worker/agent"
	"github.com/millrace/millrace/worker/server"
	"github.com/millrace/millrace/worker/session"
)

const workerCommandName = "worker"

// minWorkerMemoryBytes is the lowest --max-memory, in bytes.
const minWorkerMemoryBytes = 64 << 20

const workerLongHelp = `Run a worker, which processes batches for a coordinator. Give --join the gossip
address of any cluster member, or use a --token. The worker prints its name and
gossip address, and logs to standard error.

Jobs can use only the files below --data-root and the programs listed with
--allow-command. To permit --shell, add --allow-command sh. All workers should
see the same files at the same paths.

With --function NAME=MODULE:NAME, the worker loads a Python function or class
from its working directory, and keeps it loaded for calls, jobs and streams.
Options follow a ? and are joined with &:
  python=PATH     an interpreter or virtual environment (default: python3)
  processes=N     the number of processes that load the function (default: 1)
  gpus=N          the GPUs for each process, such as 1 or 0.5
  python-batches  the function takes a list, and returns a value for each item
  call-size=N     the most items in such a list (default: 64)
  timeout=TIME    the limit for each call of the function (default: 5m)

Python code that a job brings needs --python-env, or --allow-command python3.
If a job specifies no environment, the worker uses the one named "default". If
that doesn't exist, the worker runs python3, provided that it is allowed. Keep
environments outside the writable data roots, so that jobs cannot modify them.

Batches run in a child process. If that process crashes, the worker starts
another within a second. The worker also replaces the process if it exceeds
--max-memory by a third or by 768 MiB, whichever is more.

The first Ctrl-C, SIGTERM or SIGHUP drains the worker: it takes no new batches,
waits up to --drain-within for running ones, returns unfinished batches to the
coordinator, and exits. A second Ctrl-C or SIGTERM stops it immediately.`

const workerExample = `  # Join a coordinator on this machine, for queries only
  millrace worker --data-root /data

  # Also run any program, --shell, and Python with the packages of a venv
  millrace worker --data-root /data --allow-command '*' \
    --python-env default=/srv/venv

  # Offer the class Embed in docsvc/model.py as the function embed
  millrace worker --function 'embed=docsvc.model:Embed?python-batches'

  # Join from another machine, with a token from millrace admin token create
  millrace worker --token mr1-MIID… --data-root /data

  # Join with your own certificate
  millrace worker --join coordinator.example:7401 --data-root /data \
    --gossip-key-file pki/gossip.key --tls-cert pki/worker.crt \
    --tls-key pki/worker.key --tls-ca pki/ca.crt

  # Run four batches at once, and let jobs run wc and jq
  millrace worker --slots 4 --data-root . --allow-command wc --allow-command jq

  # Add a label that jobs can require
  millrace worker --label disk=ssd --data-root /data`

var workerFlagGroups = []flagGroup{
	{"Join a cluster", []string{"join", "token", "name", "host", "label", "zone"}},
	{"Offer functions", []string{"function"}},
	{"Give jobs access", []string{"data-root", "allow-command", "owner", "only-for", "allow-connect", "allow-env", "allow-read", "python-env", "sandbox"}},
	{"Limit resources", []string{"slots", "gpu-devices", "max-memory", "temp-dir", "temp-bytes", "cache-dir"}},
	{"Leave", []string{"idle-exit", "until", "drain-within"}},
	{"Addresses", []string{"gossip", "advertise", "gossip-profile", "exchange-port"}},
	{"Security", securityFlagNames},
	{"Monitoring", monitoringFlagNames},
	{"Other flags", []string{"help"}},
}

func (a *app) workerCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: workerCommandName, Short: "Run a worker",
		Long: workerLongHelp, Example: workerExample, Args: cobra.NoArgs,
	}

	config := addWorkerFlags(cmd)
	setHelpFlagGroups(cmd, workerFlagGroups)
	addSecurityFlagCompletions(cmd)
	for _, name := range []string{"data-root", "temp-dir"} {
		if err := cmd.MarkFlagDirname(name); err != nil {
			// The only possible error is a missing flag, which would be a bug.
			panic(err)
		}
	}

	cmd.RunE = func(cmd *cobra.Command, _ []string) error { return a.superviseWorker(cmd.Context(), config) }
	return cmd
}

// addWorkerFlags adds a worker's flags to cmd. Their values are stored in the returned configuration.
// After the flags are parsed, call finalizeWorkerConfig to fill in the remaining fields.
func addWorkerFlags(cmd *cobra.Command) *server.Config {
	c := &server.Config{
		DrainWithin: session.DefaultDrainGracePeriod, TempBytes: agent.DefaultTempBytes,
	}
	f := settings.Flags{FlagSet: cmd.Flags()}
	f.SortFlags = false

	f.AddList(&c.Join, "join", "host:port", "from --token, or "+defaultGossipAddr, "the gossip address of any cluster member; host names are resolved again periodically")
	f.AddString(&c.Name, "name", "name", "the host name plus random letters", "the worker's unique name, in which {host} stands for --host")
	f.AddString(&c.Host, "host", "name", "the host name", "the machine's name, which identifies the workers that share a host")
	f.AddMap(&c.Labels, "label", "name=value", "add a label that jobs can require", checkLabel)
	f.AddString(&c.Zone, "zone", "zone", "", "the worker's location, such as a rack or a building")

	f.AddInt(&c.Slots, "slots", "all cores", 1, "run this many batches at once")
	addGPUFlag(f, &c.GPUDevices)
	f.AddByteSize(&c.MemoryBytes, "max-memory", "70% of free memory", minWorkerMemoryBytes, "the memory limit for batches")
	f.AddString(&c.TempDir, "temp-dir", "folder", "TMPDIR, or /tmp", "the folder for temporary files")
	f.AddByteSize(&c.TempBytes, "temp-bytes", "", 1<<20, "the disk space limit for large queries, and for copies of input")
	f.AddString(&c.Programs.CacheDir, "cache-dir", "folder", "~/.cache/millrace/programs", "keep each user's ~/.cache here, for the models that programs download")

	f.AddList(&c.DataRoots, "data-root", "folder", "", "let jobs read and write files below this folder or URL, such as s3://logs/2026; FOLDER:ro is read-only")
	f.AddList(&c.AllowCommands, "allow-command", "program", "", "let jobs run this program, spelled as in the job; * allows all")
	f.AddString(&c.Owner, "owner", "user", "", "let this user's jobs run any program; without --allow-command, other users can't run programs, and --sandbox defaults to auto")
	f.AddList(&c.OnlyFor, "only-for", "user", "all users", "run only this user's jobs")
	f.AddList(&c.AllowConnect, "allow-connect", "address", "", "let jobs connect to this HOST:PORT; HOST:PORT=VARIABLE takes its password from the environment; add ?cert=FILE&key=FILE&ca=FILE for TLS, or ?read=true to let jobs read PostgreSQL; * allows all addresses")
	f.AddList((*[]string)(&c.Programs.AllowedEnv), "allow-env", "name", "", "pass this environment variable to programs, and let jobs set it; NAME* matches a prefix")
	f.AddList(&c.Programs.ReadablePaths, "allow-read", "path", "", "also let programs read this folder, file or device")
	f.AddMap(&c.PythonEnvs, "python-env", "name=path", "let jobs run Python functions in this virtual environment or interpreter; jobs that specify no environment use the one named default", checkPythonEnv)
	f.AddMap(&c.PythonFunctions, "function", "name=module:name", "keep this Python function loaded, and offer it to calls, jobs and streams; options follow as in ?processes=2&timeout=30s", checkPythonFunction)
	f.AddChoice(&c.Programs.Sandbox, "sandbox", "on with TLS or a token, else auto", "restrict programs to the allowed files, with bubblewrap or else Landlock (auto: if the system supports either)", sandbox.Modes...)

	f.AddString(&c.Gossip, "gossip", "host:port", "port 7403; a free port if 7403 is taken or the address is loopback", "the address for gossip")
	addExchangePortFlag(f, &c.ExchangePort)
	addNetworkFlags(f, networkFlagValues{&c.Advertise, &c.GossipKeyFile, &c.GossipProfile, &c.Insecure, &c.TLS}, "the local address that reaches --join")
	f.AddSecret(&c.Token, "token", "token", "join with this token or token file instead of a certificate and keys")

	addMonitoringFlags(f, &c.Watch)
	f.AddDuration(&c.IdleExit, "idle-exit", "never", 0, "exit after this long without a batch, or without a coordinator")
	f.AddDeadline(&c.Until, "until", "exit by this time (RFC 3339, or a duration such as 4h), and accept only batches that should finish by then")
	f.AddDuration(&c.DrainWithin, "drain-within", "", 0, "how long running batches may continue after a signal to stop")
	return c
}

func addExchangePortFlag(f settings.Flags, port *string) {
	f.AddString(port, "exchange-port", "port", "any free one", "the port on which workers exchange shuffle data; none disables direct transfers")
}

func addGPUFlag(f settings.Flags, list *string) {
	f.AddString(list, "gpu-devices", "list", "CUDA_VISIBLE_DEVICES, or all", "the GPUs for stages with --gpus, such as 0,1, or none")
}

// checkPythonEnv validates one --python-env NAME=PATH. The path must not be empty, and the name must be short
// enough for a job to request it.
func checkPythonEnv(name, path string) error {
	if len(name) > jobspec.MaxLabelBytes || path == "" {
		return fmt.Errorf("%s=%s: give a name of at most %d bytes, and a path", name, path, jobspec.MaxLabelBytes)
	}
	return nil
}

// checkPythonFunction validates one --function NAME=MODULE:NAME?OPTIONS.
func checkPythonFunction(name, text string) error {
	_, err := python.ParseDeployment(name, text)
	return err
}

// checkLabel rejects a --label whose name or value is longer than jobspec.MaxLabelBytes.
func checkLabel(name, v string) error {
	if len(name) > jobspec.MaxLabelBytes || len(v) > jobspec.MaxLabelBytes {
		return fmt.Errorf("%s=%s: a label's name and value can have at most %d bytes each", name, v, jobspec.MaxLabelBytes)
	}
	return nil
}

// finalizeWorkerConfig completes a worker's configuration after the flags are parsed. It fills in defaults,
// and sets the fields that have no flag.
func (a *app) finalizeWorkerConfig(c *server.Config) error {
	if len(c.Join) == 0 && c.Token == "" {
		c.Join = []string{defaultGossipAddr}
	}
	c.Slots = cmp.Or(c.Slots, embedded.AvailableCores())
	c.TempDir = cmp.Or(c.TempDir, os.TempDir())
	if c.MemoryBytes == 0 {
		c.MemoryBytes = embedded.DefaultWorkerMemoryLimit()
	}

	for i, root := range c.DataRoots {
		folder := strings.TrimSuffix(root, ":ro")
		absolute, err := location.Abs(folder)
		if err != nil {
			return failureError(err)
		}
		c.DataRoots[i] = absolute + root[len(folder):] // keep the suffix :ro
	}

	if cache, err := os.UserCacheDir(); err == nil {
		c.Programs.CacheDir = cmp.Or(c.Programs.CacheDir, filepath.Join(cache, "millrace", "programs"))
	}
	// Tell the sandbox which files contain credentials that programs must not read.
	c.Programs.Secrets = []sandbox.Secret{{What: "config file (--config)", Path: a.configFilePath}}
	if info, err := os.Stat(c.Token); err == nil && info.Mode().IsRegular() {
		c.Programs.Secrets = append(c.Programs.Secrets, sandbox.Secret{What: "token file (--token)", Path: c.Token})
	} else if c.Token != "" {
		c.Programs.HasTokenOnCommandLine = slices.ContainsFunc(a.rawArgs, func(arg string) bool { return strings.Contains(arg, c.Token) })
	}
	c.Unconfined = local.IsUnconfinedWorker()
	c.Version = Version
	return nil
}

// abnormalStopError returns the error to report when a worker stops without finishing a drain. If a signal
// stopped the worker, the exit status is that of the signal. Otherwise the exit status is 1.
func (a *app) abnormalStopError(ctx context.Context, err error) error {
	if status, ok := signalExitStatus(ctx); ok {
		return &exitError{status, nil}
	}
	if errors.Is(err, context.Canceled) && ctx.Err() == nil {
		err = errors.New("stopped for an unknown reason")
	}
	return failureError(err)
}

// startupError adds an exit status to the error of a coordinator or worker that could not start. After a signal, it
// uses the exit status for that signal. After a network error, it uses status 1. It assumes that any other error
// comes from an invalid setting, and uses status 2.
func startupError(ctx context.Context, err error) error {
	var network *net.OpError
	var names *net.DNSError
	var address *net.AddrError

	switch status, ok := signalExitStatus(ctx); {
	case ok:
		return &exitError{status, nil}
	case errors.As(err, &address): // a malformed address is a wrong setting
	case errors.As(err, &network), errors.As(err, &names):
		return failureError(err)
	}
	return &exitError{exitUsage, err}
}

// joinErrorLines joins the lines of a worker's error into one line. When a worker fails, its pool shows only the last
// line of the worker's output. A pool's worker has no Python functions, so their tracebacks keep their lines.
func joinErrorLines(err error) error {
	exit, ok := errors.AsType[*exitError](err)
	if !ok || !strings.Contains(err.Error(), "\n") || errors.As(exit.err, new(*python.LoadError)) {
		return err
	}
	oneLine := strings.NewReplacer("?\n", "? ", "\n", "; ").Replace(strings.TrimSpace(err.Error()))
	return &exitError{exit.status, errors.New(oneLine)}
}
