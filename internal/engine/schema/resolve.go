package schema

import (
	"cmp"
	"fmt"
	"slices"
)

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

// UnresolvedAvro is like Unresolved, but for Avro schemas whose order is unknown. It compares each schema with the
// fields of all, and returns the results by the schema's text.
func UnresolvedAvro(texts []string) map[string][]string {
	versions := make([][]field, len(texts))
	for i, text := range texts {
		versions[i] = avroFieldsIn(text)
	}
	all := merged(slices.Concat(versions...))
	fields := map[string][]string{}
	for i, text := range texts {
		fields[text] = unresolved("", versions[i], all)
	}
	return fields
}

// merged combines the fields that have the same name. Such a field gets all their aliases and parts, and the first
// default.
func merged(fields []field) (distinct []field) {
	places := map[string]int{}
	for _, f := range fields {
		at, has := places[f.name]
		if !has {
			at = len(distinct)
			places[f.name] = at
			distinct = append(distinct, field{name: f.name, id: f.id})
		}
		all := &distinct[at]
		all.fallback = cmp.Or(all.fallback, f.fallback)
		all.sources = append(all.sources, f.sources...)
		all.parts = append(all.parts, f.parts...)
	}
	for i := range distinct {
		all := &distinct[i]
		slices.Sort(all.sources)
		all.sources = slices.Compact(all.sources)
		all.parts = merged(all.parts)
	}
	return distinct
}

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
