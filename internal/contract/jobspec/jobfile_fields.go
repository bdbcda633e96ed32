package jobspec

import (
	"fmt"
	"slices"
	"strings"

	"github.com/goccy/go-yaml/ast"
	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/millrace/millrace/api/millracev1"
)

// This file decodes the mappings and lists of a job file into protobuf messages. A method's path argument names the
// field as it appears in errors, such as "stages[0].command". The methods don't return errors: they record a fault,
// leave the field unset and continue, so that one pass finds all mistakes. jobfile_scalars.go decodes single values.

// resolveAliases follows aliases and anchors to the value.
func (d *jobFileDecoder) resolveAliases(node ast.Node) ast.Node {
	for range 10 { // the limit stops long chains and cycles of aliases
		switch n := node.(type) {
		case *ast.AnchorNode:
			node = n.Value
		case *ast.AliasNode:
			target, ok := d.anchorsByName[aliasName(n)]
			if !ok {
				return node
			}
			node = target
		default:
			return node
		}
	}
	return node
}

func aliasName(n *ast.AliasNode) string {
	if n.Value == nil || n.Value.GetToken() == nil {
		return ""
	}
	return n.Value.GetToken().Value
}

// decodeMessage fills m from a mapping.
func (d *jobFileDecoder) decodeMessage(path string, m protoreflect.Message, node ast.Node) {
	hint := "expected fields, such as " + string(m.Descriptor().Fields().Get(0).Name()) + ": …"
	d.forEachMappingEntry(path, d.resolveAliases(node), hint, func(name string, pair *ast.MappingValueNode) {
		d.decodeNamedField(path, name, m, pair)
	})
}

// forEachMappingEntry calls visit for each entry of a YAML mapping, skipping entries with invalid keys. If the node is
// not a mapping, it records a fault with the given hint.
func (d *jobFileDecoder) forEachMappingEntry(path string, node ast.Node, hint string, visit func(name string, pair *ast.MappingValueNode)) {
	mapping, ok := node.(*ast.MappingNode)
	if !ok {
		d.addTypeError(path, node, hint)
		return
	}

	seen := map[string]int{} // the line of each key so far
	for _, pair := range mapping.Values {
		if name, ok := d.decodeKey(path, pair, seen); ok {
			visit(name, pair)
		}
	}
}

// decodeKey returns an entry's key. It records a fault if the key is not a string or is a duplicate.
func (d *jobFileDecoder) decodeKey(path string, pair *ast.MappingValueNode, seen map[string]int) (string, bool) {
	at := nodePosition(pair.Key)
	if pair.Key.IsMergeKey() {
		d.addError(at, path, "has a merge key <<", "write the fields out, or give whole values as *aliases")
		return "", false
	}

	name, ok := nodeString(d.resolveAliases(unwrapExplicitKey(pair.Key)))
	if !ok {
		d.addError(at, path, "has a field name that is not a string", "a name")
		return "", false
	}

	if line, twice := seen[name]; twice {
		d.addError(at, path, "has "+quoteTruncated(name)+" twice", fmt.Sprintf("it is already set in line %d", line))
		return "", false
	}
	seen[name] = at.line
	return name, true
}

// unwrapExplicitKey unwraps the explicit key syntax `? key`.
func unwrapExplicitKey(key ast.MapKeyNode) ast.Node {
	if k, ok := key.(*ast.MappingKeyNode); ok {
		return k.Value
	}
	return key
}

// decodeNamedField fills one field of m.
func (d *jobFileDecoder) decodeNamedField(path, name string, m protoreflect.Message, pair *ast.MappingValueNode) {
	field := m.Descriptor().Fields().ByName(protoreflect.Name(name))
	isIfExists := field != nil && name == ifExistsField
	if isIfExists || slices.Contains(ifExistsShorthands(m.Descriptor()), name) {
		d.decodeIfExists(path, name, m, pair)
		return
	}
	if field == nil {
		d.addUnknownFieldError(path, name, m.Descriptor(), pair)
		return
	}

	at := joinFieldPath(path, name)
	d.positionsByPath[at] = d.valuePosition(pair)
	if oneof := field.ContainingOneof(); oneof != nil && m.WhichOneof(oneof) != nil {
		d.addError(nodePosition(pair.Key), at, "can't be used with "+string(m.WhichOneof(oneof).Name()),
			"only one of "+strings.Join(fieldNames(oneof.Fields()), ", "))
		return
	}
	d.decodeFieldValue(at, m, field, pair.Value)

	// `keep_late: false` means the same as --keep-late=false, but the message can't tell it from an absent field.
	if follow, is := m.Interface().(*pb.Follow); is && name == "keep_late" {
		_, isBool := d.resolveAliases(pair.Value).(*ast.BoolNode)
		follow.DropLate = follow.DropLate || isBool && !follow.KeepLate
	}
}

// valuePosition returns the position of an entry's value, or of its key if the value starts on
// another line.
func (d *jobFileDecoder) valuePosition(pair *ast.MappingValueNode) filePosition {
	key := nodePosition(pair.Key)
	value := nodePosition(pair.Value)
	if value.line != key.line {
		return key
	}
	return value
}

// addUnknownFieldError records a fault for a key that is not a field of m, and suggests the field that was probably
// meant.
func (d *jobFileDecoder) addUnknownFieldError(path, name string, m protoreflect.MessageDescriptor, pair *ast.MappingValueNode) {
	known := append(fieldNames(m.Fields()), ifExistsShorthands(m)...)
	hint := DidYouMean(name, known, "the fields are "+strings.Join(known, ", "))
	if parents := submessagesWithField(name, m); len(parents) > 0 {
		hint = "it belongs under " + strings.Join(parents, " or ")
	}

	// If the hint suggests a field, don't also report that this field is missing.
	for _, k := range known {
		if strings.Contains(hint, `"`+k+`"`) {
			d.undecodablePaths = append(d.undecodablePaths, joinFieldPath(path, k))
		}
	}
	d.addError(nodePosition(pair.Key), path, "has an unknown field "+quoteTruncated(name), hint)
}

