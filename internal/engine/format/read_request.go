package format

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// ReadRequest says which columns of a text are wanted, and how they are read.
type ReadRequest struct {
	// Columns are the wanted columns, in the wanted types. In addition to the input's own columns, they may
	// include filename, offset, the KafkaMetadataColumns, and the columns that come from folder names.
	Columns []*workpb.Column
	// ClosedColumns names the JSON columns whose objects must be read in full. If such an object has a field that the
	// column's type lacks, the record is bad. The empty name stands for the whole record.
	ClosedColumns []string
	// TimeZone is the zone of times without an offset; UTC if empty.
	TimeZone string
	// FallbackParser is passed on as textreader.DecoderOptions.FallbackParser.
	FallbackParser func(typ string, text []byte, quoted bool) ([]byte, bool)
	// Threads is the number of threads that convert text. Zero means 1.
	Threads int
	// ReuseBuffers lets later batches overwrite the memory of a batch, unless the caller has retained that batch. If it
	// is set, the batches don't record the files and offsets of their rows.
	ReuseBuffers bool
	// OnBadRecord is called for each bad record. If it is nil, the first bad record causes a failure of class FATAL.
	OnBadRecord BadRecordHandler
	// OnProgress is called with the number of records and bytes that were read since its last call. It may be nil.
	OnProgress func(records, bytes int64)
	// OnNote is called when the reader changes or drops a value because of a guessed type or layout. It may be nil.
	OnNote func(*pb.Note)
}

// NewDecoder returns a decoder for the request. Callers can ask the decoder for the schema, and whether that schema
// is exact.
func (r ReadRequest) NewDecoder(in processor.Input) (*textreader.Decoder, error) {
	options, err := r.decoderOptions(in)
	return textreader.NewDecoder(options), err
}

// decoderOptions combines the request with the input's dialect and columns. It decides where each wanted column comes
// from: a field of the text, the record's offset, a Kafka message's metadata, or else a constant from the file's path.
func (r ReadRequest) decoderOptions(in processor.Input) (o textreader.DecoderOptions, err error) {
	dialect, err := InputDialect(in)
	if err != nil {
		return o, err
	}

	if in.IgnoresUnknownFields || in.IgnoresBadRecord != nil && !in.IsFromStream {
		r.ClosedColumns = nil
	}
	o = textreader.DecoderOptions{
		Dialect:             *dialect,
		RejectUnknownFields: slices.Contains(r.ClosedColumns, ""),
		IsStream:            in.IsFromStream,
		FallbackParser:      r.FallbackParser,
	}
	o.TimeZone, err = time.LoadLocation(r.TimeZone)
	if err != nil {
		return o, processor.Fatal("time_zone: %v", err)
	}

	textColumns := columnsInText(in)
	for _, c := range textColumns {
		o.FieldNames = append(o.FieldNames, sourceFieldName(c))
		if key, isOverridden := strings.CutSuffix(c.GetName(), OverriddenColumnSuffix); isOverridden && dialect.Format == textreader.JSON {
			o.FieldNames = append(o.FieldNames, key)
		}
		o.AllowNonObjects = o.AllowNonObjects || c.GetWhole()
	}

	for _, wanted := range r.Columns {
		c := textreader.Column{Name: wanted.GetName(), Type: cmp.Or(wanted.GetType(), "VARCHAR"), Source: textreader.SourceConstant}
		if found := FindColumn(textColumns, c.Name); found != nil {
			c.Source = textreader.SourceField
			c.SourceKey = sourceFieldName(found)
			c.TimeFormat = found.GetTimeFormat()
			c.IsTypeInferred = found.GetGuessed() && found.GetType() == c.Type
			c.RefusesNanoseconds = c.IsTypeInferred && found.GetRefusesNanoseconds()
			c.RejectUnknownFields = slices.Contains(r.ClosedColumns, c.Name)
			c.IsEmptyInSample = c.IsTypeInferred && found.GetEmpty() && c.Type == "VARCHAR"
			c.IsTypeFromSchema = found.GetOfSchema() && found.GetType() == c.Type
			c.SampledVersionNumbers = found.GetVersions()
			c.Notation = textreader.Notation(found.GetNotation())
			c.IsCenturyGuessed = found.GetCenturyGuessed()
			if found.GetWhole() || dialect.Format == textreader.Lines {
				c.Source = textreader.SourceRecord
			}
			if in.IsFromStream {
				r.prepareForGrowth(&c, found, in.Format)
			}
		} else if sqlname.Equal(c.Name, "offset") && !slices.ContainsFunc(in.Parts, hasPartitionFolder(c.Name)) {
			c.Source = textreader.SourceOffset
			c.Type = "BIGINT"
		} else if found := FindColumn(KafkaMetadataColumns(), c.Name); found != nil && slices.ContainsFunc(in.Parts, hasKafkaMessages) {
			c.Source = textreader.SourceEnvelope
			c.SourceKey = found.GetName()
		}
		o.Columns = append(o.Columns, c)
	}
	return o, nil
}

