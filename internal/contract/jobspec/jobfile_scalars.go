package jobspec

import (
	"math"
	"strconv"
	"strings"

	"github.com/goccy/go-yaml/ast"
	"github.com/goccy/go-yaml/token"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/known/durationpb"
)

// decodeScalar decodes a single value. Durations and scalarMessageTypes count as scalars, although they are messages.
// It returns false if the field must stay unset, in which case it has normally recorded a fault.
func (d *jobFileDecoder) decodeScalar(path string, field protoreflect.FieldDescriptor, node ast.Node) (protoreflect.Value, bool) {
	text, isText := nodeString(node)
	unquoted, isUnquoted := unquotedScalarText(node)
	messageType := scalarMessageTypeForField(field)

	// A size or a scalarMessageType may be written as a bare number, which is then parsed as text.
	if isUnquoted && (isByteSizeField(field) || messageType != nil && messageType.acceptsInteger) {
		text = unquoted
		isText = true
	}

	// "shell: true" is short for "shell: sh".
	if b, ok := node.(*ast.BoolNode); ok && isShellField(field) {
		if !b.Value {
			return field.Default(), true
		}
		text = "sh"
		isText = true
	}

	// The types that are parsed from text share the error handling after the switch. The others return directly.
	var value protoreflect.Value
	var valid bool
	var hint string
	switch {
	case messageType != nil && isText && text == "": // an empty string counts as an omitted field
		return value, false
	case messageType != nil:
		m, ok := messageType.parse(text)
		value = protoreflect.ValueOfMessage(m.ProtoReflect())
		valid = ok
		hint = messageType.validValuesHint
	case isDuration(field):
		v, err := ParseDuration(text)
		value = protoreflect.ValueOfMessage(durationpb.New(v).ProtoReflect())
		valid = err == nil
		hint = durationHint
	case isByteSizeField(field):
		v, err := ParseBytes(text)
		value = protoreflect.ValueOfInt64(v)
		valid = err == nil
		hint = byteSizeHint
	case field.Enum() != nil:
		v, known := ParseEnum(field.Enum(), text)
		value = protoreflect.ValueOfEnum(v)
		valid = known
		hint = enumHint(field.Enum())
	case field.Kind() == protoreflect.StringKind:
		if !isText {
			d.addNotStringError(path, node)
		}
		return protoreflect.ValueOfString(text), isText
	case field.Kind() == protoreflect.BoolKind:
		return d.decodeBool(path, node)
	case field.Kind() == protoreflect.DoubleKind:
		return d.decodeFloat(path, node)
	default:
		return d.decodeInteger(path, field, node)
	}

	if !isText {
		d.addTypeError(path, node, hint)
	} else if !valid {
		d.addValueError(nodePosition(node), path, "is "+quoteTruncated(text), hint)
	}
	return value, isText && valid
}

// isByteSizeField reports whether a field is a size in bytes, judging by its name.
func isByteSizeField(field protoreflect.FieldDescriptor) bool {
	name := string(field.Name())
	return field.Kind() == protoreflect.Int64Kind && (name == "bytes" || strings.HasSuffix(name, "_bytes"))
}

// isShellField reports whether a field is command_options.shell, which accepts true and false as well as a shell's
// name.
func isShellField(field protoreflect.FieldDescriptor) bool {
	return field.FullName() == "millrace.v1.CommandOptions.shell"
}

// nodeString returns the value of a string node: quoted, plain, a block or tagged !!str.
func nodeString(node ast.Node) (string, bool) {
	switch n := node.(type) {
	case *ast.StringNode:
		return n.Value, true
	case *ast.LiteralNode:
		return n.Value.Value, true
	case *ast.TagNode:
		if n.Start.Value == "!!str" && n.Value != nil {
			return taggedScalarString(n.Value)
		}
	}
	return "", false
}

// taggedScalarString returns the text of a scalar that is tagged !!str.
func taggedScalarString(node ast.Node) (string, bool) {
	if s, ok := nodeString(node); ok {
		return s, true
	}
	if _, ok := node.(ast.ScalarNode); ok {
		return node.GetToken().Value, true
	}
	return "", false
}

