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
	"unicode/utf8"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/reader"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Request says which columns of a text are wanted, and how they are read.
type Request struct {
	// Columns are the wanted columns, in the wanted types. In addition to the input's own columns, they may
	// include filename, offset, the EnvelopeColumns, and the columns that come from folder names.
	Columns []*workpb.Column
	// Members names the JSON columns whose objects must be read in full. If such an object has a field that the
	// column's type lacks, the record is bad. A stream reports a note instead. The empty name stands for the whole
	// record.
	Members []string
	// TimeZone is the zone of times without an offset; UTC if empty.
	TimeZone string
	// Fallback is passed on as reader.Options.Fallback.
	Fallback func(typ string, text []byte, quoted bool) ([]byte, bool)
	// Threads is the number of threads that convert text. Zero means 1.
	Threads int
	// Reuse lets later batches overwrite the memory of a batch, unless the caller has retained that batch. With
	// Reuse, the batches don't record the files and offsets of their rows.
	Reuse bool
	// Skip is called for each bad record. If Skip is nil, the first bad record causes a failure of class FATAL.
	Skip Skip
	// Count is called with the number of records and bytes that were read since its last call. It may be nil.
	Count func(records, bytes int64)
	// Note is called when the reader changes or drops a value because of a guessed type or layout. It may be nil.
	Note func(*pb.Note)
}

// Decoder returns a decoder for the request. Callers can ask the decoder for the schema, and whether that schema
// is exact.
func (r Request) Decoder(in processor.Input) (*reader.Decoder, error) {
	options, err := r.options(in)
	return reader.NewDecoder(options), err
}

func (r Request) options(in processor.Input) (o reader.Options, err error) {
	dialect, err := DialectOf(in)
	if err != nil {
		return o, err
	}
	if in.Ignores != nil && !in.Follows {
		r.Members = nil
	}
	o = reader.Options{Dialect: *dialect, Closed: slices.Contains(r.Members, ""), NotesUnknown: in.Follows, Fallback: r.Fallback}
	o.Zone, err = time.LoadLocation(r.TimeZone)
	if err != nil {
		return o, processor.Fatal("time_zone: %v", err)
	}
	own := ownColumns(in)
	for _, c := range own {
		o.Fields = append(o.Fields, keyOf(c))
		o.AnyValues = o.AnyValues || c.GetWhole()
	}
	for _, wanted := range r.Columns {
		c := reader.Column{Name: wanted.GetName(), Type: cmp.Or(wanted.GetType(), "VARCHAR"), Source: reader.Constant}
		if found := Find(own, c.Name); found != nil {
			c.Source = reader.Field
			c.Key = keyOf(found)
			c.TimeFormat = found.GetTimeFormat()
			c.Guessed = found.GetGuessed() && found.GetType() == c.Type
			c.Closed = slices.Contains(r.Members, c.Name)
			c.Empty = c.Guessed && found.GetEmpty() && c.Type == "VARCHAR"
			c.OfSchema = found.GetOfSchema() && found.GetType() == c.Type
			c.Versions = found.GetVersions()
			c.OrderGuessed = found.GetOrderGuessed()
			if found.GetWhole() || dialect.Format == reader.Lines {
				c.Source = reader.Record
			}
		} else if sqlname.Equal(c.Name, "offset") && !slices.ContainsFunc(in.Parts, inFolder(c.Name)) {
			c.Source = reader.Offset
			c.Type = "BIGINT"
		} else if found := Find(envelopeColumns, c.Name); found != nil && slices.ContainsFunc(in.Parts, hasMessages) {
			c.Source = reader.Envelope
			c.Key = found.GetName()
		}
		o.Columns = append(o.Columns, c)
	}
	return o, nil
}

// ownColumns returns the columns that come from the input's text, as opposed to a file's path or a Kafka message's
// metadata.
func ownColumns(in processor.Input) []*workpb.Column {
	if in.Format == pb.Format_FORMAT_LINES {
		return lineColumns[:1]
	}
	return in.Columns
}

