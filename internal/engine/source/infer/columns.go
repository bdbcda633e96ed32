package infer

import (
	"cmp"
	"context"
	"fmt"
	"regexp"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/base/sqltype"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/sql"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file determines the columns of an input. For CSV and JSON, their types are guessed from a sample. Formats such
// as Parquet store a schema in each file, and these schemas are unified into one. The result is then adjusted, in this
// order:
//
//  1. An incremental job merges it with the columns of its last run (columns_inherit.go).
//  2. The job's declared types and --all-text override the guesses.
//  3. The columns that come from the files' paths are added (partition_columns.go).
//  4. The job stops if it computes with a column whose text has two readings (doubts.go).
//  5. If the job was restarted because a value didn't fit, the guessed types are widened (widen.go).
//
// Steps 1 and 2 edit in.plan.Columns. Step 3 builds in.columns, which shares its elements with that list.

// inferColumns finds the input's columns and their types, once. For text, it doesn't need DuckDB.
func (in *Input) inferColumns(ctx context.Context) (err error) {
	if in.columns != nil {
		return in.columnsErr
	}

	switch in.sniffResult.Format {
	case pb.Format_FORMAT_CSV:
		err = in.csvHeaderErr // New has already detected the columns
	case pb.Format_FORMAT_JSON:
		if !in.HasMessageSchemas {
			err = in.inferJSONColumns(ctx)
		}
	case pb.Format_FORMAT_LINES:
		in.plan.Columns = format.LineColumns()[:1]
	case pb.Format_FORMAT_FILES: // this format always has the same columns
	default:
		err = in.unifyFileSchemas(ctx)
	}
	if err != nil {
		return err
	}

	if in.IsStream {
		in.markUntypedFields()
	}
	in.mergeLastRunTextColumns()
	overrideErr := in.applyTypeOverrides(ctx)
	allTextErr := in.applyAllTextOption()
	if err := cmp.Or(overrideErr, allTextErr); err != nil {
		return err
	}
	in.protectNanoseconds()
	// The placeholder isn't needed if the job has declared columns.
	if len(in.plan.Columns) > 1 && in.Source.GetTypes() != "" {
		in.plan.Columns = slices.DeleteFunc(in.plan.Columns, func(c *workpb.Column) bool { return c == in.placeholderColumn })
	}
	if len(in.plan.Columns) == 0 {
		return processor.Fatal("the input has no columns to query: no file holds a record")
	}

	// Once in.columns is set, later calls return at once, so finish all remaining steps even if one of them fails.
	in.columns = slices.Clone(in.plan.GetColumns())
	filenameErr := in.addFilenameColumn()
	in.addPartitionColumns(ctx)
	doubtErr := in.resolveDoubts(ctx)
	refineErr := in.refineGuessedTypes(ctx)
	nextRunErr := in.buildNextRunSchema()
	in.dropNeedlessVersionChecks()
	in.columnsErr = cmp.Or(filenameErr, doubtErr, refineErr, nextRunErr)
	return in.columnsErr
}

// unifyFileSchemas finds DuckDB's types for the columns of files with a schema.
func (in *Input) unifyFileSchemas(ctx context.Context) error {
	// A lake table needs no more work here, because its log already gives the columns.
	if in.plan.GetLakeSchema() != nil {
		return nil
	}
	err := in.ensureSQLPlanner(ctx)
	if err != nil {
		return err
	}

	var schemas [][]*workpb.Column
	for _, schema := range in.sniffResult.FileSchemas {
		schemas = append(schemas, schema.Columns)
	}
	if in.sniffResult.Format == pb.Format_FORMAT_PARQUET {
		in.plan.Columns, err = in.readParquetColumns(ctx)
	} else if in.sniffResult.HasMixedSchemas {
		in.plan.Columns, err = in.sqlPlanner.UnifySchemas(ctx, schemas)
	}
	if earlier := in.lastRunFileSchema(); err == nil && len(earlier) > 0 {
		schemas = append(schemas, earlier)
		err = in.mergeLastRunFileSchema(ctx, earlier)
	}

	// Carry over what unifying the types has lost. A column keeps only the field metadata on which all files agree.
	hasMetadata := map[*workpb.Column]bool{}
	for _, c := range slices.Concat(schemas...) {
		unified := format.FindColumn(in.plan.GetColumns(), c.GetName())
		fileType := c.GetType()
		if unified == nil {
			continue
		}
		switch {
		case fileType == sql.NullType:
		case hasMetadata[unified]:
			unified.Form = format.CommonFieldMetadata(unified.GetForm(), c.GetForm())
		default:
			unified.Form = c.GetForm()
			hasMetadata[unified] = true
		}
		if c.GetWideDecimals() {
			unified.WideDecimals = true
		}
		if c.GetRangeIndex() {
			unified.RangeIndex = true
		}
		if fileType != sql.NullType {
			in.adjustTypeToAvoidRounding(unified, c)
		}
	}
	return err
}

// CheckLostIndexUnread fails if the job reads a pandas index whose values are lost in some of the input's files.
func (in *Input) CheckLostIndexUnread(isRead func(column string) bool) error {
	for _, schema := range in.sniffResult.FileSchemas {
		if name := schema.LostIndexColumn; name != "" && isRead(name) {
			return processor.Fatal("%s: the values of the column %q are unknown, because pandas has stored this index only as a range "+
				"that doesn't match the file's rows, as happens with partition_cols: call reset_index() before you write the data, "+
				"or select only the other columns in a query", location.Redacted(schema.FirstFilePath), name)
		}
	}
	return nil
}

// adjustTypeToAvoidRounding adapts a unified column to the type that it has in some files, because the common type that
// DuckDB chooses may round numbers.
func (in *Input) adjustTypeToAvoidRounding(unified, fileColumn *workpb.Column) {
	fileType := fileColumn.GetType()
	if unified.GetType() == "FLOAT" && fileType != "FLOAT" {
		unified.Type = "DOUBLE"
	}
	if castMayRound(fileType, unified.GetType()) {
		unified.Type = floatOrQuotedPattern.ReplaceAllStringFunc(unified.GetType(), widenFloat) // inside a list or a struct
	}
	if !castMayRound(fileType, unified.GetType()) {
		return
	}

	digits, scale, isDecimal := sqltype.ParseDecimal(fileType)
	// DuckDB gives up digits after the point if no DECIMAL holds both types. Keep these digits instead, so that a
	// number that is too large fails.
	if isDecimal && sqltype.IsExactNumeric(unified.GetType()) {
		unified.Type = sqltype.FormatDecimal(sqltype.MaxDecimalPrecision, scale)
		return
	}

	if strings.Contains(unified.GetType(), "DOUBLE") {
		unified.Rounds = true
	}
	// Warn about the other cases now, because the reader detects only the rounding of large numbers.
	hasNestedDecimals := !isDecimal && strings.Contains(fileType, "DECIMAL(")
	hasLongFractions := scale > 0 && digits > sqltype.DoubleExactDigits || hasNestedDecimals
	if hasLongFractions || !unified.GetRounds() {
		in.FileOptions.OnNote(note.ChangedOnRead.New("column", fileColumn.GetName(),
			"change", fmt.Sprintf("is %.200s in some files, and is read as %.200s, which rounds numbers with many digits", fileType, unified.GetType())))
	}
}

// floatOrQuotedPattern matches the type FLOAT. It also matches the quoted names in a type, which may contain that word.
var floatOrQuotedPattern = regexp.MustCompile(`"[^"]*"|'[^']*'|\bFLOAT\b`)

func widenFloat(word string) string {
	if word == "FLOAT" {
		return "DOUBLE"
	}
	return word
}

// castMayRound reports whether a cast may round numbers, at any depth. It matches the fields of structs by name.
func castMayRound(from, to string) bool {
	a := textreader.ParseNestedType(from)
	b := textreader.ParseNestedType(to)
	if a.Kind == "" || a.Kind != b.Kind {
		return sqltype.IsNumber(from) && sqltype.CastMayRound(to, from)
	}

	for i := range a.ChildTypes {
		for k := range b.ChildTypes {
			isSameChild := i == k
			if a.Kind == "STRUCT" {
				isSameChild = sqlname.Equal(a.FieldName(i), b.FieldName(k))
			}
			if isSameChild && castMayRound(a.ChildTypes[i], b.ChildTypes[k]) {
				return true
			}
		}
	}
	return false
}

// readParquetColumns returns the columns of Parquet files. Unless the columns are already known, it asks DuckDB to
// read one file for each distinct schema.
func (in *Input) readParquetColumns(ctx context.Context) ([]*workpb.Column, error) {
	// Start a DuckDB instance for the batches now. They can't reuse the planner's instance, which may not read the
	// files.
	if in.PrewarmDuckDB != nil {
		in.PrewarmDuckDB()
	}

	if schemas := in.sniffResult.FileSchemas; len(schemas) == 1 && schemas[0].MatchesDuckDBSchema {
		return schemas[0].Columns, nil
	}
	columns, err := in.sqlPlanner.DescribeParquet(ctx, in.sniffResult.FileSchemas, in.sniffResult.HasMixedSchemas)
	for _, c := range columns {
		c.Type = cmp.Or(in.TypeFromFileMetadata(func(s *source.FileSchema) string { return s.AnnotatedTypes[c.GetName()] }), c.GetType())
	}
	for _, c := range in.sniffResult.Columns {
		if c.GetRangeIndex() && format.FindColumn(columns, c.GetName()) == nil { // DuckDB sees only stored columns
			columns = append(columns, c)
		}
	}
	return columns, cmp.Or(err, in.checkUniqueNames(columns))
}

// checkUniqueNames fails if DuckDB has renamed a column because a file has two columns with that name. If the
// files don't all have the same columns, the renamed column would be read as NULL.
func (in *Input) checkUniqueNames(columns []*workpb.Column) error {
	for _, c := range columns {
		if in.plan.GetMixed() && format.FindColumn(in.sniffResult.Columns, c.GetName()) == nil {
			return processor.Fatal("%s: its column %q needs a unique name, because the files differ", in.sniffResult.FileSchemas[0].FirstFilePath, c.GetName())
		}
	}
	return nil
}

// TypeFromFileMetadata returns a column type that Millrace has recorded in the files' metadata. The function typeIn
// extracts that type from one file's schema. The result is "" unless all files record the same type.
func (in *Input) TypeFromFileMetadata(typeIn func(*source.FileSchema) string) (typ string) {
	for i, schema := range in.sniffResult.FileSchemas {
		if i > 0 && typeIn(schema) != typ {
			return ""
		}
		typ = typeIn(schema)
	}
	return typ
}

// WarnLossyConversion warns about the information that the kept columns lose when they are read and then written in the
// result's format. Dropped metadata is reported only if that format could have stored it.
func (in *Input) WarnLossyConversion(kept []string, result pb.Format) {
	in.WarnLossyColumns(kept)
	if keys := formatMetadataKeys(in.sniffResult.FileSchemas, kept); formats.Lookup(result).SupportsMetadata && len(kept) > 0 && keys != "" {
		in.FileOptions.OnNote(note.DroppedMetadata.New("keys", keys))
	}
}

// HasLossyColumns reports whether reading any column loses information that its files have.
func (in *Input) HasLossyColumns() bool {
	return slices.ContainsFunc(in.sniffResult.FileSchemas, func(s *source.FileSchema) bool {
		return len(s.DataLossOnRead) > 0 || len(s.TimeZoneByColumn) > 0
	})
}

// WarnLossyColumns adds a note for each of the given columns that loses information when it is read.
func (in *Input) WarnLossyColumns(columns []string) {
	for _, name := range columns {
		if lost := explainColumnLoss(in.sniffResult.FileSchemas, name, in.TimeZone); lost != "" {
			in.FileOptions.OnNote(note.ChangedOnRead.New("column", name, "change", lost))
		}
	}
}

// WarnRetypedColumns adds a note for each column that gets another type when it is read without a query.
func (in *Input) WarnRetypedColumns() {
	for _, schema := range in.sniffResult.FileSchemas {
		for _, c := range schema.Columns {
			if change := schema.ChangesOnRead[c.GetName()]; change != "" {
				in.FileOptions.OnNote(note.ChangedOnRead.New("column", c.GetName(), "change", change))
			}
		}
	}
}

// explainColumnLoss describes the information that a column loses in a job with the given time zone. It returns "" if
// nothing is lost.
func explainColumnLoss(schemas []*source.FileSchema, name, zone string) string {
	for _, schema := range schemas {
		if lost := schema.DataLossOnRead[name]; lost != "" {
			return lost
		}
		if fileZone := schema.TimeZoneByColumn[name]; fileZone != "" && fileZone != zone {
			return fmt.Sprintf("has the time zone %.60q, and is read in the job's (--time-zone)", fileZone)
		}
	}
	return ""
}

// formatMetadataKeys lists the metadata keys that are set on the given columns, or on the files themselves.
func formatMetadataKeys(schemas []*source.FileSchema, columns []string) string {
	const maxKeys = 10
	var listed []string
	for _, name := range append([]string{""}, columns...) { // the empty name stands for the file itself
		for _, schema := range schemas {
			for _, key := range schema.MetadataKeysByColumn[name] {
				item := fmt.Sprintf("%.60q", key)
				if name != "" {
					item += fmt.Sprintf(" of the column %.60q", name)
				}
				if slices.Contains(listed, item) {
					continue
				}
				if len(listed) == maxKeys {
					return strings.Join(listed, ", ") + ", and more"
				}
				listed = append(listed, item)
			}
		}
	}
	return strings.Join(listed, ", ")
}

var emptyArrayPattern = regexp.MustCompile(`^\s*\[\s*\]\s*$`)

// inferJSONColumns finds the columns of JSON files.
func (in *Input) inferJSONColumns(ctx context.Context) error {
	fileSamples, err := in.readSamples(ctx)
	if err != nil {
		return err
	}
	samples := make([][]byte, len(fileSamples))
	for i, s := range fileSamples {
		samples[i] = s.Text
	}

	columns, err := textreader.DetectJSON(in.plan.GetDocuments(), samples...)
	if err != nil && !in.AllowsBadRecords && !in.Source.GetIgnoreErrors() {
		return processor.Fatal("%s begins with no valid record: %v (--format lines reads it as text)", in.fragmentName(fileSamples[0].fragmentIndex), err)
	}
	in.setDetectedColumns(columns)
	hasRecord := func(text []byte) bool { return !in.plan.GetDocuments() || !emptyArrayPattern.Match(text) }
	if !slices.ContainsFunc(samples, hasRecord) {
		in.markPlaceholderColumn()
	}

	// Keep the flag Empty only for streams. Other jobs handle empty columns differently; see refineGuessedTypes.
	for _, c := range in.plan.GetColumns() {
		c.Empty = c.GetEmpty() && in.IsStream
	}
	return nil
}

// setDetectedColumns sets the plan's columns to the detected columns.
func (in *Input) setDetectedColumns(columns []textreader.Column) {
	in.plan.Columns = make([]*workpb.Column, len(columns))
	in.detectedColumns = map[*workpb.Column]*textreader.Column{}
	for i := range columns {
		detected := &columns[i]
		c := &workpb.Column{
			Name:    detected.Name,
			Guessed: true,
			Empty:   detected.IsEmptyInSample || detected.HasOnlyMarkers && !in.IsStream && in.LastRunSchema == nil,
			Whole:   detected.Source == textreader.SourceRecord,
		}
		if detected.Source == textreader.SourceField && detected.SourceKey != detected.Name {
			c.Member = &detected.SourceKey
		}
		in.plan.Columns[i] = c
		in.detectedColumns[c] = detected
		in.applyDetectedType(c)
		if in.GuessesDoubtfulColumns {
			in.applyGuessedReading(c)
		}
	}
}

// applyGuessedReading implements Request.GuessesDoubtfulColumns for a column.
func (in *Input) applyGuessedReading(c *workpb.Column) {
	if in.plan.GetFormat() == pb.Format_FORMAT_CSV {
		in.setReading(c, in.detectedColumns[c].GuessedReading())
	}
	c.Doubtful = false
	c.CenturyGuessed = false
	c.Versions = ""
}

// applyDetectedType gives a column the type and the format that detection has found for it.
func (in *Input) applyDetectedType(c *workpb.Column) {
	detected := in.detectedColumns[c]
	in.setReading(c, textreader.Reading{Type: detected.Type, TimeFormat: detected.TimeFormat, Notation: detected.Notation})
	c.Versions = detected.SampledVersionNumbers
	c.Doubtful = detected.Doubt.Exists()
}

// setReading sets how the text of a column is converted.
func (in *Input) setReading(c *workpb.Column, r textreader.Reading) {
	c.Type = r.Type
	c.Notation = workpb.Notation(r.Notation)
	c.TimeFormat = nil
	if r.TimeFormat != "" {
		c.TimeFormat = &r.TimeFormat
	}
	c.CenturyGuessed = strings.Contains(r.TimeFormat, "%y") && !in.isSpecifiedFormat(r.TimeFormat)
	c.Doubtful = false
	c.Doubt = workpb.Doubt_DOUBT_UNSPECIFIED
}

// isSpecifiedFormat reports whether a time format comes from the job's options.
func (in *Input) isSpecifiedFormat(timeFormat string) bool {
	return timeFormat == in.Source.GetCsv().GetDateFormat() || timeFormat == in.Source.GetCsv().GetTimestampFormat()
}

// applyTypeOverrides replaces detected types with the types that the job declares. If this job replaces an earlier job,
// the other columns keep the types that they had in the earlier job.
func (in *Input) applyTypeOverrides(ctx context.Context) error {
	if in.PreviousPlan.GetFormat() == in.plan.GetFormat() {
		in.restorePreviousColumns()
		for _, c := range in.plan.Columns {
			i := slices.IndexFunc(in.PreviousPlan.GetColumns(), func(had *workpb.Column) bool { return had.GetName() == c.GetName() })
			// If the query has changed, keep the type from the current schema, because the query may use a new
			// field of a STRUCT.
			followsSchema := c.GetOfSchema() && in.HasQueryChanged
			if i >= 0 && c.GetType() != "" && !followsSchema {
				earlier := in.PreviousPlan.GetColumns()[i]
				in.keepEarlierType(c, earlier)
				c.ShownType = earlier.GetShownType()
				c.InitialType = earlier.GetInitialType()
			}
		}
	}

	declared, err := ParseDeclaredColumns(ctx, "source.types", in.Source.GetTypes(), in.OpenSQLPlanner)
	isText := formats.Lookup(in.plan.GetFormat()).SchemaSource == formats.InferredSchema
	for _, c := range declared {
		i := slices.IndexFunc(in.plan.Columns, func(known *workpb.Column) bool { return sqlname.Equal(known.GetName(), c.GetName()) })
		switch {
		case in.isPartitionColumn(c.GetName()):
			err = cmp.Or(err, in.declarePartitionColumn(ctx, c))
		case !isText && (i >= 0 || !in.TypesApplyToAllTables):
			return processor.Fatal("source.types is for CSV, JSON and the columns of folders, and %s is not one of these: the input is %s",
				c.GetName(), jobspec.EnumShortName(in.plan.GetFormat()))
		case i >= 0 && in.plan.Columns[i] != in.placeholderColumn:
			in.recordDeclaredWidening(in.plan.Columns[i], c.GetType())
			in.setDeclaredType(in.plan.Columns[i], c.GetType())
		// Ignore the unknown column. The declared types apply to all tables, so the column may belong to another
		// table.
		case in.TypesApplyToAllTables:
		// Add the column although the sample lacks it, because later records may have it.
		case in.plan.GetFormat() == pb.Format_FORMAT_JSON, in.StreamsCSVByHeader(), in.placeholderColumn != nil:
			in.plan.Columns = append(in.plan.Columns, c)
		default:
			return processor.Fatal("source.types: there is no column %s", c.GetName())
		}
	}
	return err
}

// applyAllTextOption changes all columns with guessed types to text, if the job has all_text.
func (in *Input) applyAllTextOption() error {
	if !in.Source.GetAllText() {
		return nil
	}
	if f := in.plan.GetFormat(); formats.Lookup(f).IsBinary() {
		return processor.Fatal("--all-text is for CSV and JSON, and the input is %s: use COLUMNS(*)::VARCHAR in the query", jobspec.EnumShortName(f))
	}
	for _, c := range in.plan.GetColumns() {
		if c.GetGuessed() || c.GetOfSchema() {
			in.setDeclaredType(c, "VARCHAR")
		}
	}
	return nil
}

// setDeclaredType gives a detected column the type that the job declares. The column keeps the time format or the
// separators that were detected in the sample, or else uses those from the job's options. It stays doubtful if it is a
// date whose order or century is unknown, because a type doesn't settle that.
func (in *Input) setDeclaredType(c *workpb.Column, typ string) {
	r := textreader.Reading{TimeFormat: c.GetTimeFormat(), Notation: textreader.Notation(c.GetNotation())}
	isDetectedTime := isDateOrTimestamp(c.GetType()) || c.TimeFormat != nil
	isCenturyGuessed := c.GetCenturyGuessed()
	var doubt textreader.DoubtKind
	if detected := in.detectedColumns[c]; c.GetDoubtful() && detected != nil && len(detected.Readings) > 0 {
		r = detected.Readings[0]
		doubt = detected.Doubt.Kind
		isDetectedTime = isDateOrTimestamp(r.Type)
		isCenturyGuessed = true
	}

	switch csv := in.Source.GetCsv(); {
	case !isDateOrTimestamp(typ):
		r.TimeFormat = ""
	case isDetectedTime: // keep the detected format
	case typ == "DATE":
		r.TimeFormat = csv.GetDateFormat()
	default:
		r.TimeFormat = csv.GetTimestampFormat()
	}

	// A declared fraction is read as a cast would read it. An integer must not take 2.000 for 2, nor any type 1,500 for 1500.
	switch isUnknown := doubt == textreader.SeparatorDoubt || r.Notation == textreader.UnknownNotation; {
	case isUnknown && sqltype.IsInteger(typ):
		r.Notation = textreader.UnknownNotation
	case isUnknown, !sqltype.IsNumber(typ):
		r.Notation = textreader.PlainNotation
	}

	r.Type = typ
	in.setReading(c, r)
	c.CenturyGuessed = c.GetCenturyGuessed() && isCenturyGuessed
	c.Doubtful = isDateOrTimestamp(typ) && (doubt == textreader.DateOrderDoubt || doubt == textreader.CenturyDoubt)
	c.ShownType = ""
	c.Guessed = false
	c.OfSchema = false
}

func isDateOrTimestamp(typ string) bool { return typ == "DATE" || strings.HasPrefix(typ, "TIMESTAMP") }
