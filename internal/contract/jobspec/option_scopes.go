package jobspec

import (
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/connectorspec"
)

// This file reads the annotations on the fields of job.proto. A field's class says what it affects, such as the input
// or the output. Its scopes say in which kinds of job it may be used, so that an option is refused where it would have
// no effect.
//
// Scopes with the same prefix are alternatives, and every prefix that a field uses must match. For example, a field
// with JOB_STREAM, STEP_COMMAND and STEP_PYTHON applies to the programs and Python functions of a stream.

// FieldOptionClass returns a field's OptionClass from job.proto, which says what the field affects, such as the input
// or the output.
func FieldOptionClass(field protoreflect.FieldDescriptor) pb.OptionClass {
	return proto.GetExtension(field.Options(), pb.E_OptionClass).(pb.OptionClass)
}

// FormatFieldScopes describes where a field has an effect, with one phrase for each condition. The reference of job
// files is generated from these phrases.
func FormatFieldScopes(field protoreflect.FieldDescriptor) (phrases []string) {
	for _, group := range declaredScopes(field) {
		phrases = append(phrases, group.String())
	}
	return phrases
}

// fieldContext describes where in a job a field is located. It determines which scopes the field is in.
type fieldContext struct {
	spec          *pb.JobSpec
	topLevelField protoreflect.Name // the top-level field of JobSpec that contains the field
	source        *pb.Source        // the job's source, or a table's options
	stages        []*pb.Stage       // the stage that contains the field, or all stages for a field outside them
}

func newFieldContext(spec *pb.JobSpec) fieldContext {
	return fieldContext{spec: spec, source: spec.GetSource(), stages: FlattenedStages(spec)}
}

// forChildField returns the context of a field of m, given that c is the context of m itself.
func (c fieldContext) forChildField(m protoreflect.Message, field protoreflect.FieldDescriptor) fieldContext {
	switch m := m.Interface().(type) {
	case *pb.JobSpec:
		c.topLevelField = field.Name()
	case *pb.Source:
		c.source = m
	case *pb.Stage:
		c.stages = []*pb.Stage{m}
	}
	return c
}

// isStream reports whether the field belongs to a stream. A table is read as a whole even if a stream joins it.
func (c fieldContext) isStream() bool {
	return c.spec.GetFollow() != nil && c.topLevelField != "table_options"
}

// readsFiles reports whether the input is files. A job without an input reads its tables, which count as files.
func (c fieldContext) readsFiles() bool {
	return len(c.source.GetFiles()) > 0 || !HasInput(&pb.JobSpec{Source: c.source})
}

func (c fieldContext) readsTopics() bool { return connectorspec.SourceFieldName(c.source) != "" }

// sortsByKey reports whether records are sorted for a reducer, a function of groups or a partitioned output.
func (c fieldContext) sortsByKey() bool {
	isReducer := func(stage *pb.Stage) bool {
		return stage.GetExchange() == pb.Exchange_EXCHANGE_SORT || len(stage.GetPythonOptions().GetGroupBy()) > 0
	}
	return slices.ContainsFunc(c.stages, isReducer) || len(c.spec.GetSink().GetFiles().GetPartitionBy()) > 0
}

// ResultGoesToClient reports whether a job's result is returned to the client, because its sink names no other output.
func ResultGoesToClient(to *pb.Sink) bool {
	return connectorspec.SinkFieldName(to) == ""
}

// EndsInFunction reports whether a job's last stage calls a Python or a Go function.
func EndsInFunction(spec *pb.JobSpec) bool {
	stages := spec.GetStages()
	if len(stages) == 0 {
		return false
	}
	last := stages[len(stages)-1]
	return last.GetPython() != "" || last.GetFunction() != ""
}

// hasProcessorType reports whether one of the context's stages has a processor of type P. A stage without a processor
// also matches, so that this mistake doesn't cause further faults.
func hasProcessorType[P any](c fieldContext) bool {
	return slices.ContainsFunc(c.stages, func(stage *pb.Stage) bool {
		_, is := stage.GetProcessor().(P)
		return is || stage.GetProcessor() == nil
	})
}

func (c fieldContext) hasPythonBatchFunction() bool {
	return slices.ContainsFunc(c.stages, func(stage *pb.Stage) bool { return stage.GetPythonOptions().GetBatches() })
}

// mayHaveInputFormat reports whether the input could be in the given format. An unspecified format matches all formats,
// because the planner detects it later.
func (c fieldContext) mayHaveInputFormat(format pb.Format) bool {
	return c.source.GetFormat() == format || c.source.GetFormat() == pb.Format_FORMAT_UNSPECIFIED
}

