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

// This file generates the JSON Schema with which editors complete and validate job files. It walks the descriptor of
// JobSpec, and takes the bounds from limits.go and the descriptions from the comments in job.proto. Each message
// becomes one entry in $defs. The schema can't express most rules that involve several fields, so Check is stricter.

// comments.txt holds the comments of job.proto, which the generated descriptors lack. Each
// line has a full name, a tab and the comment. A test keeps it current.
//
//go:generate go test . -run "TestSchema_CommentsMatchProto|TestSchema_MatchesGolden$" -update
//go:embed comments.txt
var embeddedProtoComments string

// JSONSchema returns the JSON Schema (draft 2020-12) of a job file, for editors.
func JSONSchema() []byte {
	b := &schemaBuilder{commentsByFullName: parseProtoComments(), definitions: jsonObject{}}
	root := b.buildMessageSchema((&pb.JobSpec{}).ProtoReflect().Descriptor())
	root["$schema"] = "https://json-schema.org/draft/2020-12/schema"
	root["title"] = "Millrace job"
	root["$defs"] = b.definitions

	data, err := json.MarshalIndent(root, "", "  ")
	if err != nil {
		panic(err) // strings, numbers, lists and maps always marshal
	}
	return append(data, '\n')
}

// jsonObject is a JSON object. Its keys are marshaled in sorted order.
type jsonObject = map[string]any

// schemaBuilder collects the definitions that the root refers to.
type schemaBuilder struct {
	commentsByFullName map[string]string
	definitions        jsonObject
}

func parseProtoComments() map[string]string {
	comments := map[string]string{}
	for line := range strings.Lines(embeddedProtoComments) {
		name, comment, _ := strings.Cut(strings.TrimSuffix(line, "\n"), "\t")
		comments[name] = comment
	}
	return comments
}

// buildMessageSchema returns the schema of a message.
func (b *schemaBuilder) buildMessageSchema(m protoreflect.MessageDescriptor) jsonObject {
	properties := jsonObject{}
	for i := range m.Fields().Len() {
		field := m.Fields().Get(i)
		property := b.buildFieldSchema(field)
		property["description"] = b.commentsByFullName[string(field.FullName())]
		properties[string(field.Name())] = property
	}
	for _, name := range ifExistsShorthands(m) {
		properties[name] = jsonObject{"type": "boolean", "description": "Short for `if_exists: " + name + "`."}
	}

	o := jsonObject{
		"type": "object", "description": b.commentsByFullName[string(m.FullName())],
		"properties": properties, "additionalProperties": false,
	}
	addRequiredFieldRules(o, m.Name())
	return o
}

// addRequiredFieldRules adds a message's required and mutually exclusive fields.
func addRequiredFieldRules(o jsonObject, message protoreflect.Name) {
	switch message {
	case "JobSpec":
		o["required"] = []string{"stages"}
	case "Source":
		o["oneOf"] = append(requiredFieldSchemas("stdin", "records", "range"), jsonObject{"anyOf": requiredFieldSchemas("files", "kafka")})
	case "Stage":
		o["oneOf"] = requiredFieldSchemas("sql", "command", "python", "function", "repeat")
	case "Repeat":
		o["required"] = []string{"stages", "max_rounds"}
	case "FileSink":
		o["required"] = []string{"folder"}
	case "IntegerRange":
		o["required"] = []string{"to"}
	}
}

// requiredFieldSchemas returns one schema for each name, of the form {"required": [name]}.
func requiredFieldSchemas(names ...string) []jsonObject {
	alternatives := make([]jsonObject, len(names))
	for i, name := range names {
		alternatives[i] = jsonObject{"required": []string{name}}
	}
	return alternatives
}

func (b *schemaBuilder) buildFieldSchema(field protoreflect.FieldDescriptor) jsonObject {
	limit := boundsForField(field)
	switch {
	case field.IsMap():
		o := jsonObject{"type": "object", "additionalProperties": b.buildElementSchema(field.MapValue(), limit)}
		addSizeConstraint(o, "maxProperties", limit.max)
		return o
	case field.IsList():
		o := jsonObject{"type": "array", "items": b.buildElementSchema(field, limit)}
		addSizeConstraint(o, "minItems", limit.min)
		addSizeConstraint(o, "maxItems", limit.max)
		return o
	}
	return b.buildValueSchema(field, limit)
}

