package jobspec

import (
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/endpoint"
)

// This file reads the annotations on the fields of job.proto. A field's class says what it affects, such as the
// input or the output. Its scopes say in which kinds of jobs it may be used.

// ClassOf returns a field's OptionClass from job.proto, which says what the field affects, such as the input or
// the output.
func ClassOf(field protoreflect.FieldDescriptor) pb.OptionClass {
	return proto.GetExtension(field.Options(), pb.E_OptionClass).(pb.OptionClass)
}

// AppliesTo describes where a field has an effect, with one phrase for each condition. The reference of job files is
// generated from these phrases.
func AppliesTo(field protoreflect.FieldDescriptor) (phrases []string) {
	for _, group := range scopesOf(field) {
		phrases = append(phrases, group.String())
	}
	return phrases
}

// site describes where in a job a field is located. It determines which scopes the field is in.
type site struct {
	spec   *pb.JobSpec
	under  protoreflect.Name // the top-level field of JobSpec that contains the field
	source *pb.Source        // the job's source, or a table's options
	stages []*pb.Stage       // the stage that contains the field, or all stages for a field outside them
}

func siteOf(spec *pb.JobSpec) site {
	return site{spec: spec, source: spec.GetSource(), stages: Stages(spec)}
}

// enter returns the site of a field of m, given that s is the site of m itself.
func (s site) enter(m protoreflect.Message, field protoreflect.FieldDescriptor) site {
	switch m := m.Interface().(type) {
	case *pb.JobSpec:
		s.under = field.Name()
	case *pb.Source:
		s.source = m
	case *pb.Stage:
		s.stages = []*pb.Stage{m}
	}
	return s
}

func (s site) isStream() bool { return s.spec.GetFollow() != nil && s.under != "table_options" }

// readsFiles reports whether the input is files. A job without an input reads its tables, which count as files.
func (s site) readsFiles() bool {
	return len(s.source.GetFiles()) > 0 || !HasInput(&pb.JobSpec{Source: s.source})
}

func (s site) readsTopics() bool { return endpoint.SourceField(s.source) != "" }

func (s site) sorts() bool {
	isReducer := func(stage *pb.Stage) bool {
		return stage.GetExchange() == pb.Exchange_EXCHANGE_SORT || len(stage.GetPythonOptions().GetGroupBy()) > 0
	}
	return slices.ContainsFunc(s.stages, isReducer) || len(s.spec.GetSink().GetFiles().GetPartitionBy()) > 0
}