// scopeMatchers holds the name and the matching function of each scope. A scope is a kind of job in which an option may
// be used.
var scopeMatchers = map[pb.Scope]struct {
	name    string // completes the message "can only be used with ..."
	matches func(fieldContext) bool
}{
	pb.Scope_SCOPE_JOB_TOPICS:      {"jobs that read topics", fieldContext.readsTopics},
	pb.Scope_SCOPE_JOB_INCREMENTAL: {"incremental jobs", func(c fieldContext) bool { return c.spec.GetIncremental() }},
	pb.Scope_SCOPE_JOB_FINITE:      {"jobs that are not streams", func(c fieldContext) bool { return !c.isStream() }},
	pb.Scope_SCOPE_JOB_STREAM:      {"streams", fieldContext.isStream},

	pb.Scope_SCOPE_STEP_SQL:            {"queries", hasProcessorType[*pb.Stage_Sql]},
	pb.Scope_SCOPE_STEP_COMMAND:        {"programs", hasProcessorType[*pb.Stage_Command]},
	pb.Scope_SCOPE_STEP_FUNCTION:       {"deployed functions", hasProcessorType[*pb.Stage_Function]},
	pb.Scope_SCOPE_STEP_PYTHON:         {"Python functions", hasProcessorType[*pb.Stage_Python]},
	pb.Scope_SCOPE_STEP_PYTHON_BATCHES: {"a function of batches", fieldContext.hasPythonBatchFunction},
	pb.Scope_SCOPE_STEP_SORTED:         {"jobs with a reducer, groups or a partitioned output", fieldContext.sortsByKey},

	pb.Scope_SCOPE_INPUT_FILES:   {"input files", fieldContext.readsFiles},
	pb.Scope_SCOPE_INPUT_STDIN:   {"standard input", func(c fieldContext) bool { return c.source.GetStdin() }},
	pb.Scope_SCOPE_INPUT_RECORDS: {"inline records", func(c fieldContext) bool { return len(c.source.GetRecords()) > 0 }},
	pb.Scope_SCOPE_INPUT_RANGE:   {"ranges", func(c fieldContext) bool { return c.source.GetRange() != nil }},
	pb.Scope_SCOPE_INPUT_KAFKA:   {"topics", fieldContext.readsTopics},

	pb.Scope_SCOPE_FORMAT_LINES: {"lines", func(c fieldContext) bool { return c.mayHaveInputFormat(pb.Format_FORMAT_LINES) }},
	pb.Scope_SCOPE_FORMAT_CSV:   {"CSV", func(c fieldContext) bool { return c.mayHaveInputFormat(pb.Format_FORMAT_CSV) }},
	pb.Scope_SCOPE_FORMAT_JSON:  {"JSON", func(c fieldContext) bool { return c.mayHaveInputFormat(pb.Format_FORMAT_JSON) }},

	pb.Scope_SCOPE_OUTPUT_CLIENT:    {"results for the client", func(c fieldContext) bool { return ResultGoesToClient(c.spec.GetSink()) }},
	pb.Scope_SCOPE_OUTPUT_FILES:     {"output files", func(c fieldContext) bool { return c.spec.GetSink().GetFiles() != nil }},
	pb.Scope_SCOPE_OUTPUT_KAFKA:     {"output topics", func(c fieldContext) bool { return c.spec.GetSink().GetKafka() != nil }},
	pb.Scope_SCOPE_OUTPUT_OF_STREAM: {"streams", fieldContext.isStream},

	pb.Scope_SCOPE_UNDER_SOURCE: {"the job's source", func(c fieldContext) bool { return c.topLevelField == "source" }},
	pb.Scope_SCOPE_UNDER_SINK:   {"the job's sink", func(c fieldContext) bool { return c.topLevelField == "sink" }},
}

// scopeHints holds advice on how to make a job match a scope, for the scopes where adding one option is enough.
var scopeHints = map[pb.Scope]string{
	pb.Scope_SCOPE_JOB_STREAM:          ", or add follow: {} (--follow)",
	pb.Scope_SCOPE_JOB_INCREMENTAL:     ", or add incremental: true (--incremental)",
	pb.Scope_SCOPE_STEP_PYTHON_BATCHES: ", or add batches: true (--python-batches)",
}

// scopeAlternatives is a list of alternative scopes. A job must match at least one of them.
type scopeAlternatives []pb.Scope

// declaredScopes returns the scopes that a field declares in job.proto, grouped by prefix, such as SCOPE_JOB or
// SCOPE_INPUT.
func declaredScopes(field protoreflect.FieldDescriptor) (groups []scopeAlternatives) {
	for _, scope := range proto.GetExtension(field.Options(), pb.E_AppliesTo).([]pb.Scope) {
		hasSameCategory := func(g scopeAlternatives) bool { return scopeCategory(g[0]) == scopeCategory(scope) }
		if i := slices.IndexFunc(groups, hasSameCategory); i >= 0 {
			groups[i] = append(groups[i], scope)
		} else {
			groups = append(groups, scopeAlternatives{scope})
		}
	}
	return groups
}

// scopeCategory returns a scope's prefix, such as "job" for SCOPE_JOB_STREAM.
func scopeCategory(scope pb.Scope) string {
	name, _, _ := strings.Cut(EnumShortName(scope), "_")
	return name
}

// String lists the scopes: "lines, CSV and JSON".
func (g scopeAlternatives) String() string {
	switch first := scopeMatchers[g[0]].name; len(g) {
	case 1:
		return first
	case 2:
		return first + " and " + g[1:].String()
	default:
		return first + ", " + g[1:].String()
	}
}

// checkFieldScope rejects a field that is set in a kind of job where it has no effect.
func (c *specChecker) checkFieldScope(path string, field protoreflect.FieldDescriptor, value protoreflect.Value) {
	if disablesFeature(field, value) {
		return
	}
	for _, group := range declaredScopes(field) {
		if !slices.ContainsFunc(group, func(scope pb.Scope) bool { return scopeMatchers[scope].matches(c.fieldContext) }) {
			c.appendFault(Fault{
				Path: path, Problem: "can only be used with " + group.String(),
				Meant: "leave it out" + scopeHints[group[0]], OutOfScope: true,
			})
			return
		}
	}
}

// disablesFeature reports whether a value is `false` or `none`. A job may turn a feature off even where the feature
// doesn't apply.
func disablesFeature(field protoreflect.FieldDescriptor, value protoreflect.Value) bool {
	if number, ok := value.Interface().(protoreflect.EnumNumber); ok {
		return shortNameForEnumNumber(field.Enum(), number) == "none"
	}
	on, isBool := value.Interface().(bool)
	return isBool && !on
}
