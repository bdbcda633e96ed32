package source

import (
	"encoding/json"
	"fmt"
	"math"
	"slices"
	"unique"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/parquet"
	"github.com/apache/arrow-go/v18/parquet/metadata"
	"github.com/apache/arrow-go/v18/parquet/schema"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/source/remoteparquet"
)

// Some files declare in their metadata how their values should be interpreted, in ways that Millrace's readers ignore.
// This file detects these declarations and warns the user, because the job may see other values than the writer
// intended.
//
// Planning reads the metadata of every Parquet, Arrow and Avro file, so the warnings cover all files. However, the
// files of a Delta or Iceberg table are first opened by the batches, which then issue the warning.

// ignoredFileFeature is something that a file can declare, and that the readers ignore. The fields are the values of
// note.IgnoredMeaning.
type ignoredFileFeature struct{ name, effectOnRows, advice string }

var (
	legacyCalendarFeature = ignoredFileFeature{
		name:         "Spark's old calendar",
		effectOnRows: "any date before 1582-10-15 or timestamp before 1900 may be off by days or minutes in",
		advice:       "to correct such values, rewrite the data with Spark 3.1 or later, and CORRECTED as its rebase modes for writing",
	}
	avroEvolutionFeature = ignoredFileFeature{
		name:         "the aliases and defaults of other files' Avro schemas",
		effectOnRows: "the rows have NULL in",
		advice:       "use coalesce if you need these values",
	}
	avroLogicalTypesFeature = ignoredFileFeature{
		name:         "unknown or invalid logical types of Avro",
		effectOnRows: "the rows have the stored numbers or bytes in",
		advice:       "convert these values in a query",
	}
	pandasRangeIndexFeature = ignoredFileFeature{
		name:         "an index that pandas has stored only as a range",
		effectOnRows: "the rows lack",
		advice:       "if you need it, call reset_index() before you write the file",
	}
)

// newWarning returns the warning for the given files and columns.
func (f ignoredFileFeature) newWarning(files string, columns []string) *pb.Note {
	change := f.effectOnRows + " the column"
	if len(columns) > 1 {
		change += "s"
	}
	return note.IgnoredMeaning.New("meaning", f.name, "files", files, "change", change, "columns", note.JoinTruncated(columns), "advice", f.advice)
}

// warnIgnoredFeatures warns about each ignored feature that changes the values of some file.
func (s *sniffer) warnIgnoredFeatures() {
	if s.options.OnNote == nil {
		return
	}
	s.warnIfFeatureUsed(legacyCalendarFeature, func(t fileTraits) []string { return t.legacyCalendarColumns })
	s.warnIfFeatureUsed(pandasRangeIndexFeature, func(t fileTraits) []string { return t.pandasRangeIndexes })

	schemas := s.distinctAvroSchemas()
	if len(schemas) == 0 {
		return
	}
	unresolved, ignored := format.LookupCodec(pb.Format_FORMAT_AVRO).InspectSchemas(schemas)
	s.warnIfFeatureUsed(avroEvolutionFeature, func(t fileTraits) []string { return unresolved[t.avroSchema] })
	s.warnIfFeatureUsed(avroLogicalTypesFeature, func(t fileTraits) []string { return ignored[t.avroSchema] })
}

// warnIfFeatureUsed gives one warning for all files in which columnsIn finds affected columns.
func (s *sniffer) warnIfFeatureUsed(feature ignoredFileFeature, columnsIn func(fileTraits) []string) {
	var files, columns []string
	listed := map[string]bool{}
	for i, t := range s.fileTraits {
		affected := columnsIn(t)
		if len(affected) > 0 {
			files = append(files, s.fragments[i].GetName())
		}
		for _, name := range affected {
			if !listed[name] {
				listed[name] = true
				columns = append(columns, name)
			}
		}
	}

	if len(files) > 0 {
		s.options.OnNote(feature.newWarning(note.FormatCountSuchAs(len(files), "file", "files")+" "+files[0], columns))
	}
}

// distinctAvroSchemas returns the distinct schemas of the Avro files.
func (s *sniffer) distinctAvroSchemas() (schemas []string) {
	seen := map[string]bool{"": true}
	for _, t := range s.fileTraits {
		if !seen[t.avroSchema] {
			seen[t.avroSchema] = true
			schemas = append(schemas, t.avroSchema)
		}
	}
	return schemas
}

