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
}

// Unresolved describes the fields of a later schema that are NULL in this schema's values, although Avro or Protobuf
// would take a renamed field or a default for them.
func (s *Schema) Unresolved(later *Schema) (fields []string) {
	has, names := map[string]bool{}, map[string]string{}
	for _, f := range s.fields {
		has[f.name], names[f.id] = true, f.name
	}
	for _, f := range later.fields {
		var instead string
		if f.fallback != "" {
			instead = fmt.Sprintf("default %.60s", f.fallback)
		}
		for _, id := range f.sources {
			if names[id] != "" {
				instead = "earlier " + names[id]
			}
		}
		if instead != "" && !has[f.name] {
			fields = append(fields, f.name+" ("+instead+")")
		}
	}
	return fields
}
