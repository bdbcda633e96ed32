package schema

import "fmt"

// field describes how standard Avro and Protobuf readers find a field's value in a message that was written with
// an earlier schema.
type field struct {
	name string
	// id is the field's name in Avro, or its number in Protobuf. The field takes the value of an earlier field
	// whose id is listed in sources.
	id      string
	sources []string
	// fallback is the field's default value as text. It is empty if the default is NULL.
	fallback string
	// parts are the fields of the records inside its value, if any.
	parts []field
}

// Unresolved describes the fields of a later schema that Millrace reads as NULL in values of schema s, whereas a
// standard Avro or Protobuf reader would use a default or the value of a renamed field.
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
