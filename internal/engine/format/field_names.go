package format

import (
	"github.com/millrace/millrace/internal/engine/format/textreader"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// FieldNames returns the names of the columns that come from schemas, and of the fields in their structs.
func FieldNames(columns []*workpb.Column) (names []string) {
	var add func(name, typ string)
	add = func(name, typ string) {
		names = append(names, name)
		if n := textreader.ParseNestedType(typ); n.Kind == "STRUCT" {
			for i, typ := range n.ChildTypes {
				add(n.FieldName(i), typ)
			}
		}
	}

	for _, c := range columns {
		if c.GetOfSchema() {
			add(c.GetName(), c.GetType())
		}
	}
	return names
}
