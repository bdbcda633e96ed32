package settings

import (
	"github.com/goccy/go-yaml/ast"
)

// newEntryAt returns an empty entry with the position of a YAML node.
func newEntryAt(node ast.Node) *configEntry {
	at := &configEntry{line: 1, column: 1}
	if pair, ok := node.(*ast.MappingValueNode); ok {
		node = pair.Key
	}
	if node != nil && node.GetToken() != nil && node.GetToken().Position != nil {
		at.line = node.GetToken().Position.Line
		at.column = node.GetToken().Position.Column
	}
	return at
}

// mappingEntries returns the entries of a YAML mapping. It returns false for other nodes.
func mappingEntries(node ast.Node) ([]*ast.MappingValueNode, bool) {
	switch n := node.(type) {
	case *ast.MappingNode:
		return n.Values, true
	case *ast.MappingValueNode:
		return []*ast.MappingValueNode{n}, true
	}
	return nil, false
}

// parseValue stores a YAML value in e.rawValues. A scalar becomes one text. A list becomes one text per item. A
// mapping becomes one NAME=VALUE text per entry. The method returns false for any other value, such as a
// nested list.
func (e *configEntry) parseValue(node ast.Node) bool {
	if fields, ok := mappingEntries(node); ok {
		e.isList = true
		for _, pair := range fields {
			text, ok := scalarText(pair.Value)
			if !ok {
				return false
			}
			e.rawValues = append(e.rawValues, joinList([]string{keyName(pair.Key) + "=" + text}))
		}
		return true
	}

	if list, ok := node.(*ast.SequenceNode); ok {
		e.isList = true
		for _, each := range list.Values {
			text, ok := scalarText(each)
			if !ok {
				return false
			}
			e.rawValues = append(e.rawValues, joinList([]string{text}))
		}
		return true
	}

	text, ok := scalarText(node)
	e.rawValues = append(e.rawValues, text)
	return ok
}

// scalarText returns the text of a YAML scalar. It returns false if the node is not a scalar. Numbers and
// booleans keep their original spelling, so that they are parsed as on the command line.
func scalarText(node ast.Node) (string, bool) {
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
