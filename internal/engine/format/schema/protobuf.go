package schema

import (
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/bufbuild/protocompile"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/descriptorpb"
	"google.golang.org/protobuf/types/dynamicpb"

	"github.com/millrace/millrace/internal/engine/format/textreader"
)

// This file compiles Protobuf schemas at run time, and derives an SQL type from a message type. Messages become
// STRUCTs, except for well-known types such as Timestamp, which become scalars. protoDecoder writes the values in the
// corresponding form.

// ProtoFile is a Protobuf schema, which may define several types of messages.
type ProtoFile struct{ file protoreflect.FileDescriptor }

// builtInProtoFiles holds the .proto files that a schema in a registry may import without declaring a reference to
// them. Protobuf's standard files may be imported too, but are not listed here.
var builtInProtoFiles = map[string]string{
	"confluent/meta.proto": `package confluent; import "google/protobuf/descriptor.proto";
		message Meta { string doc = 1; map<string, string> params = 2; repeated string tags = 3; }
		extend google.protobuf.FileOptions { Meta file_meta = 1088; }
		extend google.protobuf.MessageOptions { Meta message_meta = 1088; }
		extend google.protobuf.FieldOptions { Meta field_meta = 1088; }
		extend google.protobuf.EnumOptions { Meta enum_meta = 1088; }
		extend google.protobuf.EnumValueOptions { Meta enum_value_meta = 1088; }`,
	"confluent/type/decimal.proto":  confluentDecimalProto,
	"confluent/types/decimal.proto": confluentDecimalProto, // the Python client's name for the file
	"google/type/date.proto":        `package google.type; message Date { int32 year = 1; int32 month = 2; int32 day = 3; }`,
	"google/type/decimal.proto":     `package google.type; message Decimal { string value = 1; }`,
	"google/type/latlng.proto":      `package google.type; message LatLng { double latitude = 1; double longitude = 2; }`,
	"google/type/money.proto":       `package google.type; message Money { string currency_code = 1; int64 units = 2; int32 nanos = 3; }`,
	"google/type/timeofday.proto":   `package google.type; message TimeOfDay { int32 hours = 1; int32 minutes = 2; int32 seconds = 3; int32 nanos = 4; }`,
}

const (
	confluentDecimalProto = `package confluent.type; message Decimal { bytes value = 1; uint32 precision = 2; int32 scale = 3; }`
	// mainProtoFileName is the file name given to the main schema, as opposed to its imports.
	mainProtoFileName = "(schema)"
)

// ParseProtobuf parses the text of a .proto file, or its descriptor in base64. The references are its imports.
func ParseProtobuf(ctx context.Context, text string, references []Reference) (*ProtoFile, error) {
	sources := append([]Reference{{mainProtoFileName, text}}, references...)
	find := protocompile.ResolverFunc(func(path string) (protocompile.SearchResult, error) {
		if declared := builtInProtoFiles[path]; declared != "" {
			return protocompile.SearchResult{Source: strings.NewReader(`syntax = "proto3"; ` + declared)}, nil
		}
		at := slices.IndexFunc(sources, func(s Reference) bool { return s.Name == path })
		if at < 0 || isBuiltInProtoFile(path) {
			return protocompile.SearchResult{}, fmt.Errorf("it has no reference for the import %.200q", path)
		}

		// A schema registry may supply either a descriptor in base64 or source text.
		file := &descriptorpb.FileDescriptorProto{}
		if data, err := base64.StdEncoding.DecodeString(sources[at].Text); err == nil && proto.Unmarshal(data, file) == nil {
			file.Name = &path
			setJSONFieldNames(file.GetMessageType())
			return protocompile.SearchResult{Proto: file}, nil
		}
		return protocompile.SearchResult{Source: strings.NewReader(sources[at].Text)}, nil
	})

	files, err := (&protocompile.Compiler{Resolver: protocompile.WithStandardImports(find)}).Compile(ctx, mainProtoFileName)
	if err != nil {
		return nil, err
	}
	return &ProtoFile{files[0]}, nil
}

