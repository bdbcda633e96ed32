package schema

import (
	"bytes"
	"encoding/json"
	"errors"
	"net/url"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/engine/format/textreader"
)

// This file derives an SQL type from a JSON Schema. A schema may allow several types, through a list in "type" or
// through allOf, anyOf and oneOf, so the mapper collects all of them and unifies them into one. Whatever it can't
// describe, such as a recursive reference or an unconstrained value, gets the type JSON.

// ParseJSONSchema parses a JSON Schema. Only the schema's types are used: values are not validated against it.
func ParseJSONSchema(text string, references []Reference) (*Schema, error) {
	if !json.Valid([]byte(text)) {
		return nil, errors.New("it is not valid JSON")
	}

	m := &jsonSchemaMapper{
		documentsByName:     map[string]json.RawMessage{"": []byte(text)},
		parsedObjectsByPath: map[string]map[string]json.RawMessage{},
	}
	for _, r := range references {
		m.documentsByName[r.Name] = []byte(r.Text)
	}

	typ := m.sqlType([]byte(text), "", []string{"#"})
	if m.isTooLarge() {
		return nil, errSchemaTooLarge
	}
	return newSchema(typ, func(to, data []byte, _ int) ([]byte, []byte, error) {
		text := bytes.NewBuffer(to)
		err := json.Compact(text, data)
		return text.Bytes(), nil, err
	}), nil
}

// jsonSchemaKeywords are the keywords of a schema that decide its type.
type jsonSchemaKeywords struct {
	Ref                                     string `json:"$ref"`
	Type                                    any    // a name, or a list of names
	Format                                  string
	Const                                   any
	Enum                                    []any
	Properties, AdditionalProperties, Items json.RawMessage
	OneOf, AnyOf, AllOf                     []json.RawMessage
}

// sqlTypeByJSONType maps JSON Schema's simple types to SQL types. Some keys combine a type with its "format" keyword.
var sqlTypeByJSONType = map[string]string{
	"boolean": "BOOLEAN", "integer": "BIGINT", "number": "DOUBLE", "string": "VARCHAR",
	"string date": "DATE", "string date-time": textreader.TimestampTZ,
}

// jsonSchemaMapper derives an SQL type from a JSON Schema.
type jsonSchemaMapper struct {
	schemaSize
	// documentsByName holds the referenced schemas by name. The main schema has the name "".
	documentsByName map[string]json.RawMessage
	// parsedObjectsByPath caches the JSON objects that were parsed while resolving references. The key is the object's
	// path.
	parsedObjectsByPath map[string]map[string]json.RawMessage
	parsedBytes         int // bytes parsed so far; see maxParsedBytes
}

// maxParsedBytes limits the bytes that are parsed for one schema, and so the time spent on it. Even a small schema
// can reach the limit, because a definition is parsed again each time it is used.
const maxParsedBytes = 128 << 20

func (m *jsonSchemaMapper) isTooLarge() bool {
	return m.schemaSize.isTooLarge() || m.parsedBytes > maxParsedBytes
}

// sqlType returns the SQL type of a schema that appears in the named document. The type is JSON if the schema
// allows any value. The slice outer has one entry per enclosing schema. If that schema was reached through a
// reference, the entry is the reference.
func (m *jsonSchemaMapper) sqlType(text json.RawMessage, document string, outer []string) string {
	if types := m.allowedSQLTypes(text, document, outer); len(types) > 0 {
		typ := types[0]
		for _, other := range types[1:] {
			typ = unifyTypes(typ, other)
		}
		return typ
	}
	return "JSON"
}

