package jobspec

import (
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/millrace/millrace/api/millracev1"
)

// optionPath is the path of fields from a job to one of its options.
type optionPath []protoreflect.FieldDescriptor

func (o optionPath) field() protoreflect.FieldDescriptor { return o[len(o)-1] }

// listOptionPaths returns the fields of a message at all depths. It doesn't descend into a field that is already on the
// path, so recursive messages terminate.
func listOptionPaths(m protoreflect.MessageDescriptor, above optionPath) (all []optionPath) {
	for i := range m.Fields().Len() {
		field := m.Fields().Get(i)
		o, inner := append(slices.Clip(above), field), field.Message()
		if field.IsMap() {
			inner = field.MapValue().Message()
		}
		all = append(all, o)
		if inner != nil && inner.ParentFile().Package() == "millrace.v1" && !slices.Contains(above, field) {
			all = append(all, listOptionPaths(inner, o)...)
		}
	}
	return all
}

func allOptions() []optionPath {
	return listOptionPaths((&pb.JobSpec{}).ProtoReflect().Descriptor(), nil)
}

// setArbitraryValue sets the option in m to an arbitrary value, and returns the option's path.
func (o optionPath) setArbitraryValue(m protoreflect.Message) string {
	field, name, key := o[0], string(o[0].Name()), protoreflect.ValueOfString("t")
	switch below := o[1:]; {
	case len(below) > 0 && field.IsMap():
		return name + ".t." + below.setArbitraryValue(m.Mutable(field).Map().Mutable(key.MapKey()).Message())
	case len(below) > 0 && field.IsList():
		list := m.Mutable(field).List()
		if list.Len() == 0 {
			list.AppendMutable()
		}
		return name + "[0]." + below.setArbitraryValue(list.Get(0).Message())
	case len(below) > 0:
		return name + "." + below.setArbitraryValue(m.Mutable(field).Message())
	case field.IsMap():
		entries := m.Mutable(field).Map()
		entries.Set(key.MapKey(), entries.NewValue())
	case field.IsList():
		list := m.Mutable(field).List()
		list.Append(list.NewElement())
	case field.Message() != nil:
		m.Mutable(field)
	case field.Enum() != nil:
		m.Set(field, protoreflect.ValueOfEnum(field.Enum().Values().Get(field.Enum().Values().Len()-1).Number()))
	default:
		v, ok := map[protoreflect.Kind]protoreflect.Value{
			protoreflect.StringKind: key, protoreflect.BoolKind: protoreflect.ValueOfBool(true), protoreflect.DoubleKind: protoreflect.ValueOfFloat64(1),
		}[field.Kind()]
		if !ok {
			v, _ = parseInteger(field.Kind(), "1")
		}
		m.Set(field, v)
	}
	return name
}

func TestOptions_EveryFieldHasClass(t *testing.T) {
	for _, o := range allOptions() {
		if class := FieldOptionClass(o.field()); class == pb.OptionClass_OPTION_CLASS_UNSPECIFIED || class == pb.OptionClass_OPTION_CLASS_INHERITED && len(o) == 1 {
			t.Errorf("%s has no class: give it an (option_class) in job.proto", o.field().FullName())
		}
	}
}

// jobsWithScopes lists valid jobs, each with the scopes that it matches. A row omits a group of scopes if the job
// matches the defaults in defaultScopes for that group. The input is a file and the stage is a query, unless the row
// says otherwise.
var jobsWithScopes = []struct{ job, scopes string }{
	{"", ""},
	{"incremental: true", "job_finite job_incremental"},
	{"follow: {}", "job_stream"},
	{"stages: [{command: cat}]", "step_command"},
	{"stages: [{command: cat}], follow: {}", "step_command job_stream"},
	{"stages: [{command: cat}, {command: cat, exchange: sort}]", "step_command step_sorted"},
	{"stages: [{command: cat}], sink: {files: {folder: o, partition_by: [k]}}", "step_command step_sorted output_files"},
	{"stages: [{function: f}]", "step_function"},
	{"stages: [{python: 'f.py:f'}]", "step_python"},
	{"stages: [{python: 'f.py:f', python_options: {batches: true}}]", "step_python step_python_batches"},
	{"source: {}", ""},
	{"source: {stdin: true}", "input_stdin"},
	{"source: {records: [a]}", "input_records"},
	{"source: {range: {to: 1}}", "input_range"},
	{"source: {lists: [{values: [a]}]}, stages: [{command: echo}]", "input_lists step_command"},
	{"source: {kafka: {brokers: [b], topics: [t]}}, follow: {}", "input_kafka job_stream"},
	{"source: {kafka: {brokers: [b], topics: [t]}}", "input_kafka job_finite job_topics"},
	{"source: {files: [a], format: lines}", "format_lines"},
	{"source: {files: [a], format: csv}", "format_csv"},
	{"source: {files: [a], format: json}", "format_json"},
	{"source: {files: [a], format: parquet}", "format_parquet"},
	{"source: {files: [a], format: files}", "format_files"},
	{"sink: {files: {folder: o}}", "output_files"},
	{"sink: {postgres: {url: 'postgres://h/d', table: t}}", "output_postgres"},
	{"sink: {kafka: {brokers: [b], topics: [t]}}, follow: {}", "output_kafka job_stream"},
	{"sink: {webhook: {url: 'http://h'}}, follow: {}", "output_webhook job_stream"},
}

