package jobspec

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/millrace/millrace/api/millracev1"
)

// A retry continues a job with its finished batches, so it may change only the options for which canChangeOnRetry is
// true, such as limits. A RetryJobRequest can specify changes in three ways, which ApplyRetryChanges applies in this
// order:
//
// 1. `like` is a whole job, from which all changeable options are copied.
// 2. `changes` sets single options, and `fields` lists further paths to copy from it, so that an option can be cleared.
// 3. `cpus`, `memory_bytes`, `modules` and `env` replace the resources, the code and the environment variables of stages.

// CloneWithoutInputData returns a copy of a job without its input files, records and lists. The copy is meant for
// RetryJobRequest.like, from which a retry takes the options that may change.
func CloneWithoutInputData(spec *pb.JobSpec) *pb.JobSpec {
	like := proto.CloneOf(spec)
	if s := like.Source; s != nil {
		s.Files = nil
		s.Records = nil
		s.Lists = nil
	}
	return like
}

// copyRetryOptions copies the options that a retry may change.
func copyRetryOptions(to, from protoreflect.Message) {
	fields := to.Descriptor().Fields()
	for i := range fields.Len() {
		switch field := fields.Get(i); {
		case !to.Has(field) && !from.Has(field): // nothing to copy
		case canChangeOnRetry(field):
			copyField(to, from, field)
		// Skip all other single values, because a retry may not change them. Also don't create a follow, repeat or
		// kafka message, because even an empty one would change the job.
		case !isOptionGroup(field), !to.Has(field) && slices.Contains([]protoreflect.Name{"follow", "repeat", "kafka"}, field.Name()):
		case field.IsMap():
			for key, entry := range to.Get(field).Map().Range {
				if other := from.Get(field).Map().Get(key); other.IsValid() {
					copyRetryOptions(entry.Message(), other.Message())
				}
			}
		case field.IsList():
			a := to.Get(field).List()
			b := from.Get(field).List()
			for n := range min(a.Len(), b.Len()) {
				copyRetryOptions(a.Get(n).Message(), b.Get(n).Message())
			}
		default: // a group of options, which stays unset unless it receives one
			had := to.Has(field)
			group := to.Mutable(field).Message()
			copyRetryOptions(group, from.Get(field).Message())
			if !had && proto.Size(group.Interface()) == 0 {
				to.Clear(field)
			}
		}
	}
}

func copyField(to, from protoreflect.Message, field protoreflect.FieldDescriptor) {
	to.Clear(field)
	if from.Has(field) {
		to.Set(field, from.Get(field))
	}
}

// ApplyRetryChanges returns a copy of a job with a retry request's changes applied. The caller must still validate the
// result with Check.
func ApplyRetryChanges(spec *pb.JobSpec, r *pb.RetryJobRequest) (*pb.JobSpec, Faults) {
	spec = proto.CloneOf(spec)
	c := &specChecker{}
	if r.GetLike() != nil {
		copyRetryOptions(spec.ProtoReflect(), proto.CloneOf(r.GetLike()).ProtoReflect())
	}

	// Apply the changes to single options.
	paths := slices.Clone(r.GetFields())
	forEachOption("", r.GetChanges().ProtoReflect(), func(path string, _ protoreflect.Message, _ protoreflect.FieldDescriptor) {
		paths = append(paths, path)
	})
	slices.Sort(paths)
	named := c.resolveRetrySteps(spec, r.GetSteps())
	if len(c.faults) > 0 {
		return spec, c.faults
	}
	for _, path := range slices.Compact(paths) {
		if applied := c.applyStepLimitChange(spec, named, r.GetChanges(), path); applied {
			continue
		}
		if taken := copyRetryOptionAtPath(spec.ProtoReflect(), r.GetChanges().ProtoReflect(), path); !taken {
			field := "changes." + path
			if i := slices.Index(r.GetFields(), path); i >= 0 {
				field = fmt.Sprintf("fields[%d]", i)
			}
			c.addRequestError(field, path, "can't change in a retry", "leave it out, or start a new job")
			break
		}
	}

	if r != nil && r.Cpus != nil {
		c.applyResourceChange(spec, named, "cpus", protoreflect.ValueOfUint32(r.GetCpus()))
	}
	if r != nil && r.MemoryBytes != nil {
		c.applyResourceChange(spec, named, "memory_bytes", protoreflect.ValueOfInt64(r.GetMemoryBytes()))
	}

	// Apply the new code and variables. Modules that match no stage remain in the map, and are reported below.
	hasVariables := false
	modules := maps.Clone(r.GetModules())
	for _, stage := range FlattenedStages(spec) {
		if text, ok := r.GetModules()[stage.GetPython()]; ok && stage.GetPython() != "" {
			proto.Merge(stage, &pb.Stage{PythonOptions: &pb.PythonOptions{Module: text}})
			delete(modules, stage.GetPython())
		}

		if len(named) > 0 && !slices.Contains(named, stage) {
			continue
		}
		switch {
		case len(r.GetEnv()) == 0:
		case stage.GetCommand() != "":
			proto.Merge(stage, &pb.Stage{CommandOptions: &pb.CommandOptions{Env: r.GetEnv()}})
		case stage.GetPython() != "":
			proto.Merge(stage, &pb.Stage{PythonOptions: &pb.PythonOptions{Env: r.GetEnv()}})
		}
		hasVariables = hasVariables || len(StageEnv(stage)) > 0
	}

	for _, name := range slices.Sorted(maps.Keys(r.GetEnv())) {
		if strings.Contains(name, "=") {
			c.addRequestError("env", joinFieldPath("env", name), "has = in its name", "a variable's name can't contain =")
		}
	}
	if len(r.GetEnv()) > 0 && !hasVariables {
		c.addRequestError("env", "env", "can only be used with programs and Python functions", "leave it out")
	}
	if len(modules) > 0 {
		c.addRequestError("modules", "modules", "has "+quoteTruncated(slices.Sorted(maps.Keys(modules))[0]), "name a Python stage of the job")
	}
	return spec, c.faults
}

