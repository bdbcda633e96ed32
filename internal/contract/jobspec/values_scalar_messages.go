package jobspec

import (
	"fmt"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
)

// scalarMessageType describes a protobuf message that is written as a single value in job files and flags, such as 1%
// or 100/s.
type scalarMessageType struct {
	displayName     string // the type's name in the schema and the reference
	validValuesHint string // describes the valid values
	// acceptsInteger means that a job file may give a whole number in place of text.
	acceptsInteger bool
	parse          func(string) (_ proto.Message, valid bool)
	// format is the inverse of parse. For an invalid message, it returns a string that parse rejects.
	format func(proto.Message) string
}

var scalarMessageTypes = map[protoreflect.FullName]*scalarMessageType{
	"millrace.v1.BadRecordLimit": {
		displayName: "integer or percentage", parse: parseMaxBad, format: formatMaxBad, acceptsInteger: true,
		validValuesHint: "a number of records such as 100, or a percentage such as 1%",
	},
	"millrace.v1.Rate": {
		displayName: "rate", parse: parseRate, format: formatRate,
		validValuesHint: "a number of calls per second, minute or hour, such as 100/s or 3000/m, from 1/h to 1000000/s",
	},
	"millrace.v1.Since": {
		displayName: "time or age", parse: parseSince, format: formatSince,
		validValuesHint: "a past time such as 2026-01-31T07:00:00Z, a date, a duration such as 7d, or now",
	},
}

// scalarMessageTypeForField returns a field's scalarMessageType, or nil.
func scalarMessageTypeForField(field protoreflect.FieldDescriptor) *scalarMessageType {
	if field.Message() == nil {
		return nil
	}
	return scalarMessageTypes[field.Message().FullName()]
}

// ParseScalarMessage parses a BadRecordLimit, a Rate or a Since as a user writes it. For an empty string it returns
// nil.
func ParseScalarMessage[M proto.Message](text string) (value M, _ error) {
	if text == "" {
		return value, nil
	}
	t := scalarMessageTypes[proto.MessageName(value)]
	m, valid := t.parse(text)
	if !valid {
		return value, fmt.Errorf("%s is not %s", quoteTruncated(text), t.validValuesHint)
	}
	return m.(M), nil
}

// FormatScalarMessage is the inverse of ParseScalarMessage. It returns "" for a message of another type.
func FormatScalarMessage(m proto.Message) string {
	if t := scalarMessageTypes[proto.MessageName(m)]; t != nil {
		return t.format(m)
	}
	return ""
}

// checkScalarMessage validates a scalarMessageType message by formatting and parsing it again. gRPC clients thus get
// the same limits as job files and flags.
func (c *specChecker) checkScalarMessage(path string, t *scalarMessageType, m protoreflect.Message) {
	text := t.format(m.Interface())
	if _, valid := t.parse(text); !valid {
		c.addError(path, "is "+quoteTruncated(text), t.validValuesHint)
	}
	c.checkUnknownFields(path, m)
}