// columnsInText returns the columns that come from the input's text, as opposed to a file's path or a Kafka message's
// metadata.
func columnsInText(in processor.Input) []*workpb.Column {
	if in.Format == pb.Format_FORMAT_LINES {
		return LineColumns()[:1]
	}
	return in.Columns
}

// sourceFieldName returns the name under which a column appears in the input's text.
func sourceFieldName(c *workpb.Column) string {
	if c.Member != nil {
		return c.GetMember()
	}
	return c.GetName()
}

// FindColumn returns the column with the given name, ignoring ASCII case. It returns nil if there is none.
func FindColumn(columns []*workpb.Column, name string) *workpb.Column {
	for _, c := range columns {
		if sqlname.Equal(c.GetName(), name) {
			return c
		}
	}
	return nil
}

// toDecoderFile describes a part to the decoder, including the values of the columns that come from its path.
func (r ReadRequest) toDecoderFile(part processor.Part) *textreader.File {
	file := &textreader.File{Name: part.Name, FieldNames: part.CSVHeaderNames}
	if !strings.Contains(part.HivePartitionPath, "=") && FindColumn(r.Columns, "filename") == nil {
		return file
	}

	file.ConstantsByColumn = map[string]string{}
	for _, c := range r.Columns {
		if value, ok := ColumnValueFromPath(part, c.GetName()); ok {
			file.ConstantsByColumn[c.GetName()] = value
		}
	}
	return file
}

// findEscapedPartitionValue looks in a part's path for a folder of the form column=value, and returns the value, still
// escaped. If there are several such folders, the innermost one wins.
func findEscapedPartitionValue(part processor.Part, column string) (string, bool) {
	for name, value := range ParsePartitionFolders(part.HivePartitionPath) {
		if sqlname.Equal(name, column) {
			return value, true
		}
	}
	return "", false
}

// ColumnValueFromPath returns the value of a column that comes from a part's path. For example, the column country is
// AT for country=AT/x.csv. The column filename is the path itself, unless a folder is named after that column.
// ColumnValueFromPath returns false if the value is NULL.
func ColumnValueFromPath(part processor.Part, column string) (string, bool) {
	value, found := findEscapedPartitionValue(part, column)
	switch {
	case !found && sqlname.Equal(column, "filename"):
		return part.UserPath, true
	case !found:
		return "", false
	}
	return UnescapePartitionValue(value)
}

func hasPartitionFolder(column string) func(processor.Part) bool {
	return func(part processor.Part) bool {
		_, found := findEscapedPartitionValue(part, column)
		return found
	}
}

