package settings

import (
	"github.com/goccy/go-yaml/ast"
)

// fieldAt returns an empty field with the position of a YAML node.
func fieldAt(node ast.Node) *field {
	at := &field{line: 1, column: 1}
	if pair, ok := node.(*ast.MappingValueNode); ok {
		node = pair.Key
	}
	if node != nil && node.GetToken() != nil && node.GetToken().Position != nil {
		at.line = node.GetToken().Position.Line
		at.column = node.GetToken().Position.Column
	}
	return at
}

// pairsOf returns the entries of a YAML mapping. It returns false for other nodes.
func pairsOf(node ast.Node) ([]*ast.MappingValueNode, bool) {
	switch n := node.(type) {
	case *ast.MappingNode:
		return n.Values, true
	case *ast.MappingValueNode:
		return []*ast.MappingValueNode{n}, true
	}
	return nil, false
}

// read stores a YAML value in f.texts. A scalar becomes one text. A list becomes one text per item. A
// mapping becomes one NAME=VALUE text per entry. The method returns false for any other form, such as a
// nested list.
func (f *field) read(node ast.Node) bool {
	if fields, ok := pairsOf(node); ok {
		f.list = true
		for _, pair := range fields {
			text, ok := scalar(pair.Value)
			if !ok {
				return false
			}
			f.texts = append(f.texts, joinList([]string{keyName(pair.Key) + "=" + text}))
		}
		return true
	}
	if list, ok := node.(*ast.SequenceNode); ok {
		f.list = true
		for _, each := range list.Values {
			text, ok := scalar(each)
			if !ok {
				return false
			}
			f.texts = append(f.texts, joinList([]string{text}))
		}
		return true
	}
	text, ok := scalar(node)
	f.texts = append(f.texts, text)
	return ok
}

// scalar returns the text of a YAML scalar. It returns false if the node is not a scalar. Numbers and
// booleans keep their original spelling, so that they are parsed as on the command line.
func scalar(node ast.Node) (string, bool) {
	switch n := node.(type) {
	case *ast.StringNode:
		return n.Value, true
	case *ast.LiteralNode:
		return n.Value.Value, true
	case *ast.IntegerNode, *ast.FloatNode, *ast.BoolNode:
		return node.GetToken().Value, true
	}
	return "", false
}

// keyName returns a mapping's key as text.
func keyName(key ast.MapKeyNode) string {
	if s, ok := key.(*ast.StringNode); ok {
		return s.Value
	}
	if key.GetToken() == nil {
		return ""
	}
	return key.GetToken().Value
}
