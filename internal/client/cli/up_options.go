package cli

import (
	"cmp"
	"maps"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/client/cli/settings"
	"github.com/millrace/millrace/internal/client/pool"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/storage/bucket"
	"github.com/millrace/millrace/worker/server"
)

const (
	// defaultMaxPoolWorkers is the default of --max.
	defaultMaxPoolWorkers = 10
	// maxPoolWorkers is the highest --max.
	maxPoolWorkers = 10_000
)

// poolNamePattern matches a valid --name. Its length limit leaves room for the rest of a worker's name in a DNS label.
var poolNamePattern = regexp.MustCompile(`^[a-z]([a-z0-9-]{0,28}[a-z0-9])?$`)

// These are the flags of `up`. Some of them reuse the flag definitions of `millrace worker` and `millrace
// coordinator`.
var (
	upPoolFlags   = []string{"min", "max", "idle-exit", "name"}
	upWorkerFlags = []string{"data-root", "allow-command", "owner", "only-for", "allow-connect", "allow-env", "allow-read", "python-env", "sandbox",
		"label", "zone", "slots", "gpu-devices", "max-memory", "temp-dir", "temp-bytes", "cache-dir", "drain-within", "exchange-port"}
	upCoordinatorFlags = []string{"listen", "advertise", "store", "keep-for", "keep-jobs", "max-jobs", "max-upload", "quota", "max-batch-time",
		"access", "wait-for-worker", "metrics"}

	shortHelpUpFlags = []shortHelpFlag{
		{"workers", "the number of workers"},
		{"max", "the maximum number of workers"},
		{"min", "the minimum number of workers"},
		{"data-root", "let jobs use the files below this folder"},
		{"allow-command", "let all users run this program"},
		{"name", "the pool's name"},
		{"server", "only add a pool to this cluster"},
	}
)

// upOptions are the options that all launchers share. A launcher may change them before it calls app.runUp.
type upOptions struct {
	cmd                    *cobra.Command
	poolName               string
	minWorkers, maxWorkers int
	workerIdleTimeout      time.Duration
	worker                 *server.Config
	coordinator            *coordinatorOptions
	client                 *clientOptions

	// These fields have no flag.
	hosts              []string // see pool.Config.Hosts
	isLocal            bool     // see pool.Config.IsLocal
	launcherScriptPath string   // the path of the user's launcher
	// isSingleUser means that the workers serve only the owner, and don't confine programs. Only `up local` sets it.
	isSingleUser bool
	// maxWorkersByMemory is how many workers fit in this machine's memory, or nil if that is unknown or irrelevant.
	maxWorkersByMemory *uint32
	// isService means that a supervisor runs the command, and restarts it. The pool then waits for its coordinator,
	// takes over its name and its workers from its previous process, leaves the workers running when it ends, and
	// writes only to the log.
	isService bool
}

// addUpFlags adds the flags of a subcommand of `up` whose pool grows and shrinks. The subcommand must add its own
// flags first.
func addUpFlags(cmd *cobra.Command) *upOptions {
	o := &upOptions{cmd: cmd}
	f := settings.Flags{FlagSet: cmd.Flags()}
	f.AddInt(&o.minWorkers, "min", "", 0, "the minimum number of workers, kept even when there are no jobs")
	f.AddInt(&o.maxWorkers, "max", "10, or one for each host", 1, "the maximum number of workers")
	f.AddDuration(&o.workerIdleTimeout, "idle-exit", "15s; 10m for workers kept by --min", time.Second, "stop a worker after it has been idle for this long")
	o.addSharedFlags()
	return o
}

