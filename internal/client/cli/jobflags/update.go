package jobflags

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/types/known/fieldmaskpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
)

// AddUpdateFlags adapts the job flags of `millrace update`: it adds --step, and lets --rate accept 0.
func (f *Flags) AddUpdateFlags() {
	f.acceptsZeroRate = true
	f.cmd.Flags().StringSlice(stepFlag, nil, "change -j, --rate and --timeout only for these `steps`, by number or name, such as 2 or 1,3")
}

// parseRate parses the value of --rate.
func (f *Flags) parseRate(s string) (any, error) {
	if calls, _, _ := strings.Cut(s, "/"); f.acceptsZeroRate && calls == "0" {
		return nil, nil
	}
	return parseMessageValue[*pb.Rate](s)
}

// DefinesSteps reports whether the command line has a flag that creates a step, such as --sql.
func (f *Flags) DefinesSteps() bool { return f.isAnyFlagSet(processorFlags...) }

// BuildUpdateRequest returns a request that changes a running job as the flags say. changedFlags names the flags on the
// command line, apart from those that only concern the client.
func (f *Flags) BuildUpdateRequest(changedFlags []string) (*pb.UpdateJobRequest, error) {
	const updatable = "--priority, --weight, -j, --rate, --delay or --timeout"
	r := &pb.UpdateJobRequest{Changes: &pb.JobSpec{}, UpdateMask: &fieldmaskpb.FieldMask{}}
	r.Steps, _ = f.cmd.Flags().GetStringSlice(stepFlag) // can't fail: AddUpdateFlags has defined the flag

	for _, name := range changedFlags {
		i := slices.IndexFunc(f.definitions, func(flag *jobFlag) bool { return flag.name == name })
		switch {
		case name == stepFlag:
		case name == "batch": // the coordinator refuses this, with advice that depends on the kind of job
			r.UpdateMask.Paths = append(r.UpdateMask.Paths, "batch.records")
		case i >= 0 && slices.Contains(jobspec.UpdatablePaths, f.definitions[i].fieldPath):
			flag := f.definitions[i]
			flag.apply(r.Changes, flag.lastValue())
			r.UpdateMask.Paths = append(r.UpdateMask.Paths, flag.fieldPath)
		default:
			return nil, fmt.Errorf("--%s can't be used to change a running job: use %s, "+
				"or to replace a stream, give its whole definition", name, updatable)
		}
	}

	switch {
	case len(r.UpdateMask.Paths) == 0:
		return nil, errors.New("nothing to change: give " + updatable + ", or the new definition of a stream")
	case len(r.Steps) > 0 && !f.isAnyFlagSet("concurrency", "rate", "timeout"):
		return nil, errors.New("--step says which steps get a new -j, --rate or --timeout: add one of these, or leave it out")
	}
	return r, nil
}