// allowedSQLTypes returns the types that a schema allows, other than null.
func (m *jsonSchemaMapper) allowedSQLTypes(text json.RawMessage, document string, outer []string) (types []string) {
	var k jsonSchemaKeywords
	m.typeCount++
	m.parsedBytes += len(text)
	if m.isTooLarge() || len(outer) > maxTypeDepth || json.Unmarshal(text, &k) != nil {
		return []string{"JSON"}
	}

	if k.Ref != "" {
		types = m.resolveRef(k.Ref, document, outer)
	}
	outer = append(outer, "")
	for _, part := range slices.Concat(k.AllOf, k.OneOf, k.AnyOf) {
		types = append(types, m.allowedSQLTypes(part, document, outer)...)
	}

	// Add the schema's own types. If subschemas have supplied types, only its own properties can add information.
	hasSubschemaTypes := len(types) > 0
	for _, name := range k.typeNames() {
		switch {
		case name == "object" && len(k.Properties) > 0:
			types = append(types, m.objectSQLType(k.Properties, document, outer))
		case name == "null", hasSubschemaTypes:
		case name == "object" && bytes.HasPrefix(k.AdditionalProperties, []byte("{")):
			types = append(types, "MAP(VARCHAR, "+m.sqlType(k.AdditionalProperties, document, outer)+")")
		case name == "array":
			types = append(types, m.sqlType(k.Items, document, outer)+"[]")
		case sqlTypeByJSONType[name+" "+k.Format] != "":
			types = append(types, sqlTypeByJSONType[name+" "+k.Format])
		case sqlTypeByJSONType[name] != "":
			types = append(types, sqlTypeByJSONType[name])
		default:
			types = append(types, "JSON")
		}
	}
	return types
}

// typeNames returns the names listed in the "type" keyword. Without that keyword, it infers them from other
// keywords.
func (k *jsonSchemaKeywords) typeNames() (names []string) {
	list, isList := k.Type.([]any)
	if !isList {
		list = []any{k.Type}
	}
	for _, name := range list {
		if name, is := name.(string); is {
			names = append(names, name)
		}
	}
	if len(names) > 0 {
		return names
	}

	if len(k.Properties) > 0 {
		return []string{"object"}
	}
	// An enum or a constant is text if all its values are strings or null. The made-up name "any" maps to JSON.
	for _, value := range append(k.Enum, k.Const) {
		if _, isString := value.(string); isString {
			names = []string{"string"}
		} else if value != nil {
			return []string{"any"}
		}
	}
	return names
}

// objectSQLType returns the type of an object, with its properties in their order.
func (m *jsonSchemaMapper) objectSQLType(properties json.RawMessage, document string, outer []string) string {
	var names, types []string
	d := json.NewDecoder(bytes.NewReader(properties))
	if open, _ := d.Token(); open != json.Delim('{') {
		return "JSON"
	}

	for d.More() {
		var text json.RawMessage
		key, _ := d.Token() // can't fail: the caller has already parsed this JSON
		if name, is := key.(string); is && d.Decode(&text) == nil {
			m.fieldNameBytes += len(name)
			names = append(names, name)
			types = append(types, m.sqlType(text, document, outer))
		}
	}

	if m.isTooLarge() {
		return "JSON"
	}
	return structSQLType(names, types)
}

// resolveRef resolves a reference and returns the types that the referenced schema allows. It returns the type JSON if
// the reference is recursive, or if the registry lacks the referenced schema.
func (m *jsonSchemaMapper) resolveRef(reference, document string, outer []string) []string {
	name, pointer, _ := strings.Cut(reference, "#")
	if name != "" {
		document = name
	}
	text := m.documentsByName[document]
	objectPath := document + "#"
	pointer, _ = url.PathUnescape(pointer)
	if isAnchor := pointer != "" && pointer[0] != '/'; isAnchor || slices.Contains(outer, objectPath+pointer) {
		return []string{"JSON"}
	}

	// Follow the JSON Pointer (RFC 6901), in which ~1 stands for a slash and ~0 for a tilde.
	for _, key := range strings.Split(pointer, "/")[1:] {
		members, known := m.parsedObjectsByPath[objectPath]
		if !known && json.Unmarshal(text, &members) == nil {
			m.parsedObjectsByPath[objectPath] = members
		}
		text = members[strings.ReplaceAll(strings.ReplaceAll(key, "~1", "/"), "~0", "~")]
		objectPath = objectPath + "/" + key
	}
	return m.allowedSQLTypes(text, document, append(outer, objectPath))
}
