package format

import (
	"slices"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/reader"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A variant is one of several ways to store a SQL type. For example, text can be stored as plain strings or as a
// categorical column. Polars needs the same variant in all files of a folder. So a column type in
// workpb.ExistingFiles may have the name of a variant appended to it.

const (
	asCategory = " as a category"
	// OtherVariant stands for the variants that Millrace can't write.
	OtherVariant = "other"
)

// inUnit returns the variant name for timestamps that have a time zone and the given unit.
func inUnit(unit arrow.TimeUnit) string { return " in " + unitNames[unit] }

// VariantOf returns the name of the variant (the way of storing a type) that a file uses for a column. It takes
// the field as it is stored, and the Arrow field that the file's writer has recorded. It returns "" if Millrace
// would store the column in the same way.
func VariantOf(stored, recorded arrow.Field, file pb.Format) string {
	isEnum := slices.ContainsFunc(recorded.Metadata.Keys(), func(key string) bool { return strings.HasPrefix(key, "_PL_ENUM") })
	switch {
	case hasOtherUnit(stored):
		return inUnit(stored.Type.(*arrow.TimestampType).Unit)
	case isCategory(recorded) && file == pb.Format_FORMAT_PARQUET && !isEnum:
		return asCategory
	case AnyField(recorded, isCategory), AnyField(recorded, hasOtherUnit):
		return OtherVariant
	}
	return ""
}

func hasOtherUnit(f arrow.Field) bool {
	t, ok := f.Type.(*arrow.TimestampType)
	return ok && t.TimeZone != "" && t.Unit != arrow.Microsecond
}

func isCategory(f arrow.Field) bool {
	t, ok := f.Type.(*arrow.DictionaryType)
	return ok && TypeName(t.ValueType) == "VARCHAR" && reader.MarkOf(f) == ""
}

// existingFields returns an Arrow field for each column of a folder's existing files. It also returns the names of
// the categorical columns.
func existingFields(existing *workpb.ExistingFiles) (fields []arrow.Field, categories []string) {
	fields = SchemaOf(existing.GetColumns()).Fields()
	for i, c := range existing.GetColumns() {
		if c.GetType() == "VARCHAR"+asCategory {
			fields[i].Metadata = arrow.Metadata{}
			categories = append(categories, c.GetName())
		}
		for unit := range unitNames {
			if c.GetType() == reader.TimestampTZ+inUnit(unit) {
				fields[i].Metadata = arrow.Metadata{}
				fields[i].Type = &arrow.TimestampType{Unit: unit, TimeZone: "UTC"}
			}
		}
	}
	return fields, categories
}