// addSharedFlags adds the flags that all subcommands of `up` have. The help lists the flags that the subcommand has
// added before this call under "The pool".
func (o *upOptions) addSharedFlags() {
	cmd := o.cmd
	f := settings.Flags{FlagSet: cmd.Flags()}
	f.SortFlags = false
	f.StringVar(&o.poolName, "name", cmd.Name(), "the pool's `name`; without --server, each name starts a separate cluster")
	var poolFlags []string
	f.VisitAll(func(flag *pflag.Flag) { poolFlags = append(poolFlags, flag.Name) })

	// Define the flags of a worker and a coordinator on throwaway commands, and take over those that `up` offers.
	worker := &cobra.Command{}
	coordinator := &cobra.Command{}
	o.worker = addWorkerFlags(worker)
	o.coordinator = addCoordinatorFlags(coordinator)
	o.client = addClientFlags(cmd)
	f.AddFlagSet(selectFlags(worker, upWorkerFlags))
	f.AddFlagSet(selectFlags(coordinator, upCoordinatorFlags))

	for name, text := range map[string]string{
		"owner":    "you, on your own cluster without --allow-command",
		"only-for": "only you if jobs can access your keys, otherwise all users",
		"sandbox":  "auto if only the owner runs programs, else on",
		"listen":   allInterfacesAddr + ", or a free port",
		"store":    "a folder in $XDG_STATE_HOME/millrace/up",
	} {
		replaceDefaultInHelp(f.Lookup(name), text)
	}
	f.Lookup("server").Usage = "add the pool to this cluster instead of starting a coordinator"
	setHelpFlagGroups(cmd, []flagGroup{
		{"The pool", poolFlags}, {"The pool's workers", upWorkerFlags}, {"The coordinator", upCoordinatorFlags},
		{"Join an existing cluster", clientFlagNames}, {"Other flags", []string{"help"}},
	})
}

// replaceDefaultInHelp replaces the "(default: ...)" part of a flag's help text. `up` uses it for flags that it takes
// from other commands.
func replaceDefaultInHelp(flag *pflag.Flag, text string) {
	meaning, _, _ := strings.Cut(flag.Usage, " (default: ")
	flag.Usage = meaning + " (default: " + text + ")"
	settings.MarkAsSetting(flag, text)
}

// joinsExistingCluster reports whether the pool joins an existing cluster. Only the --server flag counts, because
// MILLRACE_SERVER and the config file are meant for clients.
func (o *upOptions) joinsExistingCluster() bool { return o.cmd.Flags().Changed("server") }

// validateAndSetDefaults checks the options, and fills in defaults.
func (o *upOptions) validateAndSetDefaults() error {
	o.maxWorkers = cmp.Or(o.maxWorkers, len(o.hosts), max(defaultMaxPoolWorkers, o.minWorkers))
	if len(o.hosts) > 0 {
		o.maxWorkers = min(o.maxWorkers, len(o.hosts))
	}

	_, hasPoolLabel := o.worker.Labels[protocol.PoolLabel]
	switch {
	case !poolNamePattern.MatchString(o.poolName):
		return usageErrorf("--name %.80q: use up to 30 lower-case letters, digits and hyphens, as in gpu-2", o.poolName)
	case o.minWorkers > o.maxWorkers:
		return usageErrorf("--min is %d, but the pool has at most %d workers (--max)", o.minWorkers, o.maxWorkers)
	case o.maxWorkers > maxPoolWorkers:
		return usageErrorf("--max: a pool has at most %d workers", maxPoolWorkers)
	case hasPoolLabel:
		return usageErrorf("the label %s holds the pool's name: set it with --name", protocol.PoolLabel)
	}

	// Refuse the flags that belong to the other mode: joining a cluster, or starting one.
	unused := clientFlagNames
	when := "without"
	if o.joinsExistingCluster() {
		unused = upCoordinatorFlags
		when = "with"
	}
	if i := slices.IndexFunc(unused, o.cmd.Flags().Changed); i >= 0 {
		return usageErrorf("--%s has no effect %s --server: leave it out", unused[i], when)
	}

	credentialsErr := o.checkNoCredentials()
	pathsErr := o.makePathsAbsolute()
	return cmp.Or(credentialsErr, pathsErr)
}

// allowConnectPattern roughly checks the syntax of --allow-connect; the workers do the full check. Paths must be
// absolute, because the workers start in another folder or on another machine.
var allowConnectPattern = regexp.MustCompile(`^[^@?=]+(=[A-Za-z_]\w*)?([?&]((cert|key|ca)=/[^&]+|token_url=[^&@]+|read=true|tls=false))*$`)