// GoesToClient reports whether a job's result is returned to the client, because its sink names no other output.
func GoesToClient(to *pb.Sink) bool {
	return endpoint.SinkField(to) == ""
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

// hasStep reports whether one of a site's stages has a processor of type P. A stage without a processor also
// matches, so that this mistake doesn't cause further faults.
func hasStep[P any](s site) bool {
	return slices.ContainsFunc(s.stages, func(stage *pb.Stage) bool {
		_, is := stage.GetProcessor().(P)
		return is || stage.GetProcessor() == nil
	})
}

func (s site) takesBatches() bool {
	return slices.ContainsFunc(s.stages, func(stage *pb.Stage) bool { return stage.GetPythonOptions().GetBatches() })
}

// mayBe reports whether the input could be in the given format. An unspecified format matches all formats, because
// the planner detects it later.
func (s site) mayBe(format pb.Format) bool {
	return s.source.GetFormat() == format || s.source.GetFormat() == pb.Format_FORMAT_UNSPECIFIED
}

// scopes holds the name and the matching function of each scope. A scope is a kind of job in which an option may
// be used.
var scopes = map[pb.Scope]struct {
	name    string // completes the message "can only be used with ..."
	matches func(site) bool
}{
	pb.Scope_SCOPE_JOB_TOPICS:      {"jobs that read topics", site.readsTopics},
	pb.Scope_SCOPE_JOB_INCREMENTAL: {"incremental jobs", func(s site) bool { return s.spec.GetIncremental() }},
	pb.Scope_SCOPE_JOB_FINITE:      {"jobs that are not streams", func(s site) bool { return !s.isStream() }},
	pb.Scope_SCOPE_JOB_STREAM:      {"streams", site.isStream},

	pb.Scope_SCOPE_STEP_SQL:            {"queries", hasStep[*pb.Stage_Sql]},
	pb.Scope_SCOPE_STEP_COMMAND:        {"programs", hasStep[*pb.Stage_Command]},
	pb.Scope_SCOPE_STEP_FUNCTION:       {"Go functions", hasStep[*pb.Stage_Function]},
	pb.Scope_SCOPE_STEP_PYTHON:         {"Python functions", hasStep[*pb.Stage_Python]},
	pb.Scope_SCOPE_STEP_PYTHON_BATCHES: {"a function of batches", site.takesBatches},
	pb.Scope_SCOPE_STEP_SORTED:         {"jobs with a reducer, groups or a partitioned output", site.sorts},

	pb.Scope_SCOPE_INPUT_FILES:   {"input files", site.readsFiles},
	pb.Scope_SCOPE_INPUT_STDIN:   {"standard input", func(s site) bool { return s.source.GetStdin() }},
	pb.Scope_SCOPE_INPUT_RECORDS: {"inline records", func(s site) bool { return len(s.source.GetRecords()) > 0 }},
	pb.Scope_SCOPE_INPUT_RANGE:   {"ranges", func(s site) bool { return s.source.GetRange() != nil }},
	pb.Scope_SCOPE_INPUT_KAFKA:   {"topics", site.readsTopics},

	pb.Scope_SCOPE_FORMAT_LINES: {"lines", func(s site) bool { return s.mayBe(pb.Format_FORMAT_LINES) }},
	pb.Scope_SCOPE_FORMAT_CSV:   {"CSV", func(s site) bool { return s.mayBe(pb.Format_FORMAT_CSV) }},
	pb.Scope_SCOPE_FORMAT_JSON:  {"JSON", func(s site) bool { return s.mayBe(pb.Format_FORMAT_JSON) }},

	pb.Scope_SCOPE_OUTPUT_CLIENT:    {"results for the client", func(s site) bool { return GoesToClient(s.spec.GetSink()) }},
	pb.Scope_SCOPE_OUTPUT_FILES:     {"output files", func(s site) bool { return s.spec.GetSink().GetFiles() != nil }},
	pb.Scope_SCOPE_OUTPUT_KAFKA:     {"output topics", func(s site) bool { return s.spec.GetSink().GetKafka() != nil }},
	pb.Scope_SCOPE_OUTPUT_OF_STREAM: {"streams", site.isStream},

	pb.Scope_SCOPE_UNDER_SOURCE: {"the job's source", func(s site) bool { return s.under == "source" }},
	pb.Scope_SCOPE_UNDER_SINK:   {"the job's sink", func(s site) bool { return s.under == "sink" }},
}

// scopeHints holds advice on how to make a job match a scope, for the scopes where adding one option is enough.
var scopeHints = map[pb.Scope]string{
	pb.Scope_SCOPE_JOB_STREAM:          ", or add follow: {} (--follow)",
	pb.Scope_SCOPE_JOB_INCREMENTAL:     ", or add incremental: true (--incremental)",
	pb.Scope_SCOPE_STEP_PYTHON_BATCHES: ", or add batches: true (--python-batches)",
}

// scopeGroup is a list of alternative scopes. A job must match at least one of them.
type scopeGroup []pb.Scope

// scopesOf returns the scopes that a field declares in job.proto, grouped by prefix, such as SCOPE_JOB or
// SCOPE_INPUT.
func scopesOf(field protoreflect.FieldDescriptor) (groups []scopeGroup) {
	for _, scope := range proto.GetExtension(field.Options(), pb.E_AppliesTo).([]pb.Scope) {
		if i := slices.IndexFunc(groups, func(g scopeGroup) bool { return groupName(g[0]) == groupName(scope) }); i >= 0 {
			groups[i] = append(groups[i], scope)
		} else {
			groups = append(groups, scopeGroup{scope})
		}
	}
	return groups
}

func groupName(scope pb.Scope) string {
	name, _, _ := strings.Cut(ShortName(scope), "_")
	return name
}

// String lists the scopes: "lines, CSV and JSON".
func (g scopeGroup) String() string {
	switch first := scopes[g[0]].name; len(g) {
	case 1:
		return first
	case 2:
		return first + " and " + g[1:].String()
	default:
		return first + ", " + g[1:].String()
	}
}

// applies rejects a field that is set in a kind of job where it has no effect.
func (c *checker) applies(path string, field protoreflect.FieldDescriptor, value protoreflect.Value) {
	if turnsOff(field, value) {
		return
	}
	for _, group := range scopesOf(field) {
		if !slices.ContainsFunc(group, func(scope pb.Scope) bool { return scopes[scope].matches(c.site) }) {
			c.addFault(Fault{Path: path, Problem: "can only be used with " + group.String(), Meant: "leave it out" + scopeHints[group[0]], OutOfScope: true})
			return
		}
	}
}

// turnsOff reports whether a value is `false` or `none`. A job may turn a feature off even where the feature
// doesn't apply.
func turnsOff(field protoreflect.FieldDescriptor, value protoreflect.Value) bool {
	if number, ok := value.Interface().(protoreflect.EnumNumber); ok {
		return shortName(field.Enum(), number) == "none"
	}
	on, isBool := value.Interface().(bool)
	return isBool && !on
}