// unquotedScalarText returns the text of an unquoted number or word.
func unquotedScalarText(node ast.Node) (string, bool) {
	switch n := node.(type) {
	case *ast.IntegerNode, *ast.FloatNode:
		return n.GetToken().Value, true
	case *ast.StringNode:
		t := n.Token.Type
		return n.Value, t != token.SingleQuoteType && t != token.DoubleQuoteType
	}
	return "", false
}

// addNotStringError records a fault for a node that should be a string but isn't.
func (d *jobFileDecoder) addNotStringError(path string, node ast.Node) {
	switch node.(type) {
	case *ast.IntegerNode, *ast.FloatNode, *ast.BoolNode:
		d.addTypeError(path, node, "expected text, "+strconv.Quote(node.GetToken().Value)+" in quotes")
	case *ast.NullNode, nil:
		d.addValueError(nodePosition(node), path, "has no value", `give one; empty text is ""`)
	default:
		d.addTypeError(path, node, "expected text")
	}
}

func (d *jobFileDecoder) decodeBool(path string, node ast.Node) (protoreflect.Value, bool) {
	b, ok := node.(*ast.BoolNode)
	if !ok {
		d.addTypeError(path, node, "expected true or false")
		return protoreflect.Value{}, false
	}
	return protoreflect.ValueOfBool(b.Value), true
}

// ParseEnum returns the enum value with the given short name. See EnumShortName.
func ParseEnum(enum protoreflect.EnumDescriptor, name string) (protoreflect.EnumNumber, bool) {
	for i := range enum.Values().Len() {
		number := enum.Values().Get(i).Number()
		if short := shortNameForEnumNumber(enum, number); short != "" && short == name {
			return number, true
		}
	}
	return 0, false
}

func (d *jobFileDecoder) decodeFloat(path string, node ast.Node) (protoreflect.Value, bool) {
	text, ok := unquotedScalarText(node)
	v, err := strconv.ParseFloat(text, 64)
	if !ok || err != nil || math.IsNaN(v) || math.IsInf(v, 0) {
		d.addTypeError(path, node, "expected a number")
		return protoreflect.Value{}, false
	}
	return protoreflect.ValueOfFloat64(v), true
}

func (d *jobFileDecoder) decodeInteger(path string, field protoreflect.FieldDescriptor, node ast.Node) (protoreflect.Value, bool) {
	text, ok := unquotedScalarText(node)
	if !ok || !isDecimalInteger(text) {
		d.addTypeError(path, node, "expected a whole number")
		return protoreflect.Value{}, false
	}

	v, ok := parseInteger(field.Kind(), text)
	if !ok {
		d.addValueError(nodePosition(node), path, "is "+text, numberRangeHint(integerFieldBounds(field)))
	}
	return v, ok
}

// isDecimalInteger accepts only plain decimal integers, because YAML parsers disagree about 010,
// 0x10 and 1_000.
func isDecimalInteger(s string) bool {
	digits := strings.TrimPrefix(s, "-")
	return digits == "0" || digits != "" && digits[0] != '0' && strings.Trim(digits, "0123456789") == ""
}

func parseInteger(kind protoreflect.Kind, s string) (protoreflect.Value, bool) {
	switch kind {
	case protoreflect.Int32Kind:
		n, err := strconv.ParseInt(s, 10, 32)
		return protoreflect.ValueOfInt32(int32(n)), err == nil
	case protoreflect.Uint32Kind:
		n, err := strconv.ParseUint(s, 10, 32)
		return protoreflect.ValueOfUint32(uint32(n)), err == nil
	case protoreflect.Uint64Kind:
		n, err := strconv.ParseUint(s, 10, 64)
		return protoreflect.ValueOfUint64(n), err == nil
	}
	n, err := strconv.ParseInt(s, 10, 64)
	return protoreflect.ValueOfInt64(n), err == nil
}

// integerFieldBounds returns a field's bounds, narrowed to the range of its type.
func integerFieldBounds(field protoreflect.FieldDescriptor) fieldBounds {
	limit := boundsForField(field)
	if field.IsList() {
		limit = defaultBounds
	}
	switch field.Kind() {
	case protoreflect.Int32Kind:
		limit.max = min(limit.max, math.MaxInt32)
	case protoreflect.Uint32Kind:
		limit.max = min(limit.max, math.MaxUint32)
	}
	return limit
}
