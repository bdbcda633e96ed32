package endpoint

// This file is the one place that lists the connectors' messages in the public API. Its functions need no registered
// connector. A new connector needs no message.

import (
	"slices"

	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/millrace/millrace/api/millracev1"
)

const (
	filesField    = "files"
	urlField      = "url"
	ifExistsField = "if_exists"
)

// OutputFields are the fields of pb.Sink that name an output. A valid sink has at most one of them.
var OutputFields = fieldsOf(&pb.Sink{}, filesField, "kafka", "postgres", "webhook", urlField)

func fieldsOf(to *pb.Sink, names ...protoreflect.Name) (fields []protoreflect.FieldDescriptor) {
	for _, name := range names {
		fields = append(fields, to.ProtoReflect().Descriptor().Fields().ByName(name))
	}
	return fields
}

// SourceField returns the name of the connector's message that a source has, or "".
func SourceField(src *pb.Source) protoreflect.Name {
	if src.GetKafka() != nil {
		return "kafka"
	}
	return ""
}

// Topics returns the topics that a source's message names.
func Topics(src *pb.Source) []string { return src.GetKafka().GetTopics() }

// SinkField returns the name of the field that has a sink's output, or "" if the result goes to the client.
func SinkField(to *pb.Sink) protoreflect.Name {
	if field := outputField(to); field != nil {
		return field.Name()
	}
	return ""
}

// assumedCommit returns how a sink commits, for a binary that lacks the sink's connector.
func assumedCommit(to *pb.Sink) Commit {
	if to.GetKafka() != nil || to.GetWebhook() != nil {
		return Messages
	}
	return Rows
}

// outputField prefers a connector's message to files, because flags such as --append add files to any sink.
func outputField(to *pb.Sink) protoreflect.FieldDescriptor {
	for _, field := range slices.Backward(OutputFields) {
		if to.ProtoReflect().Has(field) {
			return field
		}
	}
	return nil
}

// setting finds a field in the message of a sink's output. The field is nil if the output has no such setting.
func setting(to *pb.Sink, name protoreflect.Name) (protoreflect.Message, protoreflect.FieldDescriptor) {
	output := outputField(to)
	if output == nil {
		return nil, nil
	}
	return to.ProtoReflect().Get(output).Message(), output.Message().Fields().ByName(name)
}

// urlOf returns the URL of a sink's output, or "" if its message has none.
func urlOf(to *pb.Sink) string {
	if m, field := setting(to, urlField); field != nil {
		return m.Get(field).String()
	}
	return ""
}

// IfExists returns what a sink does with the data that its output already has.
func IfExists(to *pb.Sink) pb.IfExists {
	if m, field := setting(to, ifExistsField); field != nil {
		return pb.IfExists(m.Get(field).Enum())
	}
	return pb.IfExists_IF_EXISTS_UNSPECIFIED
}

// HasIfExists reports whether a sink is a connector's, and has the setting if_exists.
func HasIfExists(to *pb.Sink) bool {
	_, field := setting(to, ifExistsField)
	return field != nil && SinkField(to) != filesField
}

// SetIfExists changes a sink for which HasIfExists is true.
func SetIfExists(to *pb.Sink, choice pb.IfExists) {
	m, field := setting(to, ifExistsField)
	m.Set(field, protoreflect.ValueOfEnum(choice.Number()))
}
