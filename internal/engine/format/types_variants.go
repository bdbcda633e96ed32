package format

import (
	"slices"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A variant is one of several ways to store a SQL type. For example, text can be stored as plain strings or as a
// categorical column. Polars needs the same variant in all files of a folder, so a column type in workpb.ExistingFiles
// may end with the name of a variant, as in "VARCHAR as a category" or "TIMESTAMP WITH TIME ZONE in milliseconds".

const (
	categoricalVariant = " as a category"
	// UnwritableVariant stands for the variants that Millrace can't write.
	UnwritableVariant = "other"
)

// timeUnitVariant returns the variant name for timestamps that have a time zone and the given unit.
func timeUnitVariant(unit arrow.TimeUnit) string { return " in " + timeUnitNames[unit] }

// StorageVariant returns the name of the variant (the way of storing a type) that a file uses for a column. It takes
// the field as it is stored, and the Arrow field that the file's writer has recorded. It returns "" if Millrace
// would store the column in the same way.
func StorageVariant(stored, recorded arrow.Field, file pb.Format) string {
	isPolarsEnum := slices.ContainsFunc(recorded.Metadata.Keys(), func(key string) bool { return strings.HasPrefix(key, "_PL_ENUM") })
	switch {
	case isNonMicroTimestampTZ(stored):
		return timeUnitVariant(stored.Type.(*arrow.TimestampType).Unit)
	case isCategorical(recorded) && file == pb.Format_FORMAT_PARQUET && !isPolarsEnum:
		return categoricalVariant
	case AnyNestedField(recorded, isCategorical), AnyNestedField(recorded, isNonMicroTimestampTZ):
		return UnwritableVariant
	}
	return ""
}

func isNonMicroTimestampTZ(f arrow.Field) bool {
	t, ok := f.Type.(*arrow.TimestampType)
	return ok && t.TimeZone != "" && t.Unit != arrow.Microsecond
}

func isCategorical(f arrow.Field) bool {
	t, ok := f.Type.(*arrow.DictionaryType)
	return ok && SQLTypeName(t.ValueType) == "VARCHAR" && textreader.FieldTypeTag(f) == ""
}

// existingFields returns an Arrow field for each column of a folder's existing files. It also returns the names of
// the categorical columns.
func existingFields(existing *workpb.ExistingFiles) (fields []arrow.Field, categories []string) {
	fields = ToArrowSchema(existing.GetColumns()).Fields()
	for i, c := range existing.GetColumns() {
		if c.GetType() == "VARCHAR"+categoricalVariant {
			fields[i].Metadata = arrow.Metadata{}
			categories = append(categories, c.GetName())
		}
		for unit := range timeUnitNames {
			if c.GetType() == textreader.TimestampTZ+timeUnitVariant(unit) {
				fields[i].Metadata = arrow.Metadata{}
				fields[i].Type = &arrow.TimestampType{Unit: unit, TimeZone: "UTC"}
			}
		}
	}
	return fields, categories
}