// keyOf returns the name under which a column appears in the input's text.
func keyOf(c *workpb.Column) string {
	if c.Member != nil {
		return c.GetMember()
	}
	return c.GetName()
}

// Find returns the column with the given name, ignoring ASCII case. It returns nil if there is none.
func Find(columns []*workpb.Column, name string) *workpb.Column {
	for _, c := range columns {
		if sqlname.Equal(c.GetName(), name) {
			return c
		}
	}
	return nil
}

// file describes a part to the reader.
func (r Request) file(part processor.Part) *reader.File {
	file := &reader.File{Name: part.Name, Fields: part.Fields}
	if !strings.Contains(part.Folders, "=") && Find(r.Columns, "filename") == nil {
		return file
	}
	file.Constants = map[string]string{}
	for _, c := range r.Columns {
		if value, ok := PlaceValue(part, c.GetName()); ok {
			file.Constants[c.GetName()] = value
		}
	}
	return file
}

// folderValue looks in a part's path for a folder of the form column=value, and returns the value, still escaped.
// If there are several such folders, the innermost one wins.
func folderValue(part processor.Part, column string) (string, bool) {
	for name, value := range FolderValues(part.Folders) {
		if sqlname.Equal(name, column) {
			return value, true
		}
	}
	return "", false
}

// PlaceValue returns the value of a column that comes from a part's path. For example, the column country is AT
// for country=AT/x.csv. The column filename is the path itself, unless a folder is named after that column.
// PlaceValue returns false if the value is NULL.
func PlaceValue(part processor.Part, column string) (string, bool) {
	value, found := folderValue(part, column)
	switch {
	case !found && sqlname.Equal(column, "filename"):
		return part.Given, true
	case !found:
		return "", false
	}
	return FolderText(value)
}

func inFolder(column string) func(processor.Part) bool {
	return func(part processor.Part) bool {
		_, found := folderValue(part, column)
		return found
	}
}

// DialectOf returns the dialect of an input's text. CSV options that are not set default to RFC 4180. An
// unsupported dialect causes a failure of class FATAL.
func DialectOf(in processor.Input) (*reader.Dialect, error) {
	d := &reader.Dialect{MaxRecord: in.MaxRecordBytes}
	switch c := in.Csv; {
	case in.Format == pb.Format_FORMAT_JSON:
		d.Format = reader.JSON
		d.Documents = in.Documents
	case in.Format == pb.Format_FORMAT_CSV:
		d.Format = reader.CSV
		d.Delimiter = cmp.Or(c.GetDelimiter(), ",")
		d.Quote = '"'
		if c != nil && c.Quote != nil {
			d.Quote = firstByte(c.GetQuote())
		}
		d.Escape = firstByte(c.GetEscape())
		d.Comment = firstByte(c.GetComment())
		d.CarriageReturn = c.GetNewLine() == "\r"
		d.Skip = int(c.GetSkip())
		d.Header = c.GetHeader()
		d.Lenient = c != nil && c.Strict != nil && !c.GetStrict()
		d.NullPadding = c.GetNullPadding()
		d.Nulls = c.GetNulls()
		d.CheckComments = c.GetCheckComments()
		d.DecimalMark = firstByte(c.GetDecimal())
		d.Thousands = firstByte(c.GetThousands())
		if strings.ContainsAny(d.Delimiter+c.GetQuote(), "\r\n") || d.Quote != 0 && strings.IndexByte(d.Delimiter, d.Quote) >= 0 {
			return nil, processor.Fatal("the CSV delimiter, the quote and the line end must differ")
		}
	case in.RecordStart != "":
		var err error
		d.RecordStart, err = regexp.Compile(in.RecordStart)
		if err != nil {
			return nil, processor.Fatal("source.record_start: %v", err)
		}
	}
	return d, nil
}

func firstByte(s string) byte {
	if s == "" {
		return 0
	}
	return s[0]
}