// checkNoCredentials returns an error if the options contain credentials. The options end up on command lines, where
// others can read them.
func (o *upOptions) checkNoCredentials() error {
	for _, root := range o.worker.DataRoots {
		if _, _, err := bucket.ParseSettings(strings.TrimSuffix(root, ":ro")); err != nil {
			return usageErrorf("--data-root %s: %w", location.Redacted(root), err)
		}
	}
	if _, _, err := bucket.ParseSettings(o.coordinator.config.StoreURL); err != nil {
		return usageErrorf("--store: %w", err)
	}
	for _, rule := range o.worker.AllowConnect {
		if !allowConnectPattern.MatchString(rule) {
			return usageErrorf("--allow-connect: write HOST:PORT, or HOST:PORT=VARIABLE for a password in the workers' environment; " +
				"after ?, give cert, key and ca as absolute paths on the workers")
		}
	}
	return nil
}

// makePathsAbsolute makes the paths in the workers' settings absolute, because the workers start in another
// folder.
func (o *upOptions) makePathsAbsolute() (err error) {
	absolute := func(value string) string {
		path := strings.TrimSuffix(value, ":ro")
		if path == "" {
			return value
		}
		resolved, failure := location.Abs(path)
		err = cmp.Or(err, failure)
		return resolved + value[len(path):]
	}

	w := o.worker
	w.TempDir, w.Programs.CacheDir = absolute(w.TempDir), absolute(w.Programs.CacheDir)
	for _, paths := range [][]string{w.DataRoots, w.Programs.ReadablePaths} {
		for i, path := range paths {
			paths[i] = absolute(path)
		}
	}
	for name, path := range w.PythonEnvs {
		// Leave a name without a slash unchanged, because the worker may find it on its PATH.
		if strings.HasPrefix(path, ".") || strings.Contains(path, "/") {
			w.PythonEnvs[name] = absolute(path)
		}
	}
	return err
}

// ownerName returns the user name that the current user gets in a cluster that `up` starts.
func (o *upOptions) ownerName() string {
	return cmp.Or(o.worker.Owner, strings.ReplaceAll(osUserName(), `\`, "-"), "owner")
}

// letOwnerRunAnyProgram lets the cluster's owner run any program, unless --allow-command lists the allowed programs.
// Only the owner gets this right: the workers check which user submitted each job.
func (o *upOptions) letOwnerRunAnyProgram(owner string) {
	if w := o.worker; len(w.AllowCommands) == 0 {
		w.Owner = cmp.Or(w.Owner, owner)
	}
}

// nonDefaultFlagArgs returns the named flags as arguments for another process. It omits flags that have their default
// values.
func (o *upOptions) nonDefaultFlagArgs(names ...string) (args []string) {
	selectFlags(o.cmd, names).VisitAll(func(f *pflag.Flag) {
		if value := f.Value.String(); value != f.DefValue {
			args = append(args, "--"+f.Name+"="+value)
		}
	})
	return args
}

// workerArgs returns the workers' settings as command-line arguments. The arguments also tell the workers to read
// no config file. A config file could give jobs more access than `up` has told the user about.
func (o *upOptions) workerArgs() []string {
	return append(o.nonDefaultFlagArgs(upWorkerFlags...), "--config=/dev/null")
}

func (o *upOptions) poolConfig(id string) pool.Config {
	kind := &pb.WorkerKind{Labels: map[string]string{protocol.PoolLabel: o.poolName}, Slots: uint32(o.worker.Slots)}
	maps.Copy(kind.Labels, o.worker.Labels)
	switch devices := o.worker.GPUDevices; devices {
	case "", "all": // the number of GPUs is unknown until the first worker reports it
	case "none":
		kind.Gpus = new(uint32(0))
	default:
		kind.Gpus = new(uint32(strings.Count(devices, ",") + 1))
	}

	return pool.Config{
		Name:                   o.poolName,
		ID:                     id,
		LauncherName:           o.cmd.Name(),
		WorkerKind:             kind,
		MinWorkers:             o.minWorkers,
		MaxWorkers:             o.maxWorkers,
		Hosts:                  o.hosts,
		IdleExit:               o.workerIdleTimeout,
		MaxScalableWorkers:     o.launcherWorkerLimit(),
		WorkersFittingInMemory: o.maxWorkersByMemory,
		IsLocal:                o.isLocal,
		WorkerArgs:             append(o.workerArgs(), "--label="+protocol.PoolLabel+"="+o.poolName),
	}
}

// launcherWorkerLimit returns the most workers that the pool's launcher can run.
func (o *upOptions) launcherWorkerLimit() int {
	if o.isLocal {
		return maxLocalWorkers
	}
	return cmp.Or(len(o.hosts), maxPoolWorkers)
}
