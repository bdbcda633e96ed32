package jobspec

import (
	_ "embed"
	"encoding/json"
	"math"
	"slices"
	"strings"

	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/millrace/millrace/api/millracev1"
)

// comments.txt holds the comments of job.proto, which the generated descriptors lack. Each
// line has a full name, a tab and the comment. A test keeps it current.
//
//go:generate go test . -run "TestCommentsAreCurrent|TestSchema$" -update
//go:embed comments.txt
var commentsFile string

// Schema returns the JSON Schema (draft 2020-12) of a job file, for editors.
func Schema() []byte {
	s := &schema{comments: readComments(), defs: object{}}
	root := s.message((&pb.JobSpec{}).ProtoReflect().Descriptor())
	root["$schema"] = "https://json-schema.org/draft/2020-12/schema"
	root["title"] = "Millrace job"
	root["$defs"] = s.defs
	data, err := json.MarshalIndent(root, "", "  ")
	if err != nil {
		panic(err) // strings, numbers, lists and maps always marshal
	}
	return append(data, '\n')
}

// object is a JSON object. Its keys are marshaled in sorted order.
type object = map[string]any

// schema collects the definitions that the root refers to.
type schema struct {
	comments map[string]string
	defs     object
}

func readComments() map[string]string {
	comments := map[string]string{}
	for line := range strings.Lines(commentsFile) {
		name, comment, _ := strings.Cut(strings.TrimSuffix(line, "\n"), "\t")
		comments[name] = comment
	}
	return comments
}

// message returns the schema of a message.
func (s *schema) message(m protoreflect.MessageDescriptor) object {
	properties := object{}
	for i := range m.Fields().Len() {
		field := m.Fields().Get(i)
		property := s.field(field)
		property["description"] = s.comments[string(field.FullName())]
		properties[string(field.Name())] = property
	}
	for _, name := range shorthands(m) {
		properties[name] = object{"type": "boolean", "description": "Short for `if_exists: " + name + "`."}
	}
	o := object{
		"type": "object", "description": s.comments[string(m.FullName())],
		"properties": properties, "additionalProperties": false,
	}
	addRules(o, m.Name())
	return o
}

// addRules adds a message's required and mutually exclusive fields.
func addRules(o object, message protoreflect.Name) {
	switch message {
	case "JobSpec":
		o["required"] = []string{"stages"}
	case "Source":
		o["oneOf"] = append(requireEach("stdin", "records", "range"), object{"anyOf": requireEach("files", "kafka")})
	case "Stage":
		o["oneOf"] = requireEach("sql", "command", "python", "function", "repeat")
	case "Repeat":
		o["required"] = []string{"stages", "max_rounds"}
	case "FileSink":
		o["required"] = []string{"folder"}
	case "IntegerRange":
		o["required"] = []string{"to"}
	}
}

// requireEach returns one schema for each name, of the form {"required": [name]}.
func requireEach(names ...string) []object {
	alternatives := make([]object, len(names))
	for i, name := range names {
		alternatives[i] = object{"required": []string{name}}
	}
	return alternatives
}

func (s *schema) field(field protoreflect.FieldDescriptor) object {
	limit := boundOf(field)
	switch {
	case field.IsMap():
		o := object{"type": "object", "additionalProperties": s.entry(field.MapValue(), limit)}
		addCount(o, "maxProperties", limit.max)
		return o
	case field.IsList():
		o := object{"type": "array", "items": s.entry(field, limit)}
		addCount(o, "minItems", limit.min)
		addCount(o, "maxItems", limit.max)
		return o
	}
	return s.single(field, limit)
}

// addCount sets a schema keyword to n, unless n means that there is no limit.
func addCount(o object, keyword string, n float64) {
	if n > 0 && n < inf {
		o[keyword] = n
	}
}

// entry returns the schema of a list's entries, or of a map's values.
func (s *schema) entry(field protoreflect.FieldDescriptor, limit bound) object {
	if field.FullName() == "millrace.v1.CommandOptions.ok_exit" {
		return s.single(field, bound{0, MaxExitStatus, 0})
	}
	return s.single(field, limit.entry())
}

// single returns the schema of a single value.
func (s *schema) single(field protoreflect.FieldDescriptor, limit bound) object {
	switch {
	case isDuration(field):
		return object{"type": "string", "pattern": durationPattern, "examples": []string{"5s", "1m30s", "2d"}}
	case isBytes(field):
		return object{"anyOf": []object{
			number("integer", limit),
			{"type": "string", "pattern": bytesPattern, "examples": []string{"64MiB", "1.5GB"}},
		}}
	case valueTypeOf(field) != nil:
		o := object{"title": valueTypeOf(field).title, "type": "string"}
		if valueTypeOf(field).number {
			return object{"title": o["title"], "anyOf": []object{number("integer", unbounded), {"type": "string"}}}
		}
		return o
	case isShell(field):
		return object{"anyOf": []object{{"type": "boolean"}, s.enum(field)}}
	case field.Message() != nil:
		return s.reference(field.Message())
	case field.Enum() != nil:
		return s.enum(field)
	}
	switch field.Kind() {
	case protoreflect.StringKind:
		o := object{"type": "string"}
		addCount(o, "maxLength", limit.max)
		addCount(o, "minLength", limit.min)
		return o
	case protoreflect.BoolKind:
		return object{"type": "boolean"}
	case protoreflect.DoubleKind:
		return number("number", limit)
	}
	return number("integer", limit)
}

// These patterns describe the syntax that ParseDuration and ParseBytes accept.
const (
	durationPattern = `^[+-]?([0-9]*\.?[0-9]+(d|h|ms|m|s|us|µs|ns))+$|^0$`
	bytesPattern    = `^[0-9]+((\.[0-9]+)? ?[kKmMgGtT][iI]?[bB]?|(\.0+)? ?[bB]?)$`
)

func number(kind string, limit bound) object {
	o := object{"type": kind}
	if limit.min > math.MinInt64 {
		o["minimum"] = limit.min
	}
	if limit.max < inf {
		o["maximum"] = limit.max
	}
	return o
}

func (s *schema) reference(m protoreflect.MessageDescriptor) object {
	name := string(m.Name())
	if _, ok := s.defs[name]; !ok {
		// Store a placeholder first, so that a message that contains itself doesn't recurse forever.
		s.defs[name] = object{}
		s.defs[name] = s.message(m)
	}
	return object{"$ref": "#/$defs/" + name}
}

// enum returns the schema of an enum field, with a description of each value.
func (s *schema) enum(field protoreflect.FieldDescriptor) object {
	var values []object
	enum := field.Enum()
	choices := Choices(field)
	for i := range enum.Values().Len() {
		value := enum.Values().Get(i)
		if short := shortName(enum, value.Number()); slices.Contains(choices, short) {
			values = append(values, object{"const": short, "description": s.comments[string(value.FullName())]})
		}
	}
	return object{"oneOf": values}
}
