package jobspec

import (
	"fmt"
	"slices"
	"strings"

	"github.com/goccy/go-yaml/ast"
	"google.golang.org/protobuf/reflect/protoreflect"
)

// resolve follows aliases and anchors to the value.
func (d *decoder) resolve(node ast.Node) ast.Node {
	for range 10 { // the limit stops long chains and cycles of aliases
		switch n := node.(type) {
		case *ast.AnchorNode:
			node = n.Value
		case *ast.AliasNode:
			target, ok := d.anchors[aliasName(n)]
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

// message fills m from a mapping.
func (d *decoder) message(path string, m protoreflect.Message, node ast.Node) {
	hint := "expected fields, such as " + string(m.Descriptor().Fields().Get(0).Name()) + ": …"
	d.entries(path, d.resolve(node), hint, func(name string, pair *ast.MappingValueNode) {
		d.member(path, name, m, pair)
	})
}

// entries calls visit for each entry of a YAML mapping, skipping entries with invalid keys. If the node is not a
// mapping, it records a fault with the given hint.
func (d *decoder) entries(path string, node ast.Node, hint string, visit func(name string, pair *ast.MappingValueNode)) {
	mapping, ok := node.(*ast.MappingNode)
	if !ok {
		d.wrongType(path, node, hint)
		return
	}
	seen := map[string]int{}
	for _, pair := range mapping.Values {
		if name, ok := d.key(path, pair, seen); ok {
			visit(name, pair)
		}
	}
}

// key returns an entry's key. It records a fault if the key is not a string or is a duplicate.
func (d *decoder) key(path string, pair *ast.MappingValueNode, seen map[string]int) (string, bool) {
	at := positionOf(pair.Key)
	if pair.Key.IsMergeKey() {
		d.fault(at, path, "has a merge key <<", "write the fields out, or give whole values as *aliases")
		return "", false
	}
	name, ok := text(d.resolve(keyNode(pair.Key)))
	if !ok {
		d.fault(at, path, "has a field name that is not a string", "a name")
		return "", false
	}
	if line, twice := seen[name]; twice {
		d.fault(at, path, "has "+quoted(name)+" twice", fmt.Sprintf("it is already set in line %d", line))
		return "", false
	}
	seen[name] = at.line
	return name, true
}

// keyNode unwraps the explicit key syntax `? key`.
func keyNode(key ast.MapKeyNode) ast.Node {
	if k, ok := key.(*ast.MappingKeyNode); ok {
		return k.Value
	}
	return key
}

// member fills one field of m.
func (d *decoder) member(path, name string, m protoreflect.Message, pair *ast.MappingValueNode) {
	field := m.Descriptor().Fields().ByName(protoreflect.Name(name))
	if field != nil && name == ifExistsField || slices.Contains(shorthands(m.Descriptor()), name) {
		d.ifExists(path, name, m, pair)
		return
	}
	if field == nil {
		d.unknownField(path, name, m.Descriptor(), pair)
		return
	}
	at := join(path, name)
	d.positions[at] = d.valuePosition(pair)
	if oneof := field.ContainingOneof(); oneof != nil && m.WhichOneof(oneof) != nil {
		d.fault(positionOf(pair.Key), at, "can't be used with "+string(m.WhichOneof(oneof).Name()),
			"only one of "+strings.Join(fieldNames(oneof.Fields()), ", "))
		return
	}
	d.value(at, m, field, pair.Value)
}

// valuePosition returns the position of an entry's value, or of its key if the value starts on
// another line.
func (d *decoder) valuePosition(pair *ast.MappingValueNode) position {
	key := positionOf(pair.Key)
	value := positionOf(pair.Value)
	if value.line != key.line {
		return key
	}
	return value
}

func (d *decoder) unknownField(path, name string, m protoreflect.MessageDescriptor, pair *ast.MappingValueNode) {
	known := append(fieldNames(m.Fields()), shorthands(m)...)
	hint := DidYouMean(name, known, "the fields are "+strings.Join(known, ", "))
	if parents := parentsOf(name, m); len(parents) > 0 {
		hint = "it belongs under " + strings.Join(parents, " or ")
	}
	for _, k := range known {
		if strings.Contains(hint, `"`+k+`"`) {
			d.undecoded = append(d.undecoded, join(path, k))
		}
	}
	d.fault(positionOf(pair.Key), path, "has an unknown field "+quoted(name), hint)
}

func fieldNames(fields protoreflect.FieldDescriptors) []string {
	names := make([]string, fields.Len())
	for i := range names {
		names[i] = string(fields.Get(i).Name())
	}
	return names
}

// value fills a field of any kind.
func (d *decoder) value(path string, m protoreflect.Message, field protoreflect.FieldDescriptor, node ast.Node) {
	node = d.resolve(node)
	switch {
	case isNull(node):
		d.valueFault(positionOf(node), path, "has no value", "give one, or leave it out")
	case isNestedRepeat(path): // stop here, because a YAML alias could nest repeats without end
		d.valueFault(positionOf(node), path, nestedRepeat, nestedRepeatHint)
	case field.IsMap():
		d.mapping(path, m.Mutable(field).Map(), field, node)
	case field.IsList():
		d.list(path, m.Mutable(field).List(), field, node)
	case field.Message() != nil && !isDuration(field) && valueTypeOf(field) == nil:
		d.message(path, m.Mutable(field).Message(), node)
	default:
		if v, ok := d.scalar(path, field, node); ok {
			m.Set(field, v)
		}
	}
}

func isNull(node ast.Node) bool {
	_, null := node.(*ast.NullNode)
	return null || node == nil
}

// valueFault records that a value could not be decoded. It suppresses the faults that Check
// would report because the value is missing.
func (d *decoder) valueFault(at position, path, problem, hint string) {
	d.undecoded = append(d.undecoded, path)
	d.fault(at, path, problem, hint)
}

func (d *decoder) wrongType(path string, node ast.Node, hint string) {
	if alias, ok := node.(*ast.AliasNode); ok {
		d.valueFault(positionOf(node), path, "is *"+aliasName(alias), "there is no &"+aliasName(alias)+" in this file")
		return
	}
	d.valueFault(positionOf(node), path, "is "+describe(node), hint)
}

// describe names a node's type for an error message.
func describe(node ast.Node) string {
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
	if s, ok := text(node); ok {
		return "the text " + quoted(s)
	}
	return "an unsupported YAML value"
}

func (d *decoder) list(path string, list protoreflect.List, field protoreflect.FieldDescriptor, node ast.Node) {
	sequence, ok := node.(*ast.SequenceNode)
	if !ok {
		d.wrongType(path, node, "expected a list, such as "+exampleList(node))
		return
	}
	for i, entry := range sequence.Values {
		at := fmt.Sprintf("%s[%d]", path, i)
		d.positions[at] = positionOf(entry)
		entry = d.resolve(entry)
		switch {
		case isNull(entry):
			d.valueFault(positionOf(sequence), at, "has no value", "give one, or leave it out")
		case field.Message() != nil:
			d.message(at, list.AppendMutable().Message(), entry)
		default:
			if v, ok := d.scalar(at, field, entry); ok {
				list.Append(v)
			}
		}
	}
}

// exampleList returns an example for an error message, which shows the given value written as a list.
func exampleList(node ast.Node) string {
	if s, ok := text(node); ok && len(s) <= maxQuotedBytes && !strings.Contains(s, "\n") {
		return "[" + quoted(s) + "]"
	}
	return "[a, b]"
}

func (d *decoder) mapping(path string, m protoreflect.Map, field protoreflect.FieldDescriptor, node ast.Node) {
	d.entries(path, node, "expected a mapping, such as NAME: value", func(name string, pair *ast.MappingValueNode) {
		at := join(path, name)
		d.positions[at] = d.valuePosition(pair)
		if key := protoreflect.ValueOfString(name).MapKey(); field.MapValue().Message() != nil {
			d.message(at, m.Mutable(key).Message(), pair.Value)
		} else if v, ok := d.scalar(at, field.MapValue(), d.resolve(pair.Value)); ok {
			m.Set(key, v)
		}
	})
}

// parentsOf finds where a misplaced field belongs. It returns the names of the submessages of m that have a field
// with the given name.
func parentsOf(name string, m protoreflect.MessageDescriptor) []string {
	var parents []string
	for i := range m.Fields().Len() {
		field := m.Fields().Get(i)
		inner := field.Message()
		if inner == nil || field.IsMap() || isDuration(field) || valueTypeOf(field) != nil {
			continue
		}
		if inner.Fields().ByName(protoreflect.Name(name)) != nil || slices.Contains(shorthands(inner), name) {
			parents = append(parents, string(field.Name()))
		}
	}
	return parents
}