// Reason describes why the reader found a record bad, and names the flag that helps.
func Reason(bad reader.Bad, f pb.Format) string {
	err := bad.Err
	misfits, _ := errors.AsType[reader.Misfits](err)
	count, _ := errors.AsType[reader.FieldCount](err)
	hint := ""
	flags := ""
	if misfits != nil && f == pb.Format_FORMAT_CSV {
		flags, _ = CSVAdvice("", misfits[0].Value)
	}
	switch {
	case errors.As(err, new(reader.Fault)):
		return err.Error()
	case bytes.HasPrefix(bad.Record, []byte{0, 0}):
		hint = "if it is a message that begins with the ID of a schema, add ?registry=URL to the topic's URL"
	case misfits != nil && misfits[0].Column.OfSchema:
		hint = fmt.Sprintf("the type comes from a schema; to change it, use --types '%s TYPE'", jobspec.SQLName(misfits[0].Column.Name))
	case errors.Is(err, reader.ErrEncoding), misfits != nil && !utf8.ValidString(misfits[0].Value):
		hint = "if the text has another encoding, name it, as in --encoding latin-1"
	case misfits != nil && misfits[0].Format != "":
		hint = "the order of day and month was guessed from the first records; to change it, use " +
			note.Flag("", "csv-date-format", misfits[0].Format)
	case misfits != nil && misfits[0].Column.Empty:
		name := jobspec.SQLName(misfits[0].Column.Name)
		hint = fmt.Sprintf("the column is empty in the first records; give its type, as in --types '%s %s' or '%[1]s VARCHAR'", name, misfits[0].Wider)
	case misfits != nil && misfits[0].Column.Guessed:
		m := misfits[0]
		wider := cmp.Or(m.Wider, "VARCHAR")
		// The value that doesn't fit is inside a list or a struct, so suggest JSON.
		if m.Type != m.Column.Type && m.Wider == "" {
			wider = "JSON"
		} else if _, err := strconv.ParseFloat(m.Value, 64); err == nil && m.Column.Type == "VARCHAR" {
			wider = "DOUBLE"
		}
		hint = fmt.Sprintf("the type was guessed from the first records; to change it, use --types '%s %s'", jobspec.SQLName(m.Column.Name), wider)
		if _, err := strconv.ParseFloat(m.Value, 64); err == nil && m.Column.Type == "DOUBLE" {
			hint += fmt.Sprintf(" or '%s DOUBLE'", jobspec.SQLName(m.Column.Name))
		}
		if flags != "" {
			hint = "to read it, use " + flags + "; " + hint
		}
	case flags != "":
		hint = "to read it, use " + flags
	case errors.As(err, new(reader.UnknownField)):
		hint = "declare it, as in --types 'NAME VARCHAR', or select only the columns that you need"
	case count.Has == 1 && reader.RareDelimiterIn(bad.Record) != "":
		delimiter := strings.Trim(strconv.Quote(reader.RareDelimiterIn(bad.Record)), `"`)
		hint = "the delimiter may be another, as in " + note.Flag("", "csv-delimiter", delimiter) + "; --csv-null-padding reads missing fields as NULL"
	// The file may have one column of numbers with commas, and this record may be its header.
	case count == reader.FieldCount{Has: 1, Wanted: 2} && bad.Offset == 0:
		hint = "--csv-null-padding reads missing fields as NULL; one column of numbers with commas needs --csv-decimal ',' or --csv-thousands ','"
	case count.Has < count.Wanted:
		hint = "--csv-null-padding reads missing fields as NULL"
	case errors.Is(err, reader.ErrNotOneRecord):
		hint = "--format lines reads each message as one text"
	case errors.Is(err, reader.ErrComment):
		hint = "--csv-comment '#' skips such lines, and --csv-comment '' reads them"
	case errors.Is(err, reader.ErrStrayQuote):
		hint = "--csv-strict=false accepts that"
	case errors.Is(err, reader.ErrOpenQuote):
		hint = `if quotes have no meaning here, use --csv-quote ''; for very long values, raise --max-record`
	default:
		return err.Error()
	}
	return fmt.Sprintf("%v (%s)", err, hint)
}
