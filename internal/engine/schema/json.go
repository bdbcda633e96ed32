package schema

import (
	"bytes"
	"encoding/json"
	"errors"
	"net/url"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/engine/reader"
)

// JSON parses a JSON Schema. Only the schema's types are used: values are not validated against it.
func JSON(text string, references []Source) (*Schema, error) {
	if !json.Valid([]byte(text)) {
		return nil, errors.New("it is no valid JSON")
	}
	c := &jsonCompiler{documents: map[string]json.RawMessage{"": []byte(text)}, objects: map[string]map[string]json.RawMessage{}}
	for _, r := range references {
		c.documents[r.Name] = []byte(r.Text)
	}
	typ := c.typeOf([]byte(text), "", []string{"#"})
	if c.tooLarge() {
		return nil, errTooManyTypes
	}
	return newSchema(typ, func(to, data []byte, _ int) ([]byte, []byte, error) {
		text := bytes.NewBuffer(to)
		err := json.Compact(text, data)
		return text.Bytes(), nil, err
	}), nil
}

// jsonKeywords are the keywords of a schema that decide its type.
type jsonKeywords struct {
	Ref                                     string `json:"$ref"`
	Type                                    any    // a name, or a list of names
	Format                                  string
	Const                                   any
	Enum                                    []any
	Properties, AdditionalProperties, Items json.RawMessage
	OneOf, AnyOf, AllOf                     []json.RawMessage
}

// jsonTypes maps JSON Schema's simple types to SQL types. Some keys combine a type with its "format" keyword.
var jsonTypes = map[string]string{
	"boolean": "BOOLEAN", "integer": "BIGINT", "number": "DOUBLE", "string": "VARCHAR",
	"string date": "DATE", "string date-time": reader.TimestampTZ,
}

// jsonCompiler derives an SQL type from a JSON Schema.
type jsonCompiler struct {
	size
	// documents holds the referenced schemas by name. The main schema has the name "".
	documents map[string]json.RawMessage
	// objects caches the JSON objects that were parsed while resolving references. The key is the object's path.
	objects map[string]map[string]json.RawMessage
	parsed  int // bytes parsed so far; see maxParsedBytes
}

// maxParsedBytes limits the bytes that are parsed for one schema, and so the time spent on it. Even a small schema
// can reach the limit, because a definition is parsed again each time it is used.
const maxParsedBytes = 128 << 20

func (c *jsonCompiler) tooLarge() bool { return c.size.tooLarge() || c.parsed > maxParsedBytes }

// typeOf returns the SQL type of a schema that appears in the named document. The type is JSON if the schema
// allows any value. The slice outer has one entry per enclosing schema. If that schema was reached through a
// reference, the entry is the reference.
func (c *jsonCompiler) typeOf(text json.RawMessage, document string, outer []string) string {
	if types := c.alternatives(text, document, outer); len(types) > 0 {
		typ := types[0]
		for _, other := range types[1:] {
			typ = unite(typ, other)
		}
		return typ
	}
	return "JSON"
}

// alternatives returns the types that a schema allows, other than null.
func (c *jsonCompiler) alternatives(text json.RawMessage, document string, outer []string) (types []string) {
	var k jsonKeywords
	c.types++
	c.parsed += len(text)
	if c.tooLarge() || len(outer) > maxTypeDepth || json.Unmarshal(text, &k) != nil {
		return []string{"JSON"}
	}
	if k.Ref != "" {
		types = c.follow(k.Ref, document, outer)
	}
	outer = append(outer, "")
	for _, part := range slices.Concat(k.AllOf, k.OneOf, k.AnyOf) {
		types = append(types, c.alternatives(part, document, outer)...)
	}
	hasParts := len(types) > 0
	for _, name := range k.typeNames() {
		switch {
		case name == "object" && len(k.Properties) > 0:
			types = append(types, c.record(k.Properties, document, outer))
		case name == "null", hasParts:
		case name == "object" && bytes.HasPrefix(k.AdditionalProperties, []byte("{")):
			types = append(types, "MAP(VARCHAR, "+c.typeOf(k.AdditionalProperties, document, outer)+")")
		case name == "array":
			types = append(types, c.typeOf(k.Items, document, outer)+"[]")
		case jsonTypes[name+" "+k.Format] != "":
			types = append(types, jsonTypes[name+" "+k.Format])
		case jsonTypes[name] != "":
			types = append(types, jsonTypes[name])
		default:
			types = append(types, "JSON")
		}
	}
	return types
}

// typeNames returns the names listed in the "type" keyword. Without that keyword, it infers them from other
// keywords.
func (k *jsonKeywords) typeNames() (names []string) {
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
	for _, value := range append(k.Enum, k.Const) {
		if _, isString := value.(string); isString {
			names = []string{"string"}
		} else if value != nil {
			return []string{"any"}
		}
	}
	return names
}

// record returns the type of an object, with its properties in their order.
func (c *jsonCompiler) record(properties json.RawMessage, document string, outer []string) string {
	var names, types []string
	d := json.NewDecoder(bytes.NewReader(properties))
	if open, _ := d.Token(); open != json.Delim('{') {
		return "JSON"
	}
	for d.More() {
		var text json.RawMessage
		key, _ := d.Token() // can't fail: the caller has already parsed this JSON
		if name, is := key.(string); is && d.Decode(&text) == nil {
			c.nameBytes += len(name)
			names, types = append(names, name), append(types, c.typeOf(text, document, outer))
		}
	}
	if c.tooLarge() {
		return "JSON"
	}
	return structOf(names, types)
}

// follow resolves a reference and returns the types that the referenced schema allows. It returns the type JSON if
// the reference is recursive, or if the registry lacks the referenced schema.
func (c *jsonCompiler) follow(reference, document string, outer []string) []string {
	name, pointer, _ := strings.Cut(reference, "#")
	if name != "" {
		document = name
	}
	text := c.documents[document]
	place := document + "#"
	pointer, _ = url.PathUnescape(pointer)
	if isAnchor := pointer != "" && pointer[0] != '/'; isAnchor || slices.Contains(outer, place+pointer) {
		return []string{"JSON"}
	}
	for _, key := range strings.Split(pointer, "/")[1:] {
		members, known := c.objects[place]
		if !known && json.Unmarshal(text, &members) == nil {
			c.objects[place] = members
		}
		text = members[strings.ReplaceAll(strings.ReplaceAll(key, "~1", "/"), "~0", "~")]
		place = place + "/" + key
	}
	return c.alternatives(text, document, append(outer, place))
}