func fieldNames(fields protoreflect.FieldDescriptors) []string {
	names := make([]string, fields.Len())
	for i := range names {
		names[i] = string(fields.Get(i).Name())
	}
	return names
}

// decodeFieldValue fills a field of any kind.
func (d *jobFileDecoder) decodeFieldValue(path string, m protoreflect.Message, field protoreflect.FieldDescriptor, node ast.Node) {
	node = d.resolveAliases(node)
	switch {
	case isNull(node):
		d.addValueError(nodePosition(node), path, "has no value", "give one, or leave it out")
	case isNestedRepeat(path): // stop here, because a YAML alias could nest repeats without end
		d.addValueError(nodePosition(node), path, nestedRepeatProblem, nestedRepeatHint)
	case field.IsMap():
		d.decodeMap(path, m.Mutable(field).Map(), field, node)
	case field.IsList():
		d.decodeList(path, m.Mutable(field).List(), field, node)
	case field.Message() != nil && !isDuration(field) && scalarMessageTypeForField(field) == nil:
		d.decodeMessage(path, m.Mutable(field).Message(), node)
	default:
		if v, ok := d.decodeScalar(path, field, node); ok {
			m.Set(field, v)
		}
	}
}

func isNull(node ast.Node) bool {
	_, null := node.(*ast.NullNode)
	return null || node == nil
}

// addValueError records that a value could not be decoded. It suppresses the faults that Check
// would report because the value is missing.
func (d *jobFileDecoder) addValueError(at filePosition, path, problem, hint string) {
	d.undecodablePaths = append(d.undecodablePaths, path)
	d.addError(at, path, problem, hint)
}

func (d *jobFileDecoder) addTypeError(path string, node ast.Node, hint string) {
	if alias, ok := node.(*ast.AliasNode); ok {
		d.addValueError(nodePosition(node), path, "is *"+aliasName(alias), "there is no &"+aliasName(alias)+" in this file")
		return
	}
	d.addValueError(nodePosition(node), path, "is "+formatNodeType(node), hint)
}

// formatNodeType names a node's type for an error message.
func formatNodeType(node ast.Node) string {
	switch n := node.(type) {
	case *ast.MappingNode:
		return "a mapping"
	case *ast.SequenceNode:
		return "a list"
	case *ast.IntegerNode, *ast.FloatNode, *ast.InfinityNode, *ast.NanNode:
		return "the number " + node.GetToken().Value
	case *ast.BoolNode:
		return n.Token.Value
	case *ast.TagNode:
		return "tagged " + n.Start.Value
	}
	if s, ok := nodeString(node); ok {
		return "the text " + quoteTruncated(s)
	}
	return "an unsupported YAML value"
}

func (d *jobFileDecoder) decodeList(path string, list protoreflect.List, field protoreflect.FieldDescriptor, node ast.Node) {
	sequence, ok := node.(*ast.SequenceNode)
	if !ok {
		d.addTypeError(path, node, "expected a list, such as "+formatListExample(node))
		return
	}

	for i, entry := range sequence.Values {
		at := fmt.Sprintf("%s[%d]", path, i)
		d.positionsByPath[at] = nodePosition(entry)
		entry = d.resolveAliases(entry)
		switch {
		case isNull(entry):
			d.addValueError(nodePosition(sequence), at, "has no value", "give one, or leave it out")
		case field.Message() != nil:
			d.decodeMessage(at, list.AppendMutable().Message(), entry)
		default:
			if v, ok := d.decodeScalar(at, field, entry); ok {
				list.Append(v)
			}
		}
	}
}

// formatListExample returns an example for an error message, which shows the given value written as a list.
func formatListExample(node ast.Node) string {
	if s, ok := nodeString(node); ok && len(s) <= maxQuotedBytes && !strings.Contains(s, "\n") {
		return "[" + quoteTruncated(s) + "]"
	}
	return "[a, b]"
}

func (d *jobFileDecoder) decodeMap(path string, m protoreflect.Map, field protoreflect.FieldDescriptor, node ast.Node) {
	d.forEachMappingEntry(path, node, "expected a mapping, such as NAME: value", func(name string, pair *ast.MappingValueNode) {
		at := joinFieldPath(path, name)
		d.positionsByPath[at] = d.valuePosition(pair)
		if key := protoreflect.ValueOfString(name).MapKey(); field.MapValue().Message() != nil {
			d.decodeMessage(at, m.Mutable(key).Message(), pair.Value)
		} else if v, ok := d.decodeScalar(at, field.MapValue(), d.resolveAliases(pair.Value)); ok {
			m.Set(key, v)
		}
	})
}

// submessagesWithField finds where a misplaced field belongs. It returns the names of the submessages of m that have a
// field with the given name.
func submessagesWithField(name string, m protoreflect.MessageDescriptor) []string {
	var parents []string
	for i := range m.Fields().Len() {
		field := m.Fields().Get(i)
		inner := field.Message()
		if inner == nil || field.IsMap() || isDuration(field) || scalarMessageTypeForField(field) != nil {
			continue
		}
		if inner.Fields().ByName(protoreflect.Name(name)) != nil || slices.Contains(ifExistsShorthands(inner), name) {
			parents = append(parents, string(field.Name()))
		}
	}
	return parents
}
