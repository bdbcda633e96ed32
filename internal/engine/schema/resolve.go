package schema

import "fmt"

// field describes one field of a schema for schema evolution. Standard Avro and Protobuf readers use this
// information to find the field's value in a message that was written with an earlier schema.
type field struct {
	name string
	// id is the field's name in Avro, or its number in Protobuf. The slice sources lists the IDs that the field
	// may have had in an earlier schema.
	id      string
	sources []string
	// fallback is the field's default value as text. It is empty if the default is NULL.
	fallback string
	// parts are the fields of any records nested in this field.
	parts []field
}

// Unresolved describes the fields of a later schema that Millrace reads differently from a standard Avro or
// Protobuf reader. In a message written with s, Millrace reads these fields as NULL. A standard reader would use
// the field's default, or the value stored under the field's old name.
func (s *Schema) Unresolved(later *Schema) []string { return unresolved("", s.fields, later.fields) }

// unresolved compares two versions of one record. The prefix is the record's path, such as "address.".
func unresolved(prefix string, earlier, later []field) (fields []string) {
	byName := map[string]field{}
	names := map[string]string{}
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
