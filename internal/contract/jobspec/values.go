package jobspec

import (
	"fmt"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
)

// valueType describes a protobuf message that is written as a single value in job files and flags, such as 1% or
// 100/s.
type valueType struct {
	title string // the type's name in the schema and the reference
	hint  string // describes the valid values
	// number means that a job file may give a whole number in place of text.
	number bool
	parse  func(string) (_ proto.Message, valid bool)
	// format is the inverse of parse. For an invalid message, it returns a string that parse rejects.
	format func(proto.Message) string
}

var valueTypes = map[protoreflect.FullName]*valueType{
	"millrace.v1.BadRecordLimit": {
		title: "integer or percentage", parse: parseMaxBad, format: formatMaxBad, number: true,
		hint: "a number of records such as 100, or a percentage such as 1%",
	},
	"millrace.v1.Rate": {
		title: "rate", parse: parseRate, format: formatRate,
		hint: "a number of calls per second, minute or hour, such as 100/s or 3000/m, from 1/h to 1000000/s",
	},
	"millrace.v1.Since": {
		title: "time or age", parse: parseSince, format: formatSince,
		hint: "a past time such as 2026-01-31T07:00:00Z, a date, a duration such as 7d, or now",
	},
}

// valueTypeOf returns a field's valueType, or nil.
func valueTypeOf(field protoreflect.FieldDescriptor) *valueType {
	if field.Message() == nil {
		return nil
	}
	return valueTypes[field.Message().FullName()]
}

// ParseValue parses a BadRecordLimit, a Rate or a Since as a user writes it. For an empty string it returns nil.
func ParseValue[M proto.Message](text string) (value M, _ error) {
	if text == "" {
		return value, nil
	}
	t := valueTypes[proto.MessageName(value)]
	m, valid := t.parse(text)
	if !valid {
		return value, fmt.Errorf("%s is not %s", quoted(text), t.hint)
	}
	return m.(M), nil
}

// FormatValue is the inverse of ParseValue. It returns "" for a message of another type.
func FormatValue(m proto.Message) string {
	if t := valueTypes[proto.MessageName(m)]; t != nil {
		return t.format(m)
	}
	return ""
}

// value validates a valueType message by formatting and parsing it again. gRPC clients thus get the same limits as
// job files and flags.
func (c *checker) value(path string, t *valueType, m protoreflect.Message) {
	text := t.format(m.Interface())
	if _, valid := t.parse(text); !valid {
		c.add(path, "is "+quoted(text), t.hint)
	}
	c.unknown(path, m)
}
