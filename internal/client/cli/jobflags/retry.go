package jobflags

import (
	"errors"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
)

// stepFlag is the name of the flag that selects the steps to which a retry or an update applies.
const stepFlag = "step"

// AddRetryFlags defines the job flags that a retry may change. After cmd has parsed its command line, call
// Flags.BuildRetryRequest.
func AddRetryFlags(cmd *cobra.Command) *Flags {
	// Define all job flags on a throwaway command, and move only the limits and a few others to cmd.
	f := AddJobFlags(&cobra.Command{})
	f.AddClusterSharingFlags()
	f.definitions = slices.DeleteFunc(f.definitions, func(flag *jobFlag) bool {
		return !slices.Contains([]string{"env", "cpus", "memory", "format", "types"}, flag.name) && !isJobLevelLimit(flag.fieldPath)
	})
	for _, flag := range f.definitions {
		defined := f.cmd.Flags().Lookup(flag.name)
		defined.Usage, _, _ = strings.Cut(defined.Usage, " (default") // in a retry, the default is the job's current value
		cmd.Flags().AddFlag(defined)
	}

	f.cmd = cmd
	cmd.Flags().StringSlice(stepFlag, nil, "change -j, --rate, --retries, --timeout, --cpus, --memory and --env "+
		"only for these `steps`, by number or name, such as 2 or 1,3")
	return f
}

// isJobLevelLimit reports whether the field at a path is a limit of the job as a whole. It returns false for the
// limits of a stage and for stream options.
func isJobLevelLimit(path string) bool {
	isStageOrStreamField := strings.HasPrefix(path, "stages") || strings.HasPrefix(path, "follow")
	// Exclude if_changed too, because a retry reads the same files as the original job.
	if path == "" || path == "if_changed" || isStageOrStreamField {
		return false
	}
	return jobspec.FieldOptionClass(specFieldDescriptor(path)) == pb.OptionClass_OPTION_CLASS_LIMIT
}

// BuildRetryRequest returns a retry request that holds the flags that the user gave. The coordinator later checks
// whether these changes are valid for the job.
func (f *Flags) BuildRetryRequest() (*pb.RetryJobRequest, error) {
	r := &pb.RetryJobRequest{Changes: &pb.JobSpec{}}
	for _, flag := range f.definitions {
		switch {
		case !f.isAnyFlagSet(flag.name):
		case flag.name == "env":
			r.Env = flag.lastValue().(map[string]string)
		case flag.name == "cpus":
			r.Cpus = new(flag.lastValue().(uint32))
		case flag.name == "memory":
			r.MemoryBytes = new(flag.lastValue().(int64))
		default:
			if faults := flag.checkAgainstDummyJob(); len(faults) > 0 {
				return nil, f.replacePathsWithFlagNames(faults)
			}
			flag.apply(r.Changes, flag.lastValue())
			r.Fields = append(r.Fields, flag.fieldPath)
		}
	}

	r.Steps, _ = f.cmd.Flags().GetStringSlice(stepFlag) // can't fail: AddRetryFlags has defined the flag
	changesStep := len(r.Env) > 0 || r.Cpus != nil || r.MemoryBytes != nil ||
		slices.ContainsFunc(r.Fields, func(path string) bool { return perStageFieldPath(path) != "" })
	if len(r.Steps) > 0 && !changesStep {
		return nil, errors.New("--step says which steps get a new -j, --rate, --retries, --timeout, --cpus, --memory or --env: " +
			"add one of these, or leave it out")
	}
	return r, nil
}

// checkAgainstDummyJob validates a flag's value without the real job. To do so, it applies the flag to a dummy job that
// supports every limit.
func (flag *jobFlag) checkAgainstDummyJob() jobspec.Faults {
	spec := newQuerySpec(nil, "FROM input")
	spec.Source.Kafka = &pb.Kafka{Brokers: []string{"broker"}, Topics: []string{"topic"}}
	spec.Stages = append(spec.Stages, &pb.Stage{Processor: &pb.Stage_Command{Command: "cat"}})
	flag.apply(spec, flag.lastValue())
	return jobspec.Check(spec)
}
