package connectorspec

import (
	"slices"

	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/millrace/millrace/api/millracev1"
)

// Some connectors have their own protobuf message in pb.Source or pb.Sink, such as sink.kafka, while the others are
// configured by a URL alone. This file is the one place that lists those messages. It reads their common fields by
// reflection, so it also works in a client that has no connector registered. A new connector needs no message.

const (
	filesField    = "files"
	urlField      = "url"
	ifExistsField = "if_exists"
)

// OutputFields are the fields of pb.Sink that name an output. A valid sink has at most one of them.
var OutputFields = sinkFieldDescriptors(&pb.Sink{}, filesField, "kafka", "postgres", "webhook", urlField)

func sinkFieldDescriptors(to *pb.Sink, names ...protoreflect.Name) (fields []protoreflect.FieldDescriptor) {
	for _, name := range names {
		fields = append(fields, to.ProtoReflect().Descriptor().Fields().ByName(name))
	}
	return fields
}

// SourceFieldName returns the name of the connector's message that a source has, or "".
func SourceFieldName(src *pb.Source) protoreflect.Name {
	if src.GetKafka() != nil {
		return "kafka"
	}
	return ""
}

// Topics returns the topics that a source's message names.
func Topics(src *pb.Source) []string { return src.GetKafka().GetTopics() }

// SinkFieldName returns the name of the field that has a sink's output, or "" if the result goes to the client.
func SinkFieldName(to *pb.Sink) protoreflect.Name {
	if field := populatedOutputField(to); field != nil {
		return field.Name()
	}
	return ""
}

// fallbackCommitMode returns how a sink commits, for a binary that lacks the sink's connector.
func fallbackCommitMode(to *pb.Sink) CommitMode {
	if to.GetKafka() != nil || to.GetWebhook() != nil {
		return SendMessages
	}
	return CommitRows
}

// populatedOutputField returns the field of OutputFields that is set, or nil. It prefers a connector's message to
// files, because flags such as --append set sink.files on any sink.
func populatedOutputField(to *pb.Sink) protoreflect.FieldDescriptor {
	for _, field := range slices.Backward(OutputFields) {
		if to.ProtoReflect().Has(field) {
			return field
		}
	}
	return nil
}

// findSinkSetting finds a field in the message of a sink's output. The field is nil if the output has no such setting.
func findSinkSetting(to *pb.Sink, name protoreflect.Name) (protoreflect.Message, protoreflect.FieldDescriptor) {
	output := populatedOutputField(to)
	if output == nil {
		return nil, nil
	}
	return to.ProtoReflect().Get(output).Message(), output.Message().Fields().ByName(name)
}

// sinkURL returns the URL of a sink's output, or "" if its message has none.
func sinkURL(to *pb.Sink) string {
	if m, field := findSinkSetting(to, urlField); field != nil {
		return m.Get(field).String()
	}
	return ""
}

// IfExists returns what a sink does with the data that its output already has.
func IfExists(to *pb.Sink) pb.IfExists {
	if m, field := findSinkSetting(to, ifExistsField); field != nil {
		return pb.IfExists(m.Get(field).Enum())
	}
	return pb.IfExists_IF_EXISTS_UNSPECIFIED
}

// SupportsIfExists reports whether a sink is a connector's, and has the setting if_exists.
func SupportsIfExists(to *pb.Sink) bool {
	_, field := findSinkSetting(to, ifExistsField)
	return field != nil && SinkFieldName(to) != filesField
}

// SetIfExists changes a sink for which SupportsIfExists is true.
func SetIfExists(to *pb.Sink, choice pb.IfExists) {
	m, field := findSinkSetting(to, ifExistsField)
	m.Set(field, protoreflect.ValueOfEnum(choice.Number()))
}