// addSizeConstraint sets a schema keyword to n, unless n means that there is no limit.
func addSizeConstraint(o jsonObject, keyword string, n float64) {
	if n > 0 && n < noUpperBound {
		o[keyword] = n
	}
}

// buildElementSchema returns the schema of a list's entries, or of a map's values.
func (b *schemaBuilder) buildElementSchema(field protoreflect.FieldDescriptor, limit fieldBounds) jsonObject {
	if field.FullName() == "millrace.v1.CommandOptions.ok_exit" {
		return b.buildValueSchema(field, fieldBounds{0, MaxExitStatus, 0})
	}
	return b.buildValueSchema(field, limit.elementBounds())
}

// buildValueSchema returns the schema of a single value.
func (b *schemaBuilder) buildValueSchema(field protoreflect.FieldDescriptor, limit fieldBounds) jsonObject {
	switch {
	case isDuration(field):
		return jsonObject{"type": "string", "pattern": durationPattern, "examples": []string{"5s", "1m30s", "2d"}}
	case isByteSizeField(field):
		return jsonObject{"anyOf": []jsonObject{
			numberSchema("integer", limit),
			{"type": "string", "pattern": byteSizePattern, "examples": []string{"64MiB", "1.5GB"}},
		}}
	case scalarMessageTypeForField(field) != nil:
		o := jsonObject{"title": scalarMessageTypeForField(field).displayName, "type": "string"}
		if scalarMessageTypeForField(field).acceptsInteger {
			return jsonObject{"title": o["title"], "anyOf": []jsonObject{numberSchema("integer", defaultBounds), {"type": "string"}}}
		}
		return o
	case isShellField(field):
		return jsonObject{"anyOf": []jsonObject{{"type": "boolean"}, b.buildEnumSchema(field)}}
	case field.Message() != nil:
		return b.defineAndReference(field.Message())
	case field.Enum() != nil:
		return b.buildEnumSchema(field)
	}

	switch field.Kind() {
	case protoreflect.StringKind:
		o := jsonObject{"type": "string"}
		addSizeConstraint(o, "maxLength", limit.max)
		addSizeConstraint(o, "minLength", limit.min)
		return o
	case protoreflect.BoolKind:
		return jsonObject{"type": "boolean"}
	case protoreflect.DoubleKind:
		return numberSchema("number", limit)
	}
	return numberSchema("integer", limit)
}

// These patterns describe the syntax that ParseDuration and ParseBytes accept.
const (
	durationPattern = `^[+-]?([0-9]*\.?[0-9]+(d|h|ms|m|s|us|µs|ns))+$|^0$`
	byteSizePattern = `^[0-9]+((\.[0-9]+)? ?[kKmMgGtT][iI]?[bB]?|(\.0+)? ?[bB]?)$`
)

func numberSchema(kind string, limit fieldBounds) jsonObject {
	o := jsonObject{"type": kind}
	if limit.min > math.MinInt64 {
		o["minimum"] = limit.min
	}
	if limit.max < noUpperBound {
		o["maximum"] = limit.max
	}
	return o
}

// defineAndReference returns a $ref to a message's schema, and adds that schema to the definitions on first use.
func (b *schemaBuilder) defineAndReference(m protoreflect.MessageDescriptor) jsonObject {
	name := string(m.Name())
	if _, ok := b.definitions[name]; !ok {
		// Store a placeholder first, so that a message that contains itself doesn't recurse forever.
		b.definitions[name] = jsonObject{}
		b.definitions[name] = b.buildMessageSchema(m)
	}
	return jsonObject{"$ref": "#/$defs/" + name}
}

// buildEnumSchema returns the schema of an enum field, with a description of each value.
func (b *schemaBuilder) buildEnumSchema(field protoreflect.FieldDescriptor) jsonObject {
	var values []jsonObject
	enum := field.Enum()
	choices := AllowedEnumNames(field)
	for i := range enum.Values().Len() {
		value := enum.Values().Get(i)
		if short := shortNameForEnumNumber(enum, value.Number()); slices.Contains(choices, short) {
			values = append(values, jsonObject{"const": short, "description": b.commentsByFullName[string(value.FullName())]})
		}
	}
	return jsonObject{"oneOf": values}
}
