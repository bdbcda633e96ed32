package jobspec

import (
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/millrace/millrace/api/millracev1"
)

// An update changes a job while it runs. It is limited to the options that only decide when a batch or a call starts,
// or how long it may take, so that no result depends on when the update arrived.

// UpdatablePaths lists the options that an update may change.
var UpdatablePaths = []string{"priority", "weight", "limits.concurrency", "limits.rate", "limits.batch_timeout", BatchDelayPath}

// ApplyUpdate returns a copy of a job with an update's changes applied. The caller must still validate the result with
// Check.
func ApplyUpdate(spec *pb.JobSpec, r *pb.UpdateJobRequest) (*pb.JobSpec, Faults) {
	paths := UpdatedPaths(r)
	c := &specChecker{}
	if len(paths) == 0 {
		c.addRequestError("update_mask", "update_mask", "is empty", "list the options to change, or set them in changes")
		return nil, c.faults
	}

	changes := &pb.JobSpec{}
	requested := proto.CloneOf(r.GetChanges())
	for _, path := range paths {
		switch {
		case slices.Contains(UpdatablePaths, path):
			copyRetryOptionAtPath(changes.ProtoReflect(), requested.ProtoReflect(), path)
			continue
		case strings.HasPrefix(path, "batch."):
			c.addRequestError("update_mask", "the batch size", "is part of the job's plan, so it can't change while the job runs",
				"change the pace with the delay instead, or start a new job")
		default:
			c.addRequestError("update_mask", quoteTruncated(path), "can't change while the job runs",
				"an update changes only the priority, weight, concurrency, rate, timeout and delay")
		}
		return nil, c.faults
	}

	clearZeroLimits(changes)
	for _, path := range paths {
		_, isStepLimit := StepLimitPathsByJobPath[path]
		if len(r.GetSteps()) > 0 && isStepLimit && !hasOption(changes, path) && hasOption(spec, path) {
			c.addRequestError("steps", path, "is set for the whole job, so it can't be removed for single steps",
				"give these steps a higher value, or remove it without naming steps")
			return nil, c.faults
		}
	}
	return ApplyRetryChanges(spec, &pb.RetryJobRequest{Changes: changes, Fields: paths, Steps: r.GetSteps()})
}

// UpdatedPaths returns the paths of the options that an update asks to change.
func UpdatedPaths(r *pb.UpdateJobRequest) []string {
	paths := slices.Clone(r.GetUpdateMask().GetPaths())
	switch {
	case len(paths) > 0:
	case len(r.GetChanges().GetStages()) > 0: // don't walk the stages, which could be nested to any depth
		paths = []string{"stages"}
	default:
		forEachOption("", r.GetChanges().ProtoReflect(), func(path string, _ protoreflect.Message, _ protoreflect.FieldDescriptor) {
			paths = append(paths, path)
		})
	}
	slices.Sort(paths)
	return slices.Compact(paths)
}

// hasOption reports whether a job sets the option at a path.
func hasOption(spec *pb.JobSpec, path string) (isSet bool) {
	forEachOption("", spec.ProtoReflect(), func(at string, _ protoreflect.Message, _ protoreflect.FieldDescriptor) {
		isSet = isSet || at == path
	})
	return isSet
}

// clearZeroLimits unsets a rate, a timeout or a delay of 0, which stands for no limit.
func clearZeroLimits(spec *pb.JobSpec) {
	if limits := spec.Limits; limits != nil {
		if limits.Rate.GetCalls() == 0 {
			limits.Rate = nil
		}
		if limits.BatchTimeout.AsDuration() == 0 {
			limits.BatchTimeout = nil
		}
	}
	if spec.Batch != nil && spec.Batch.Delay.AsDuration() == 0 {
		spec.Batch.Delay = nil
	}
}

// DifferOnlyByUpdates reports whether two versions of a job agree in every option that an update can't change.
func DifferOnlyByUpdates(a, b *pb.JobSpec) bool {
	return proto.Equal(withoutUpdatableOptions(a), withoutUpdatableOptions(b))
}

func withoutUpdatableOptions(spec *pb.JobSpec) *pb.JobSpec {
	// Clearing an option creates the message around it, so that an absent message and an empty one become equal.
	spec = proto.CloneOf(spec)
	for _, path := range UpdatablePaths {
		copyRetryOptionAtPath(spec.ProtoReflect(), (&pb.JobSpec{}).ProtoReflect(), path)
	}
	for _, stage := range FlattenedStages(spec) {
		stage.Limits = &pb.StepLimits{Retries: EffectiveLimits(nil, stage).Retries}
	}
	return spec
}