const defaultScopes = "job_finite step_sql input_files format_lines format_csv format_json output_client"

// appliesInScopes reports whether the option applies to a job, given the scopes from the job's row in jobsWithScopes.
// It looks only at the scopes that the option declares.
func (o optionPath) appliesInScopes(own string) bool {
	if o[0].Name() == "table_options" { // a table's options don't depend on the kind of job
		own = ""
	}
	own += " under_" + string(o[0].Name())
	named, matched := map[string]bool{}, map[string]bool{}
	for _, scope := range proto.GetExtension(o.field().Options(), pb.E_AppliesTo).([]pb.Scope) {
		group, has := scopeCategory(scope), own
		if !strings.Contains(own, group+"_") {
			has = defaultScopes
		}
		named[group] = true
		if slices.Contains(strings.Fields(has), EnumShortName(scope)) {
			matched[group] = true
		}
	}
	return len(matched) == len(named)
}

func TestOptions_AreRejectedOutsideTheirScope(t *testing.T) {
	options, accepted, refused := allOptions(), map[protoreflect.FullName]bool{}, map[protoreflect.FullName]bool{}
	for _, kind := range jobsWithScopes {
		text := kind.job
		for name, value := range map[string]string{"source: ": "{files: [a]}", "stages: ": "[{sql: FROM t}]"} {
			if !strings.Contains(text, name) {
				text = name + value + ", " + text
			}
		}
		job, err := ParseJob([]byte("{"+strings.TrimSuffix(text, ", ")+"}"), kind.job)
		if err != nil {
			t.Fatal(err)
		}
		for _, o := range options {
			spec := proto.CloneOf(job)
			if len(o) > 2 && o[1].Name() == "repeat" { // for an option inside a repeat, wrap the job's stages in one
				spec.Stages = []*pb.Stage{{Processor: &pb.Stage_Repeat{Repeat: &pb.Repeat{Stages: spec.Stages}}}}
			}
			path := o.setArbitraryValue(spec.ProtoReflect())
			got := slices.ContainsFunc(Check(spec), func(f Fault) bool { return f.Path == path && strings.HasPrefix(f.Problem, "can only be used with") })
			if got == o.appliesInScopes(kind.scopes) {
				t.Errorf("%s in {%s}: refused = %t", path, kind.job, got)
			}
			name := o.field().FullName()
			accepted[name], refused[name] = accepted[name] || !got, refused[name] || got
		}
	}
	for _, o := range options {
		if name := o.field().FullName(); !accepted[name] || !refused[name] && len(declaredScopes(o.field())) > 0 {
			t.Errorf("jobsWithScopes lacks a job that accepts %s, or one that refuses it", name)
		}
	}
}

func TestOptions_ValidateIfExistsAndShorthands(t *testing.T) {
	const topic = "follow: {}, sink: {kafka: {brokers: [b], topics: [t]"
	for fields, want := range map[string]string{
		"sink: {files: {folder: o, append: true, overwrite: false}}":         "",
		"sink: {files: {folder: o, append: true, overwrite: true}}":          "overwrite can't be used with append",
		"sink: {files: {folder: o, append: true, if_exists: overwrite}}":     "if_exists can't be used with append",
		"sink: {overwrite: true}":                                            "it belongs under files or postgres",
		"sink: {files: {folder: o, overwrite_partitions: true}}, follow: {}": "can't replace partitions in a stream",
		"sink: {postgres: {if_exists: overwrite_partitions}}":                "can't replace partitions of a table",
		topic + "}, format: json}":                                           "",
	} {
		_, err := ParseJob([]byte("{source: {files: [a], hive_partitioning: false, compression: none}, stages: [{sql: x}], "+fields+"}"), "job")
		if (err == nil) != (want == "") || err != nil && !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got %v, want %q", fields, err, want)
		}
	}
}
