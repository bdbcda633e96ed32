package schema

import (
	"cmp"
	"fmt"
	"slices"
)

// Millrace matches the fields of different schema versions by name, and reads a field that a message lacks as NULL.
// Standard Avro and Protobuf readers instead use the field's default, or the value stored under its former name. This
// file finds the fields for which that makes a difference, so that the user can be warned.

// evolutionField describes one field of a schema for schema evolution. Standard Avro and Protobuf readers use this
// information to find the field's value in a message that was written with an earlier schema.
type evolutionField struct {
	name string
	// nameOrNumber is the field's name in Avro, or its number in Protobuf. formerIDs lists the IDs that the field
	// may have had in an earlier schema.
	nameOrNumber string
	formerIDs    []string
	// defaultValue is the field's default value as text. It is empty if the default is NULL.
	defaultValue string
	// nestedFields are the fields of any records nested in this field.
	nestedFields []evolutionField
}

// FieldsReadAsNull describes the fields of a later schema that Millrace reads differently from a standard Avro or
// Protobuf reader. In a message written with s, Millrace reads these fields as NULL. A standard reader would use
// the field's default, or the value stored under the field's old name.
func (s *Schema) FieldsReadAsNull(later *Schema) []string {
	return findFieldsReadAsNull("", s.fields, later.fields)
}

// AvroFieldsReadAsNull is like FieldsReadAsNull, but for Avro schemas whose order is unknown. It compares each schema
// with the fields of all, and returns the results by the schema's text.
func AvroFieldsReadAsNull(texts []string) map[string][]string {
	versions := make([][]evolutionField, len(texts))
	for i, text := range texts {
		versions[i] = parseAvroFields(text)
	}

	all := mergeFieldsByName(slices.Concat(versions...))
	fields := map[string][]string{}
	for i, text := range texts {
		fields[text] = findFieldsReadAsNull("", versions[i], all)
	}
	return fields
}

// mergeFieldsByName combines the fields that have the same name. Such a field gets all their aliases and nested fields,
// and the first default.
func mergeFieldsByName(fields []evolutionField) (distinct []evolutionField) {
	indexByName := map[string]int{}
	for _, f := range fields {
		at, has := indexByName[f.name]
		if !has {
			at = len(distinct)
			indexByName[f.name] = at
			distinct = append(distinct, evolutionField{name: f.name, nameOrNumber: f.nameOrNumber})
		}
		all := &distinct[at]
		all.defaultValue = cmp.Or(all.defaultValue, f.defaultValue)
		all.formerIDs = append(all.formerIDs, f.formerIDs...)
		all.nestedFields = append(all.nestedFields, f.nestedFields...)
	}

	for i := range distinct {
		all := &distinct[i]
		slices.Sort(all.formerIDs)
		all.formerIDs = slices.Compact(all.formerIDs)
		all.nestedFields = mergeFieldsByName(all.nestedFields)
	}
	return distinct
}

// findFieldsReadAsNull compares two versions of one record. The prefix is the record's path, such as "address.". Each
// result names a field and what a standard reader would use, as in "address.zip (earlier postcode)".
func findFieldsReadAsNull(prefix string, earlier, later []evolutionField) (fields []string) {
	byName := map[string]evolutionField{}
	namesByID := map[string]string{}
	for _, f := range earlier {
		byName[f.name] = f
		namesByID[f.nameOrNumber] = f.name
	}

	for _, f := range later {
		if same, has := byName[f.name]; has {
			if len(same.nestedFields) > 0 {
				fields = append(fields, findFieldsReadAsNull(prefix+f.name+".", same.nestedFields, f.nestedFields)...)
			}
			continue
		}

		// The field is new. A value under a former name takes precedence over the default.
		var standardValue string
		if f.defaultValue != "" {
			standardValue = fmt.Sprintf("default %.60s", f.defaultValue)
		}
		for _, id := range f.formerIDs {
			if namesByID[id] != "" {
				standardValue = "earlier " + namesByID[id]
			}
		}
		if standardValue != "" {
			fields = append(fields, prefix+f.name+" ("+standardValue+")")
		}
	}
	return fields
}
