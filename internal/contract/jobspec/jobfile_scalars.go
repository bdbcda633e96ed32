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

// scalar decodes a single value. Durations and valueTypes count as scalars, although they are messages.
func (d *decoder) scalar(path string, field protoreflect.FieldDescriptor, node ast.Node) (protoreflect.Value, bool) {
	given, isText := text(node)
	plain, isPlain := plainText(node)
	typed := valueTypeOf(field)
	// A size or a valueType may be written as a bare number, which is then parsed as text.
	if isPlain && (isBytes(field) || typed != nil && typed.number) {
		given = plain
		isText = true
	}
	if b, ok := node.(*ast.BoolNode); ok && isShell(field) {
		if !b.Value {
			return field.Default(), true
		}
		given = "sh"
		isText = true
	}
	var value protoreflect.Value
	var valid bool
	var hint string
	switch {
	case typed != nil && isText && given == "": // an empty string counts as an omitted field
		return value, false
	case typed != nil:
		m, ok := typed.parse(given)
		value = protoreflect.ValueOfMessage(m.ProtoReflect())
		valid = ok
		hint = typed.hint
	case isDuration(field):
		v, err := ParseDuration(given)
		value = protoreflect.ValueOfMessage(durationpb.New(v).ProtoReflect())
		valid = err == nil
		hint = durationHint
	case isBytes(field):
		v, err := ParseBytes(given)
		value = protoreflect.ValueOfInt64(v)
		valid = err == nil
		hint = bytesHint
	case field.Enum() != nil:
		v, known := ParseEnum(field.Enum(), given)
		value = protoreflect.ValueOfEnum(v)
		valid = known
		hint = enumHint(field.Enum())
	case field.Kind() == protoreflect.StringKind:
		if !isText {
			d.notText(path, node)
		}
		return protoreflect.ValueOfString(given), isText
	case field.Kind() == protoreflect.BoolKind:
		return d.boolean(path, node)
	case field.Kind() == protoreflect.DoubleKind:
		return d.float(path, node)
	default:
		return d.integer(path, field, node)
	}
	if !isText {
		d.wrongType(path, node, hint)
	} else if !valid {
		d.valueFault(positionOf(node), path, "is "+quoted(given), hint)
	}
	return value, isText && valid
}

// isBytes reports whether a field is a size in bytes, judging by its name.
func isBytes(field protoreflect.FieldDescriptor) bool {
	name := string(field.Name())
	return field.Kind() == protoreflect.Int64Kind && (name == "bytes" || strings.HasSuffix(name, "_bytes"))
}

// isShell reports whether a field is command_options.shell, which accepts true and false as well as a shell's
// name.
func isShell(field protoreflect.FieldDescriptor) bool {
	return field.FullName() == "millrace.v1.CommandOptions.shell"
}

// text returns the value of a string node: quoted, plain, a block or tagged !!str.
func text(node ast.Node) (string, bool) {
	switch n := node.(type) {
	case *ast.StringNode:
		return n.Value, true
	case *ast.LiteralNode:
		return n.Value.Value, true
	case *ast.TagNode:
		if n.Start.Value == "!!str" && n.Value != nil {
			return tagged(n.Value)
		}
	}
	return "", false
}

// tagged returns the text of a scalar that is tagged !!str.
func tagged(node ast.Node) (string, bool) {
	if s, ok := text(node); ok {
		return s, true
	}
	if _, ok := node.(ast.ScalarNode); ok {
		return node.GetToken().Value, true
	}
	return "", false
}

// plainText returns the text of an unquoted number or word.
func plainText(node ast.Node) (string, bool) {
	switch n := node.(type) {
	case *ast.IntegerNode, *ast.FloatNode:
		return n.GetToken().Value, true
	case *ast.StringNode:
		t := n.Token.Type
		return n.Value, t != token.SingleQuoteType && t != token.DoubleQuoteType
	}
	return "", false
}

// notText records a fault for a node that should be a string but isn't.
func (d *decoder) notText(path string, node ast.Node) {
	switch node.(type) {
	case *ast.IntegerNode, *ast.FloatNode, *ast.BoolNode:
		d.wrongType(path, node, "expected text, "+strconv.Quote(node.GetToken().Value)+" in quotes")
	case *ast.NullNode, nil:
		d.valueFault(positionOf(node), path, "has no value", `give one; empty text is ""`)
	default:
		d.wrongType(path, node, "expected text")
	}
}

func (d *decoder) boolean(path string, node ast.Node) (protoreflect.Value, bool) {
	b, ok := node.(*ast.BoolNode)
	if !ok {
		d.wrongType(path, node, "expected true or false")
		return protoreflect.Value{}, false
	}
	return protoreflect.ValueOfBool(b.Value), true
}

// ParseEnum returns the enum value with the given short name. See ShortName.
func ParseEnum(enum protoreflect.EnumDescriptor, name string) (protoreflect.EnumNumber, bool) {
	for i := range enum.Values().Len() {
		number := enum.Values().Get(i).Number()
		if short := shortName(enum, number); short != "" && short == name {
			return number, true
		}
	}
	return 0, false
}

func (d *decoder) float(path string, node ast.Node) (protoreflect.Value, bool) {
	given, ok := plainText(node)
	v, err := strconv.ParseFloat(given, 64)
	if !ok || err != nil || math.IsNaN(v) || math.IsInf(v, 0) {
		d.wrongType(path, node, "expected a number")
		return protoreflect.Value{}, false
	}
	return protoreflect.ValueOfFloat64(v), true
}

func (d *decoder) integer(path string, field protoreflect.FieldDescriptor, node ast.Node) (protoreflect.Value, bool) {
	given, ok := plainText(node)
	if !ok || !wholeNumber(given) {
		d.wrongType(path, node, "expected a whole number")
		return protoreflect.Value{}, false
	}
	v, ok := parseInteger(field.Kind(), given)
	if !ok {
		d.valueFault(positionOf(node), path, "is "+given, numberHint(integerBound(field)))
	}
	return v, ok
}

// wholeNumber accepts only plain decimal integers, because YAML parsers disagree about 010,
// 0x10 and 1_000.
func wholeNumber(s string) bool {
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

// integerBound returns a field's bound, narrowed to the range of its type.
func integerBound(field protoreflect.FieldDescriptor) bound {
	limit := boundOf(field)
	if field.IsList() {
		limit = unbounded
	}
	switch field.Kind() {
	case protoreflect.Int32Kind:
		limit.max = min(limit.max, math.MaxInt32)
	case protoreflect.Uint32Kind:
		limit.max = min(limit.max, math.MaxUint32)
	}
	return limit
}