// applyResourceChange sets a field of Stage in the programs and Python functions that a retry names, or in all of them
// if it names none. In that case they must have had the same value, because a value that suits one step could otherwise
// silently replace a much larger one.
func (c *specChecker) applyResourceChange(spec *pb.JobSpec, named []*pb.Stage, name string, value protoreflect.Value) {
	field := (*pb.Stage)(nil).ProtoReflect().Descriptor().Fields().ByName(protoreflect.Name(name))
	firstStep := 0
	var firstValue protoreflect.Value
	for i, s := range FlattenedStages(spec) {
		if s.GetCommand() == "" && s.GetPython() == "" || len(named) > 0 && !slices.Contains(named, s) {
			continue
		}
		switch old := s.ProtoReflect().Get(field); {
		case firstStep == 0:
			firstStep, firstValue = i+1, old
		case len(named) == 0 && !old.Equal(firstValue):
			c.addRequestError("steps", fmt.Sprintf("steps %d and %d", firstStep, i+1), "have different values for "+name,
				fmt.Sprintf("name the steps to change, as in --step %d", i+1))
			return
		}
		s.ProtoReflect().Set(field, value)
	}
	if firstStep == 0 {
		c.addRequestError(name, name, "can only be used with programs and Python functions", "leave it out")
	}
}

// addRequestError is like addError, for a fault that is caused by the given field of a retry request.
func (c *specChecker) addRequestError(field, path, problem, hint string) {
	c.appendFault(Fault{RequestField: field, Path: path, Problem: problem, Meant: hint})
}

// RetryRequestField converts the path of a field in the changed job, such as "spec.priority", to a path in the retry
// request, which has no field "spec". Any other path is returned unchanged.
func RetryRequestField(r *pb.RetryJobRequest, field string) string {
	switch rest, isInSpec := strings.CutPrefix(field, "spec"); {
	case !isInSpec:
		return field
	case r.GetLike() != nil && r.GetChanges() == nil:
		return "like" + rest
	default:
		return "changes" + rest
	}
}

// copyRetryOptionAtPath copies the option at a path from one message to another, provided that a retry may change it.
// It reports whether it did.
func copyRetryOptionAtPath(to, from protoreflect.Message, path string) bool {
	name, rest, _ := strings.Cut(path, ".")
	switch field := to.Descriptor().Fields().ByName(protoreflect.Name(name)); {
	case field == nil, name == "follow", name == "kafka": // a stream can't be retried, so its options are refused like unknown fields
	case rest == "" && (canChangeOnRetry(field) || IsStreamReadingOption(field)):
		copyField(to, from, field)
		return true
	case rest != "" && isOptionGroup(field) && field.Cardinality() != protoreflect.Repeated:
		return copyRetryOptionAtPath(to.Mutable(field).Message(), from.Get(field).Message(), rest)
	}
	return false
}

// IsStreamReadingOption reports whether a field is source.format or source.types. A retry may change these only for a stream
// that has processed nothing.
func IsStreamReadingOption(field protoreflect.FieldDescriptor) bool {
	return field.FullName() == "millrace.v1.Source.format" || field.FullName() == "millrace.v1.Source.types"
}

// ChangedReadingOptions returns the paths of the changed options for which IsStreamReadingOption is true.
func ChangedReadingOptions(before, after *pb.JobSpec) []string {
	return changedOptionPaths(before, after, IsStreamReadingOption)
}

// StageEnv returns the environment variables of a stage's program or Python function.
func StageEnv(stage *pb.Stage) map[string]string {
	if stage.GetPython() != "" {
		return stage.GetPythonOptions().GetEnv()
	}
	return stage.GetCommandOptions().GetEnv()
}

// OwnerOnlyChanges returns the paths of the changes that only the job's owner may make. These are changes to the code
// that the job runs, or to the workers that run it.
func OwnerOnlyChanges(before, after *pb.JobSpec) []string {
	return changedOptionPaths(before, after, func(field protoreflect.FieldDescriptor) bool {
		return FieldOptionClass(field) == pb.OptionClass_OPTION_CLASS_CODE || field.Name() == workerLabelsField
	})
}

// ChangesRequiringReplan returns the paths of the changed options that take effect only if the job is planned again.
func ChangesRequiringReplan(before, after *pb.JobSpec) []string {
	paths := changedOptionPaths(before, after, func(field protoreflect.FieldDescriptor) bool {
		appliesWithoutReplan := slices.Contains([]protoreflect.Name{"JobSpec", "Limits", "StepLimits"}, field.Parent().Name())
		isDelay := field.FullName() == "millrace.v1.Batching.delay" // the coordinator applies it
		isPatchedIntoPlan := field.Parent().Name() == "Stage" && (field.Name() == "cpus" || field.Name() == "memory_bytes")
		return FieldOptionClass(field) == pb.OptionClass_OPTION_CLASS_LIMIT && !appliesWithoutReplan && !isDelay && !isPatchedIntoPlan
	})

	// With an input, these two options can change without a new plan. Without one, they are stored in the plan's
	// tables.
	if HasInput(after) {
		paths = slices.DeleteFunc(paths, func(path string) bool { return path == "source.max_record_bytes" || path == "source.on_gap" })
	}
	return paths
}

func changedOptionPaths(before, after *pb.JobSpec, wanted func(protoreflect.FieldDescriptor) bool) []string {
	return pathsWithDifferentHashes(hashOptions(before, wanted), hashOptions(after, wanted))
}