// setJSONFieldNames sets each field's JSON name to the field's name. The Protobuf compiler requires JSON names, but
// descriptors from the Python client omit them.
func setJSONFieldNames(messages []*descriptorpb.DescriptorProto) {
	for _, m := range messages {
		for _, f := range m.GetField() {
			f.JsonName = f.Name
		}
		setJSONFieldNames(m.GetNestedType())
	}
}

func isBuiltInProtoFile(path string) bool {
	return builtInProtoFiles[path] != "" || strings.HasPrefix(path, "google/protobuf/")
}

// MessageNameAt returns the full name of the message type at a path of indexes. The first index selects a top-level
// message, and each further index selects a message nested in the previous one.
func (f *ProtoFile) MessageNameAt(indexes []int) (name string, err error) {
	within := f.file.Messages()
	for _, i := range indexes {
		if i < 0 || i >= within.Len() {
			return "", fmt.Errorf("the schema has no message type at the indexes %v", indexes)
		}
		name = string(within.Get(i).FullName())
		within = within.Get(i).Messages()
	}
	return name, nil
}

// RootMessageName returns the name of the first message type that no other message uses as a field. If all types are
// used that way, it returns the name of the first type.
func (f *ProtoFile) RootMessageName() string {
	all := allMessages(f.file.Messages())
	isFieldType := map[protoreflect.FullName]bool{}
	for _, m := range all {
		for i := range m.Fields().Len() {
			if fieldType := m.Fields().Get(i).Message(); fieldType != nil && fieldType != m {
				isFieldType[fieldType.FullName()] = true
			}
		}
	}

	if len(all) == 0 {
		return ""
	}
	root := slices.IndexFunc(all, func(m protoreflect.MessageDescriptor) bool { return !isFieldType[m.FullName()] })
	return string(all[max(root, 0)].FullName())
}

// allMessages returns the message types in list, each followed by the types nested in it.
func allMessages(list protoreflect.MessageDescriptors) (all []protoreflect.MessageDescriptor) {
	for i := range list.Len() {
		all = append(append(all, list.Get(i)), allMessages(list.Get(i).Messages())...)
	}
	return all
}

// MessageSchema returns the schema of a message type, by its full name.
func (f *ProtoFile) MessageSchema(name string) (*Schema, error) {
	all := allMessages(f.file.Messages())
	at := slices.IndexFunc(all, func(m protoreflect.MessageDescriptor) bool { return string(m.FullName()) == name })
	if at < 0 {
		return nil, errors.New("it has no such message type")
	}

	var mapper protoTypeMapper
	typ := mapper.messageSQLType(all[at], nil)
	if mapper.isTooLarge() {
		return nil, errSchemaTooLarge
	}

	s := newSchema(typ, func(to, data []byte, limit int) ([]byte, []byte, error) {
		m := dynamicpb.NewMessage(all[at])
		if err := (proto.UnmarshalOptions{AllowPartial: true, RecursionLimit: maxValueDepth}).Unmarshal(data, m); err != nil {
			return to, nil, err
		}
		d := protoDecoder{output: to, maxOutputBytes: limit}
		d.appendMessage(m)
		return d.output, nil, d.err
	})

	s.ProtoMessageName, s.fields = name, protoEvolutionFields(all[at], nil)
	return s, nil
}

// protoEvolutionFields returns a message's fields. If a field is not repeated and doesn't track presence, its
// defaultValue is set. The slice outer lists the enclosing messages, so that the recursion ends when a message contains
// itself.
func protoEvolutionFields(m protoreflect.MessageDescriptor, outer []protoreflect.FullName) (fields []evolutionField) {
	if m == nil || len(outer) >= maxTypeDepth || slices.Contains(outer, m.FullName()) {
		return nil
	}

	list := m.Fields()
	outer = append(outer, m.FullName())
	for i := range list.Len() {
		f := list.Get(i)
		value := protoDecoder{}
		if !f.HasPresence() && f.Cardinality() != protoreflect.Repeated {
			value.appendValue(f, f.Default())
		}

		number := fmt.Sprint(f.Number())
		fields = append(fields, evolutionField{
			name:         string(f.Name()),
			nameOrNumber: number,
			formerIDs:    []string{number},
			defaultValue: fmt.Sprintf("%.60s", value.output),
			nestedFields: protoEvolutionFields(f.Message(), outer),
		})
	}
	return fields
}

