package slurm

import (
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
)

const (
	reasonOneWorkerPerJob = "each worker is one job on one node, and --max sets their number"
	reasonPoolOwnsLogs    = "the pool keeps the workers' logs in its folder"
	reasonMustSubmitJob   = "sbatch must submit a job and return"
)

// refusedOptions are the options of sbatch that would break a pool.
var refusedOptions = []struct{ long, short, why string }{
	{"--array", "-a", reasonOneWorkerPerJob},
	{"--nodes", "-N", reasonOneWorkerPerJob},
	{"--job-name", "-J", "the pool finds its jobs by their names, which begin with its --name"},
	{"--output", "-o", reasonPoolOwnsLogs},
	{"--error", "-e", reasonPoolOwnsLogs},
	{"--wrap", "", "the job runs a worker, which inherits this shell's environment"},
	{"--requeue", "", "the pool replaces workers by itself"},
	{"--clusters", "-M", "the pool uses the cluster of this login node"},
	{"--uid", "", "the pool sees only your own jobs"},
	{"--wait", "-W", reasonMustSubmitJob},
	{"--test-only", "", reasonMustSubmitJob},
	{"--help", "-h", reasonMustSubmitJob},
	{"--usage", "", reasonMustSubmitJob},
	{"--version", "-V", reasonMustSubmitJob},
}

// optionPattern matches an option of sbatch. Its groups are the long name, the short letter and the attached value:
// --nodes=2 gives ("--nodes", "", "2"). A short option may follow switches, so -vN2 gives ("", "N", "2").
var optionPattern = regexp.MustCompile(`(?s)^(?:(--[^=]+)=?|-[HOQsv]*(\w))(.*)`)

// checkOptions returns an error for the first refused option. Like sbatch, it accepts abbreviations.
func checkOptions(options []string) error {
	for i, arg := range options {
		if arg == ":" {
			return fmt.Errorf("a heterogeneous job (:) can't be used: %s", reasonOneWorkerPerJob)
		}
		parts := optionPattern.FindStringSubmatch(arg)
		if parts == nil {
			continue
		}

		long := parts[1]
		short := "-" + parts[2]
		value := parts[3]
		if value == "" && i+1 < len(options) {
			value = options[i+1]
		}

		for _, o := range refusedOptions {
			matches := short == o.short || long != "" && strings.HasPrefix(o.long, long)
			isOneNode := o.long == "--nodes" && value == "1"
			if matches && !isOneNode {
				return fmt.Errorf("leave out sbatch's %.80s: %s", arg, o.why)
			}
		}
	}
	return nil
}

// withExcludedNodes appends an --exclude option for the nodes. The option includes the nodes that the user has
// excluded, because sbatch uses only the last --exclude.
func withExcludedNodes(options, nodes []string) []string {
	if len(nodes) == 0 {
		return options
	}

	userExcluded := os.Getenv("SBATCH_EXCLUDE")
	for i, arg := range options {
		parts := optionPattern.FindStringSubmatch(arg)
		// Look for -x, --exclude, and the only abbreviation that can't also mean --exclusive.
		if parts == nil || parts[2] != "x" && parts[1] != "--exclude" && parts[1] != "--exclud" {
			continue
		}
		userExcluded = parts[3]
		if userExcluded == "" && i+1 < len(options) {
			userExcluded = options[i+1]
		}
	}

	// The user's --exclude names a file of nodes. It can't be combined with a list of nodes, so leave it as it is.
	if strings.Contains(userExcluded, "/") {
		return options
	}
	return append(slices.Clip(options), "--exclude="+strings.TrimPrefix(userExcluded+","+strings.Join(nodes, ","), ","))
}

var (
	// droppedEnvPattern matches the variables to remove from the environment of Slurm's commands. Such a variable
	// describes an enclosing allocation, filters the queue, sets one of refusedOptions, or configures Millrace.
	// Workers get their Millrace settings as flags instead.
	droppedEnvPattern = regexp.MustCompile(`^(SLURMD?_|SQUEUE_|SCANCEL_|MILLRACE_|(SBATCH_(ARRAY_INX|WAIT|CLUSTERS)|(CUDA|ROCR)_VISIBLE_DEVICES|GPU_DEVICE_ORDINAL)=)`)
	// keptEnvPattern matches the variables that are kept even though droppedEnvPattern matches them.
	keptEnvPattern = regexp.MustCompile(`^(SLURM_(CONF|CONF_SERVER|JWT)|MILLRACE_LOG)=`)
)

// filterEnvironment returns the variables for Slurm's commands. sbatch passes them on to the worker.
func filterEnvironment(all []string) []string {
	inAllocation := slices.ContainsFunc(all, func(v string) bool { return strings.HasPrefix(v, "SLURM_JOB_ID=") })
	return slices.DeleteFunc(all, func(v string) bool {
		if strings.HasPrefix(v, "TMPDIR=") {
			// Inside an allocation, drop TMPDIR, because it is often specific to one node and one job.
			return inAllocation
		}
		return droppedEnvPattern.MatchString(v) && !keptEnvPattern.MatchString(v)
	})
}
