package describe

import (
	"cmp"
	"maps"
	"slices"

	"github.com/millrace/millrace/internal/base/sqltype"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/reader"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Untyped describes the parts of a column that an incremental job reads as text only because they had no values when
// they first appeared. Each part is named by its path, such as user.age.
type Untyped struct {
	// Empty are the parts that have no values, and are new to the output.
	Empty []string
	// Numbers are the nested fields that have numbers now, and have never held real text.
	Numbers []string
	// Example is the column's type with a number type for the parts without values.
	Example string
}

// Untyped examines a result column that has the name and the guessed type of an input column. The argument stored has
// the output's existing columns. If it is empty, the input columns of earlier runs count as stored.
func (in *Input) Untyped(c *workpb.Column, stored []*workpb.Column) (u Untyped) {
	name := c.GetName()
	own := format.Find(in.columns, name)
	if in.detected[own] == nil || !in.HasGuessed(c) {
		return u
	}
	earlier := format.Find(in.Earlier.GetColumns(), name)
	shown := in.shownType(own, earlier)
	if in.HasNoValues(c) && (earlier == nil || earlier.GetEmpty()) {
		shown = reader.NoValues
	}
	if len(stored) > 0 {
		earlier = format.Find(stored, name)
	}
	read := leafTypes(name, c.GetType())
	had := leafTypes(name, earlier.GetType())
	now := leafTypes(name, in.detected[own].Type)
	ever := leafTypes(name, shown)
	for _, path := range slices.Sorted(maps.Keys(ever)) {
		switch {
		case read[path] != "VARCHAR":
		case ever[path] == reader.NoValues && had[path] == "":
			u.Empty = append(u.Empty, path)
		case sqltype.IsNumber(ever[path]) && sqltype.IsNumber(now[path]):
			u.Numbers = append(u.Numbers, path)
		}
	}
	u.Example = reader.MapType(shown, func(leaf string) string {
		if leaf == reader.NoValues {
			return "DOUBLE"
		}
		return leaf
	})
	return u
}

// shownType returns the next value of Column.shown_type. The argument earlier is nil for a new column.
func (in *Input) shownType(own, earlier *workpb.Column) string {
	detected := in.detected[own]
	if detected == nil || reader.ParseNested(detected.Type).Kind == "" {
		return earlier.GetShownType()
	}
	shown := cmp.Or(detected.Shown, detected.Type)
	if earlier != nil && !earlier.GetEmpty() {
		shown = reader.Unite(cmp.Or(earlier.GetShownType(), earlier.GetType()), shown)
	}
	if shown == own.GetType() {
		return ""
	}
	return shown
}

// leafTypes returns the scalar types within a type, by their paths. The elements of a list and the values of a map
// have the path of that list or map.
func leafTypes(path, typ string) map[string]string {
	nested := reader.ParseNested(typ)
	if nested.Kind == "" {
		return map[string]string{path: typ}
	}
	leaves := map[string]string{}
	for i, part := range nested.Types {
		inner := path
		if nested.Kind == "STRUCT" {
			inner += "." + nested.Name(i)
		}
		maps.Copy(leaves, leafTypes(inner, part))
	}
	return leaves
}
