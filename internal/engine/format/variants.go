package format

import (
	"slices"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/reader"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// A variant is one of several ways to store a SQL type. For example, text can be stored as a category. Polars
// needs the same variant in all files of a folder. So in the columns of workpb.ExistingFiles, a type may end with
// the name of a variant.

const (
	asCategory = " as a category"
	// OtherVariant stands for the variants that Millrace can't write.
	OtherVariant = "other"
)

// inUnit returns the variant name for timestamps that have a time zone and the given unit.
func inUnit(unit arrow.TimeUnit) string { return " in " + unitNames[unit] }

// VariantOf returns the variant of a file's column, given the stored field and the Arrow field that the writer has
// recorded. It returns "" if Millrace would store the column in the same way.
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

// existingFields returns the fields for the columns of a folder's files, and the names of the categories among them.
func existingFields(existing *workpb.ExistingFiles) (fields []arrow.Field, categories []string) {
	fields = SchemaOf(existing.GetColumns()).Fields()
	for i, c := range existing.GetColumns() {
		if c.GetType() == "VARCHAR"+asCategory {
			fields[i].Metadata, categories = arrow.Metadata{}, append(categories, c.GetName())
		}
		for unit := range unitNames {
			if c.GetType() == reader.TimestampTZ+inUnit(unit) {
				fields[i].Metadata, fields[i].Type = arrow.Metadata{}, &arrow.TimestampType{Unit: unit, TimeZone: "UTC"}
			}
		}
	}
	return fields, categories
}
