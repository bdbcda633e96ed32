package infer

import (
	"cmp"
	"maps"
	"slices"

	"github.com/millrace/millrace/internal/base/sqltype"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A column or nested field that has only NULLs in the first run of an incremental job is read as VARCHAR, and the
// output then keeps that type even if numbers arrive later. This file finds such fields, so that the user can be
// advised to declare their type. For that, it tracks a column's observed type: the type that the values of all runs
// support, in which a field that never had a value is textreader.NullOnlyType.

// UntypedFields describes the fields of a column that an incremental job reads as text only because they had no values
// when they first appeared. Each field is named by its path, such as user.age.
type UntypedFields struct {
	// EmptyPaths are the fields that have no values, and are new to the output.
	EmptyPaths []string
	// NumericPaths are the nested fields that have numbers now, and have never held real text.
	NumericPaths []string
	// SuggestedType is the column's type with a number type for the fields without values.
	SuggestedType string
}

// FindUntypedFields examines a result column that has the name and the guessed type of an input column. The argument
// stored lists the output's existing columns. If it is empty, the input columns of earlier runs count as stored.
func (in *Input) FindUntypedFields(c *workpb.Column, stored []*workpb.Column) (u UntypedFields) {
	name := c.GetName()
	input := format.FindColumn(in.columns, name)
	if in.detectedColumns[input] == nil || !in.IsTypeGuessed(c) {
		return u
	}

	earlier := format.FindColumn(in.LastRunSchema.GetColumns(), name)
	observedType := in.mergeObservedType(input, earlier)
	if in.IsEmptyInSample(c) && (earlier == nil || earlier.GetEmpty()) {
		observedType = textreader.NullOnlyType
	}
	if len(stored) > 0 {
		earlier = format.FindColumn(stored, name)
	}

	readAs := leafTypesByPath(name, c.GetType())
	storedAs := leafTypesByPath(name, earlier.GetType())
	seenThisRun := leafTypesByPath(name, in.detectedColumns[input].Type)
	seenInAnyRun := leafTypesByPath(name, observedType)
	for _, path := range slices.Sorted(maps.Keys(seenInAnyRun)) {
		switch {
		case readAs[path] != "VARCHAR":
		case seenInAnyRun[path] == textreader.NullOnlyType && storedAs[path] == "":
			u.EmptyPaths = append(u.EmptyPaths, path)
		case sqltype.IsNumber(seenInAnyRun[path]) && sqltype.IsNumber(seenThisRun[path]):
			u.NumericPaths = append(u.NumericPaths, path)
		}
	}

	u.SuggestedType = textreader.TransformLeafTypes(observedType, func(leaf string) string {
		if leaf == textreader.NullOnlyType {
			return "DOUBLE"
		}
		return leaf
	})
	return u
}

// mergeObservedType combines the observed type of a nested column in this run with that of earlier runs. The result is
// saved as Column.ShownType, and is "" if it equals the column's type. The argument earlier is nil for a new column.
func (in *Input) mergeObservedType(current, earlier *workpb.Column) string {
	detected := in.detectedColumns[current]
	if detected == nil || textreader.ParseNestedType(detected.Type).Kind == "" {
		return earlier.GetShownType()
	}

	observedType := cmp.Or(detected.TypeWithNullLeaves, detected.Type)
	if earlier != nil && !earlier.GetEmpty() {
		observedType = textreader.UnifyTypes(cmp.Or(earlier.GetShownType(), earlier.GetType()), observedType)
	}
	if observedType == current.GetType() {
		return ""
	}
	return observedType
}

// leafTypesByPath returns the scalar types within a type, by their paths. The elements of a list and the values of a
// map have the path of that list or map.
func leafTypesByPath(path, typ string) map[string]string {
	nested := textreader.ParseNestedType(typ)
	if nested.Kind == "" {
		return map[string]string{path: typ}
	}

	leaves := map[string]string{}
	for i, part := range nested.ChildTypes {
		inner := path
		if nested.Kind == "STRUCT" {
			inner += "." + nested.FieldName(i)
		}
		maps.Copy(leaves, leafTypesByPath(inner, part))
	}
	return leaves
}