// InputDialect returns the dialect of an input's text. CSV options that are not set default to RFC 4180. An
// unsupported dialect causes a failure of class FATAL.
func InputDialect(in processor.Input) (*textreader.Dialect, error) {
	d := &textreader.Dialect{MaxRecordBytes: in.MaxRecordBytes}
	switch c := in.Csv; {
	case in.Format == pb.Format_FORMAT_JSON:
		d.Format = textreader.JSON
		d.MultilineJSON = in.IsJSONDocuments

	case in.Format == pb.Format_FORMAT_CSV:
		d.Format = textreader.CSV
		d.Delimiter = cmp.Or(c.GetDelimiter(), ",")
		d.Quote = '"'
		if c != nil && c.Quote != nil {
			d.Quote = firstByte(c.GetQuote())
		}
		d.Escape = firstByte(c.GetEscape())
		d.Comment = firstByte(c.GetComment())
		d.LinesEndInCR = c.GetNewLine() == "\r"
		d.SkipLines = int(c.GetSkip())
		d.Header = c.GetHeader()
		d.IsHeaderProven = d.Header && (in.IsCSVHeaderProven || slices.ContainsFunc(in.Columns, isNameOfOtherType))
		d.Lenient = c != nil && c.Strict != nil && !c.GetStrict()
		d.NullPadding = c.GetNullPadding()
		d.NullValues = c.GetNulls()
		d.RejectAmbiguousComments = c.GetCheckComments()
		d.DecimalMark = firstByte(c.GetDecimal())
		d.ThousandsSeparator = firstByte(c.GetThousands())

		containsLineEnd := strings.ContainsAny(d.Delimiter+c.GetQuote(), "\r\n")
		delimiterContainsQuote := d.Quote != 0 && strings.IndexByte(d.Delimiter, d.Quote) >= 0
		if containsLineEnd || delimiterContainsQuote {
			return nil, processor.Fatal("the CSV delimiter, the quote and the line end must differ")
		}
	case in.RecordStartPattern != "":
		var err error
		d.RecordStartPattern, err = regexp.Compile(in.RecordStartPattern)
		if err != nil {
			return nil, processor.Fatal("source.record_start: %v", err)
		}
	}
	return d, nil
}

// isNameOfOtherType reports whether a column's name can't be one of its values. The type may be declared or come from
// an earlier run, so this can be true even if the sample proves nothing.
func isNameOfOtherType(c *workpb.Column) bool {
	first, _ := utf8.DecodeRuneInString(c.GetName())
	return cmp.Or(c.GetType(), "VARCHAR") != "VARCHAR" && unicode.IsLetter(first) && !textreader.LooksLikeNull(c.GetName())
}

func firstByte(s string) byte {
	if s == "" {
		return 0
	}
	return s[0]
}

