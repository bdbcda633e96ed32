package infer

import (
	"cmp"
	"slices"

	"github.com/millrace/millrace/internal/engine/format/textreader"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A nested field that has only NULLs is read as VARCHAR, but that type must not outlast its first values in an
// incremental job. This file therefore tracks a column's observed type: the type that the values of all runs support,
// in which a field that never had a value is textreader.NullOnlyType.

// markUntypedFields records which of a stream's columns and nested fields have had no value, so that they can take the
// type of their first value.
func (in *Input) markUntypedFields() {
	for c, detected := range in.detectedColumns {
		c.ShownType = detected.TypeWithNullLeaves
		if detected.IsEmptyInSample {
			c.ShownType = textreader.NullOnlyType
		}
	}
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

// unifyWithLastRun returns a type that holds the values of this run and of earlier runs. A nested field that has had no
// values on one side takes the type of the other side.
func (in *Input) unifyWithLastRun(current, earlier *workpb.Column) string {
	unified := textreader.UnifyTypes(
		withNullLeaves(earlier.GetType(), earlier.GetShownType()),
		withNullLeaves(current.GetType(), in.detectedColumns[current].TypeWithNullLeaves))
	return textreader.WithTextForNulls(unified)
}

// withNullLeaves returns typ with textreader.NullOnlyType for each text field that has this type in `observed`.
func withNullLeaves(typ, observed string) string {
	if typ == "VARCHAR" && observed == textreader.NullOnlyType {
		return observed
	}
	nested := textreader.ParseNestedType(typ)
	seen := textreader.ParseNestedType(observed)
	if nested.Kind == "" || nested.Kind != seen.Kind || nested.Kind == "MAP" {
		return typ
	}

	for i, prefix := range nested.FieldNamePrefixes {
		if at := slices.Index(seen.FieldNamePrefixes, prefix); at >= 0 {
			nested.ChildTypes[i] = withNullLeaves(nested.ChildTypes[i], seen.ChildTypes[at])
		}
	}
	return nested.String()
}
