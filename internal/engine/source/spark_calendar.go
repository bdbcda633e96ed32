package source

import (
	"context"
	"fmt"
	"math"
	"slices"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"
	"github.com/apache/arrow-go/v18/parquet"
	"github.com/apache/arrow-go/v18/parquet/metadata"
	"github.com/apache/arrow-go/v18/parquet/schema"
	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source/remoteparquet"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Spark's legacy calendar is Julian before 1582-10-15, and has other offsets for time zones before 1900, so it stores
// other numbers for old values. Planning finds the columns that a file's metadata can't clear, and the batches look at
// their values. An old date is converted. An old timestamp is an error, because its conversion depends on the time zone
// tables of the writer's Java. So is an old value in a list or a struct, whose fields may use different calendars.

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

const (
	// The calendars agree on dates from 1582-10-15 onwards, and on timestamps from 1900 onwards. These constants express
	// the two cutoffs in days and seconds since 1970.
	legacyCalendarCutoffDay, legacyCalendarCutoffSecond = -141_427, -2_208_988_800
	// julianEpochDay is March 1 of the Julian year 0, in days since 1970. Each Julian century from then on has
	// daysPerJulianCentury days, and ends with a leap day that three of four Gregorian centuries lack.
	julianEpochDay, daysPerJulianCentury = -719_470, 36_525
)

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

// findLegacyCalendarFields is like findLegacyCalendarColumns, for an Arrow or Avro file. These formats have no
// statistics, so any date or timestamp may be old.
func findLegacyCalendarFields(stored *arrow.Schema) (columns []string) {
	if !sparkDateTimeEncoding.usesLegacyCalendar(stored.Metadata().ToMap()) {
		return nil
	}
	isTime := func(f arrow.Field) bool { return f.Type.ID() == arrow.DATE32 || f.Type.ID() == arrow.TIMESTAMP }
	for _, f := range stored.Fields() {
		if format.AnyNestedField(f, isTime) {
			columns = append(columns, f.Name)
		}
	}
	return columns
}

// markLegacyCalendarColumns sets the legacy columns of listed Parquet files. It opens only the files that differ from the
// planned ones, and leaves any error to the code that reads them.
func (o Options) markLegacyCalendarColumns(ctx context.Context, files, planned []*workpb.Fragment) {
	plannedByPath := map[string]*workpb.Fragment{}
	for _, f := range planned {
		plannedByPath[f.GetPath()] = f
	}

	o.OnNote = nil
	for _, f := range files {
		sniffed := plannedByPath[f.GetPath()]
		if sniffed == nil || FileVersion(sniffed) != FileVersion(f) {
			sniffed = proto.CloneOf(f)
			_, _ = Sniff(ctx, &pb.Source{Format: pb.Format_FORMAT_PARQUET}, []*workpb.Fragment{sniffed}, o)
		}
		f.LegacyCalendarColumns = sniffed.GetLegacyCalendarColumns()
	}
}

func legacyCalendarProblem(column string) string {
	return fmt.Sprintf("the column %q has a timestamp before 1900 or a date before 1582-10-15 in Spark's legacy calendar, "+
		"which would be off by days or minutes: rewrite the data with Spark 3.1 or later, and CORRECTED as its rebase modes for writing", column)
}

// LegacyCalendarSQL returns an expression that does for DuckDB what convertLegacyCalendar does for Arrow. The value is
// that of a DATE or TIMESTAMP column, and the expression isLegacy tells whether a row's file uses the legacy calendar.
func LegacyCalendarSQL(column *workpb.Column, value, isLegacy string) string {
	value = fmt.Sprintf("CAST(%s AS %s)", value, column.GetType())
	if column.GetType() != "DATE" {
		return fmt.Sprintf("CASE WHEN epoch(%s) < %d AND %s THEN error(%s) ELSE %[1]s END",
			value, legacyCalendarCutoffSecond, isLegacy, duckdb.QuoteString(legacyCalendarProblem(column.GetName())))
	}
	day := fmt.Sprintf("(%s - DATE '1970-01-01')", value)
	century := fmt.Sprintf("floor((%s - (%d)) / %d::DOUBLE)", day, julianEpochDay, daysPerJulianCentury)
	return fmt.Sprintf("CASE WHEN %s < %d AND %s THEN %s - CAST(%s - floor(%[5]s / 4) - 2 AS INTEGER) ELSE %[4]s END",
		day, legacyCalendarCutoffDay, isLegacy, value, century)
}

// toGregorianDate returns the date that has the same year, month and day as a date in the legacy calendar.
func toGregorianDate(day arrow.Date32) arrow.Date32 {
	if day >= legacyCalendarCutoffDay {
		return day
	}
	century := math.Floor((float64(day) - julianEpochDay) / daysPerJulianCentury)
	return day - arrow.Date32(century-math.Floor(century/4)-2)
}

// convertLegacyCalendar converts the old dates in a batch of a fragment's rows, and fails for other old values.
func (r *Reader) convertLegacyCalendar(ctx context.Context, f *workpb.Fragment, b arrow.RecordBatch) (arrow.RecordBatch, error) {
	names := f.GetLegacyCalendarColumns()
	if f.GetLake() != nil {
		file, err := r.loadLakeFile(ctx, f)
		if err != nil {
			return nil, err
		}
		names = file.LegacyCalendarColumns
	}
	if len(names) == 0 {
		return b, nil
	}

	columns := slices.Clone(b.Columns())
	for i, column := range columns {
		if !slices.Contains(names, b.ColumnName(i)) {
			continue
		}
		if dates, ok := column.(*array.Date32); ok {
			columns[i] = toGregorianDates(dates)
		} else if hasOldTimes(column.Data()) {
			return nil, processor.Fatal("%s: %s", f.GetPath(), legacyCalendarProblem(b.ColumnName(i)))
		}
	}
	return array.NewRecordBatch(b.Schema(), columns, b.NumRows()), nil
}

func toGregorianDates(dates *array.Date32) arrow.Array {
	converted := array.NewDate32Builder(memory.DefaultAllocator)
	for row, day := range dates.Date32Values() {
		if dates.IsNull(row) {
			converted.AppendNull()
		} else {
			converted.Append(toGregorianDate(day))
		}
	}
	return converted.NewArray()
}

// hasOldTimes reports whether a column has, at any depth, a value on which the calendars differ.
func hasOldTimes(data arrow.ArrayData) bool {
	var isOld func(row int) bool
	column := array.MakeFromData(data)
	defer column.Release()
	switch values := column.(type) {
	case *array.Date32:
		isOld = func(row int) bool { return values.Value(row) < legacyCalendarCutoffDay }
	case *array.Timestamp:
		unit := values.DataType().(*arrow.TimestampType).Unit
		isOld = func(row int) bool { return values.Value(row).ToTime(unit).Unix() < legacyCalendarCutoffSecond }
	default:
		return slices.ContainsFunc(data.Children(), hasOldTimes)
	}

	for row := range column.Len() {
		if column.IsValid(row) && isOld(row) {
			return true
		}
	}
	return false
}