// FormatBadRecordReason describes why the reader found a record bad, and names the flag that helps. Several hints may
// apply to one record, so the cases are ordered from the most specific cause to the most general.
func FormatBadRecordReason(bad textreader.BadRecord, f pb.Format) string {
	err := bad.Err
	mismatches, _ := errors.AsType[textreader.TypeMismatches](err)
	fieldCount, _ := errors.AsType[textreader.FieldCountError](err)
	hint := ""
	flags := ""
	if mismatches != nil && f == pb.Format_FORMAT_CSV {
		flags, _ = SuggestCSVFlags("", mismatches[0].Value)
	}

	switch {
	case errors.As(err, new(textreader.BadMessageError)):
		return err.Error()
	case bytes.HasPrefix(bad.Record, []byte{0, 0}): // Confluent's framing: a zero byte, and then a big-endian schema ID
		hint = "if it is a message that begins with the ID of a schema, add ?registry=URL to the topic's URL"

	case mismatches != nil && mismatches[0].Column.IsTypeFromSchema:
		hint = fmt.Sprintf("the type comes from a schema; to change it, use --types '%s TYPE'",
			jobspec.QuoteIdentifierIfNeeded(mismatches[0].Column.Name))
	case errors.Is(err, textreader.ErrInvalidUTF8), mismatches != nil && !utf8.ValidString(mismatches[0].Value):
		hint = "if the text has another encoding, name it, as in --encoding latin-1"
	case mismatches != nil && mismatches[0].HasNanoseconds():
		m := mismatches[0]
		hint = fmt.Sprintf("the first records have no nanoseconds; to keep them, use --types '%s %s'",
			jobspec.QuoteIdentifierIfNeeded(m.Column.Name), m.TypeWithNanoseconds())
	case mismatches != nil && explainLateDoubt(mismatches[0]) != "":
		hint = explainLateDoubt(mismatches[0])
	case mismatches != nil && mismatches[0].Column.IsEmptyInSample && mismatches[0].WiderType != "":
		name := jobspec.QuoteIdentifierIfNeeded(mismatches[0].Column.Name)
		hint = fmt.Sprintf("the column is empty in the first records; give its type, as in --types '%s %s' or '%[1]s VARCHAR'",
			name, mismatches[0].WiderType)
		if mismatches[0].WiderType == "DATE" {
			hint += "; a DATE also needs --csv-date-format"
		}
	case mismatches != nil && mismatches[0].Column.IsTypeInferred:
		m := mismatches[0]
		wider := cmp.Or(m.WiderType, "VARCHAR")
		// The value that doesn't fit is inside a list or a struct, so suggest JSON.
		if m.ExpectedType != m.Column.Type && m.WiderType == "" {
			wider = "JSON"
		} else if _, err := strconv.ParseFloat(m.Value, 64); err == nil && m.Column.Type == "VARCHAR" {
			wider = "DOUBLE"
		}
		hint = fmt.Sprintf("the type was guessed from the first records; to change it, use --types '%s %s'",
			jobspec.QuoteIdentifierIfNeeded(m.Column.Name), wider)
		if _, err := strconv.ParseFloat(m.Value, 64); err == nil && m.Column.Type == "DOUBLE" {
			hint += fmt.Sprintf(" or '%s DOUBLE'", jobspec.QuoteIdentifierIfNeeded(m.Column.Name))
		}
		if flags != "" {
			hint = "to read it, use " + flags + "; " + hint
		}
	case flags != "":
		hint = "to read it, use " + flags

	case errors.As(err, new(textreader.UnknownFieldError)):
		hint = "declare it, as in --types 'NAME VARCHAR', or select only the columns that you need"
	case fieldCount.Actual == 1 && textreader.FindRareDelimiter(bad.Record) != "":
		delimiter := strings.Trim(strconv.Quote(textreader.FindRareDelimiter(bad.Record)), `"`)
		hint = "the delimiter may be another, as in " + note.FormatFlag("", "csv-delimiter", delimiter) +
			"; --csv-null-padding reads missing fields as NULL"
	// The file may have one column of numbers with commas, and this record may be its header.
	case fieldCount == textreader.FieldCountError{Actual: 1, Expected: 2} && bad.Offset == 0:
		hint = "--csv-null-padding reads missing fields as NULL; one column of numbers with commas needs --csv-decimal ',' or --csv-thousands ','"
	case fieldCount.Actual < fieldCount.Expected:
		hint = "--csv-null-padding reads missing fields as NULL"

	case errors.Is(err, textreader.ErrNotOneRecord):
		hint = "--format lines reads each message as one text"
	case errors.Is(err, textreader.ErrRepeatedHeader):
		hint = "pass the original files separately, or remove such lines; if the first line is a record too, use --csv-header=false"
	case errors.Is(err, textreader.ErrRepeatedPreamble):
		hint = "pass the original files separately, or remove the repeated lines"
	case errors.Is(err, textreader.ErrAmbiguousComment):
		hint = "--csv-comment '#' skips such lines, and --csv-comment '' reads them"
	case errors.Is(err, textreader.ErrStrayQuote):
		hint = "--csv-strict=false accepts that"
	case errors.Is(err, textreader.ErrUnclosedQuote):
		hint = `if quotes have no meaning here, use --csv-quote ''; for very long values, raise --max-record`
	default:
		return err.Error()
	}
	return fmt.Sprintf("%v (%s)", err, hint)
}