// sqlTypeByProtoKind maps each kind of non-message field to its SQL type.
var sqlTypeByProtoKind = map[protoreflect.Kind]string{
	protoreflect.BoolKind: "BOOLEAN", protoreflect.FloatKind: "FLOAT", protoreflect.DoubleKind: "DOUBLE",
	protoreflect.Int32Kind: "INTEGER", protoreflect.Sint32Kind: "INTEGER", protoreflect.Sfixed32Kind: "INTEGER",
	protoreflect.Int64Kind: "BIGINT", protoreflect.Sint64Kind: "BIGINT", protoreflect.Sfixed64Kind: "BIGINT",
	protoreflect.Uint32Kind: "UINTEGER", protoreflect.Fixed32Kind: "UINTEGER",
	protoreflect.Uint64Kind: "UBIGINT", protoreflect.Fixed64Kind: "UBIGINT",
	protoreflect.StringKind: "VARCHAR", protoreflect.EnumKind: "VARCHAR", protoreflect.BytesKind: "BLOB",
}

// wellKnownType classifies the message types that represent a simple value, such as a timestamp.
type wellKnownType int

const (
	notWellKnown wellKnownType = iota
	wellKnownWrapper
	wellKnownTimestamp
	wellKnownDuration
	wellKnownJSON
	wellKnownDecimal
)

// classifyWellKnownType classifies a message by the file that defines it. A schema can't replace the built-in files, so
// the fields of their messages are known in advance.
func classifyWellKnownType(m protoreflect.MessageDescriptor) wellKnownType {
	switch m.ParentFile().Path() {
	case "google/protobuf/wrappers.proto":
		return wellKnownWrapper
	case "google/protobuf/timestamp.proto":
		return wellKnownTimestamp
	case "google/protobuf/duration.proto":
		return wellKnownDuration
	case "google/protobuf/struct.proto":
		return wellKnownJSON
	case "confluent/type/decimal.proto", "confluent/types/decimal.proto":
		return wellKnownDecimal
	}
	return notWellKnown
}

// protoTypeMapper derives an SQL type from a message type.
type protoTypeMapper struct{ schemaSize }

// messageSQLType returns the SQL type of a message. The slice outer lists the enclosing messages. A recursive
// reference gets the type JSON.
func (mapper *protoTypeMapper) messageSQLType(m protoreflect.MessageDescriptor, outer []protoreflect.FullName) string {
	switch kind := classifyWellKnownType(m); {
	case kind == wellKnownWrapper:
		return sqlTypeByProtoKind[m.Fields().Get(0).Kind()]
	case kind == wellKnownTimestamp:
		return textreader.TimestampTZ
	case kind == wellKnownDuration: // use a number of seconds, because an INTERVAL has no nanoseconds
		return "DECIMAL(21,9)"
	case kind == wellKnownDecimal: // use text, because the scale can differ from value to value
		return "VARCHAR"
	case kind == wellKnownJSON, mapper.isTooLarge(), len(outer) >= maxTypeDepth, slices.Contains(outer, m.FullName()):
		return "JSON"
	}

	var names, types []string
	for i := range m.Fields().Len() {
		field := m.Fields().Get(i)
		names = append(names, string(field.Name()))
		types = append(types, mapper.fieldSQLType(field, append(outer, m.FullName())))
	}
	return structSQLType(names, types)
}

// fieldSQLType returns the SQL type of a field, and counts the field against the limits on a schema's size.
func (mapper *protoTypeMapper) fieldSQLType(f protoreflect.FieldDescriptor, outer []protoreflect.FullName) string {
	mapper.typeCount++
	mapper.fieldNameBytes += len(f.Name())
	typ := sqlTypeByProtoKind[f.Kind()]
	if f.IsMap() {
		return "MAP(" + mapper.fieldSQLType(f.MapKey(), outer) + ", " + mapper.fieldSQLType(f.MapValue(), outer) + ")"
	} else if typ == "" {
		typ = mapper.messageSQLType(f.Message(), outer)
	}
	if f.IsList() {
		return typ + "[]"
	}
	return typ
}
