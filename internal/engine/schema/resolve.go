package schema

import "fmt"

// field says how other readers find a field's value in a message of an earlier schema.
type field struct {
	name string
	// id is its name in Avro, and its number in Protobuf. It takes the value of a field whose id is among its sources.
	id      string
	sources []string
	// fallback is the text of its default; empty if that is NULL.
	fallback string
	// parts are the fields of the records inside its value, if any.
	parts []field
}

// Unresolved describes the fields of a later schema that are NULL in this schema's values, although Avro or Protobuf
// would take a renamed field or a default for them.
func (s *Schema) Unresolved(later *Schema) []string { return unresolved("", s.fields, later.fields) }

// unresolved compares two versions of one record. The prefix is the record's path, such as "address.".
func unresolved(prefix string, earlier, later []field) (fields []string) {
	byName, names := map[string]field{}, map[string]string{}
	for _, f := range earlier {
		byName[f.name], names[f.id] = f, f.name
	}
	for _, f := range later {
		if same, has := byName[f.name]; has {
			if len(same.parts) > 0 {
				fields = append(fields, unresolved(prefix+f.name+".", same.parts, f.parts)...)
			}
			continue
		}
		var instead string
		if f.fallback != "" {
			instead = fmt.Sprintf("default %.60s", f.fallback)
		}
		for _, id := range f.sources {
			if names[id] != "" {
				instead = "earlier " + names[id]
			}
		}
		if instead != "" {
			fields = append(fields, prefix+f.name+" ("+instead+")")
		}
	}
	return fields
}