// recordIgnoredFeatures records what an Arrow or Avro file declares. These formats have no statistics, so any date or
// timestamp may be old.
func (t *fileTraits) recordIgnoredFeatures(stored *arrow.Schema) {
	declared := stored.Metadata().ToMap()
	if t.format == pb.Format_FORMAT_AVRO {
		t.avroSchema = unique.Make(declared[format.AvroSchemaKey]).Value() // files with one schema share its text
	}
	t.pandasRangeIndexes = findPandasRangeIndexes(declared["pandas"], stored.HasField)

	if !sparkDateTimeEncoding.usesLegacyCalendar(declared) {
		return
	}
	isTime := func(f arrow.Field) bool { return f.Type.ID() == arrow.DATE32 || f.Type.ID() == arrow.TIMESTAMP }
	for _, f := range stored.Fields() {
		if format.AnyNestedField(f, isTime) {
			t.legacyCalendarColumns = append(t.legacyCalendarColumns, f.Name)
		}
	}
}

// findPandasRangeIndexes returns the names of the indexes that exist only in pandas' metadata. For example,
// set_index("id") makes such an index if the IDs are evenly spaced.
func findPandasRangeIndexes(pandas string, isStored func(column string) bool) (names []string) {
	var frame struct {
		Indexes []any `json:"index_columns"` // a range is an object, and any other index is a column's name
	}
	_ = json.Unmarshal([]byte(pandas), &frame) // invalid metadata declares nothing
	for _, index := range frame.Indexes {
		attributes, _ := index.(map[string]any)
		if name, isNamed := attributes["name"].(string); isNamed && !isStored(name) {
			names = append(names, name)
		}
	}
	return names
}

// sparkTimeEncoding is a way in which Spark stores times. Spark wrote it in the hybrid Julian and Gregorian calendar
// until a certain version, and still does on request.
type sparkTimeEncoding struct {
	legacyMetadataKey                        string // the metadata key that shows the request
	gregorianSinceMajor, gregorianSinceMinor int    // the first version with today's calendar
}

var (
	sparkDateTimeEncoding = sparkTimeEncoding{"org.apache.spark.legacyDateTime", 3, 0}
	sparkINT96Encoding    = sparkTimeEncoding{"org.apache.spark.legacyINT96", 3, 1}
)

// usesLegacyCalendar reports whether a file with the given metadata uses the old calendar for the encoding.
func (e sparkTimeEncoding) usesLegacyCalendar(declared map[string]string) bool {
	if _, requested := declared[e.legacyMetadataKey]; requested {
		return true
	}
	var major, minor int
	if _, err := fmt.Sscanf(declared["org.apache.spark.version"], "%d.%d", &major, &minor); err != nil {
		// The oldest versions of Spark record only their schema.
		return declared["org.apache.spark.sql.parquet.row.metadata"] != ""
	}
	return major < e.gregorianSinceMajor || major == e.gregorianSinceMajor && minor < e.gregorianSinceMinor
}

// The calendars agree on dates from 1582-10-15 onwards, and on timestamps from 1900 onwards. These constants express
// the two cutoffs in days and seconds since 1970.
const legacyCalendarCutoffDay, legacyCalendarCutoffSecond = -141_427, -2_208_988_800

// findLegacyCalendarColumns returns the columns of a Parquet file that may have values which differ in Spark's old
// calendar.
func findLegacyCalendarColumns(
	stored *schema.Schema, recorded metadata.KeyValueMetadata, summary remoteparquet.FooterSummary,
) (columns []string) {
	declared := map[string]string{}
	for _, pair := range recorded {
		declared[pair.GetKey()] = pair.GetValue()
	}
	hasOldTimes := sparkDateTimeEncoding.usesLegacyCalendar(declared)
	hasOldINT96 := sparkINT96Encoding.usesLegacyCalendar(declared)

	for i, minValue := range summary.MinByColumn[:min(len(summary.MinByColumn), stored.NumColumns())] {
		leaf := stored.Column(i)
		isOld := false
		switch t := leaf.LogicalType().(type) {
		case schema.DateLogicalType:
			isOld = hasOldTimes && minValue < legacyCalendarCutoffDay
		case schema.TimestampLogicalType:
			isOld = hasOldTimes && minValue < legacyCalendarCutoffSecond*ticksPerSecond[t.TimeUnit()]
		default: // INT96 has no usable minimum
			isOld = hasOldINT96 && leaf.PhysicalType() == parquet.Types.Int96 && minValue < math.MaxInt64
		}
		if isOld {
			columns = append(columns, stored.ColumnRoot(i).Name())
		}
	}
	return slices.Compact(columns)
}

var ticksPerSecond = map[schema.TimeUnitType]int64{schema.TimeUnitMillis: 1e3, schema.TimeUnitMicros: 1e6, schema.TimeUnitNanos: 1e9}
