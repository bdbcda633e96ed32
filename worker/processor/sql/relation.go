package sql

import (
	"cmp"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"
	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/duckdb"
	"github.com/millrace/millrace/worker/reader"
	"github.com/millrace/millrace/worker/roots"
)

const (
	// csvBuffer is the least that DuckDB's CSV reader takes at a time, in bytes.
	csvBuffer = 4 << 20
	// largestShare is what a thread takes at a time of a large CSV file, in bytes: for
	// each share it sets up anew what it remembers of rows.
	largestShare = 4 << 20
	// usualRecord is how long records are taken to be, in bytes, until one is
	// longer: DuckDB's buffers are twice as large and more, and each new one
	// costs as much as copying the text does.
	usualRecord = 1 << 20
)

// relation is how DuckDB reads text: from which files, with everything said
// explicitly. A sniffer would decide anew for each batch.
type relation struct {
	paths []string
	// roots open the paths; nil if they are the worker's own files.
	roots  *roots.Roots
	format pb.Format
	// csv is the dialect, every field set.
	csv *pb.Csv
	// columns of the files, in their order.
	columns []*pb.Column
	// whole says that JSON may be anything that DuckDB reads, not only an object a
	// line.
	whole   bool
	longest int64 // a record, in bytes
	// share is how much of a CSV file each of several threads takes at a time, in
	// bytes; 0 where one reads all of it.
	share int64
	// sampled says that values are to be read in wider types, and to be the same in those
	// of their columns.
	sampled bool
	// declared says that a stage says the columns, for what is told of such values.
	declared bool
	// exact says that a quick look at them was not enough.
	exact bool
	// virtual are expressions for columns that the files don't have, by name.
	virtual map[string]string
}

// sql is DuckDB's function that reads the text, with more options.
func (t relation) sql(more string) string {
	if t.format == pb.Format_FORMAT_JSON {
		return t.json(more)
	}
	return fmt.Sprintf("read_csv(%s, auto_detect = false, parallel = %t, hive_partitioning = false, %s, max_line_size = %d, buffer_size = %d, columns = %s%s)",
		pathList(t.paths), t.share > 0, dialectList(t.csv), t.longest, t.buffer(), structList(t.columns), more)
}

// buffer is how much of CSV DuckDB takes at a time, in bytes: four shares.
func (t relation) buffer() int64 { return max(csvBuffer, 2*t.longest, 4*t.share) }

func (t relation) json(more string) string {
	options := fmt.Sprintf("hive_partitioning = false, format = '%s', maximum_object_size = %d%s", t.form(t.whole), t.longest, more)
	if !t.apart() {
		return fmt.Sprintf("read_json(%s, records = '%s', columns = %s, %s%s)", pathList(t.paths), recordsOf(t.columns), structList(t.columns), options, timeList(t.csv))
	}
	transform := strictTransform
	if strings.Contains(more, "ignore_errors") {
		transform = "json_transform"
	}
	list := make([]string, len(t.columns))
	for i, c := range t.columns {
		value := memberValue(c, "json", transform)
		if transform == strictTransform && isNested(c) {
			member := "(json->" + duckdb.QuoteString(pointer(c)) + ")"
			value = fmt.Sprintf("coalesce(TRY(%s), CASE WHEN json_type(%s) <> 'NULL' THEN error(%s || %[2]s || %[4]s) END)",
				value, member, duckdb.QuoteString(c.GetName()+": "), duckdb.QuoteString(noValue+c.GetType()))
		}
		list[i] = value + " AS " + duckdb.QuoteName(c.GetName())
	}
	if len(t.virtual) > 0 {
		list = append(list, "file_index")
	}
	return fmt.Sprintf("(SELECT %s FROM read_json_objects(%s, %s))", strings.Join(list, ", "), pathList(t.paths), options)
}

// apart says that some columns can't be told to DuckDB's reader of JSON: their
// members have other names, or their times are written in forms of their own.
func (t relation) apart() bool {
	return slices.ContainsFunc(t.columns, func(c *pb.Column) bool { return c.Member != nil || c.TimeFormat != nil })
}

// isNested says that a column's values have others in them.
func isNested(c *pb.Column) bool { return arrow.IsNested(reader.TypeOf(c.GetType()).ID()) }

// strictTransform is DuckDB's function that fails where a value is not of its type.
const strictTransform = "json_transform_strict"

// memberValue is a column's value in a JSON object, as DuckDB's reader would have it.
func memberValue(c *pb.Column, object, transform string) string {
	from := object + "->" + duckdb.QuoteString(pointer(c))
	switch {
	case c.TimeFormat != nil:
	case transform == strictTransform && isNested(c): // which fails where a member lacks
		return fmt.Sprintf("CAST(json_transform(%s, %s) AS %s)", from, duckdb.QuoteString(strconv.Quote(within(c.GetType(), textual))), c.GetType())
	default:
		return fmt.Sprintf("%s(%s, %s)", transform, from, duckdb.QuoteString(strconv.Quote(c.GetType())))
	}
	value := fmt.Sprintf("strptime(%s->>%s, %s)", object, duckdb.QuoteString(pointer(c)), duckdb.QuoteString(c.GetTimeFormat()))
	if strings.HasSuffix(c.GetTimeFormat(), "%z") { // the reader gives the time at UTC
		value += " AT TIME ZONE 'UTC'"
	}
	return fmt.Sprintf("CAST(%s AS %s)", value, c.GetType())
}

// recordsOf says whether JSON has an object for each record. DuckDB would judge each
// batch by how it begins; it calls the column json where there are none.
func recordsOf(columns []*pb.Column) string {
	if len(columns) == 1 && columns[0].GetName() == "json" {
		return "auto"
	}
	return "true"
}

// pointer is where JSON objects have a column's value.
func pointer(c *pb.Column) string {
	return "/" + strings.NewReplacer("~", "~0", "/", "~1").Replace(memberOf(c))
}

// memberOf is the member of JSON objects that a column is.
func memberOf(c *pb.Column) string {
	if c.Member != nil {
		return c.GetMember()
	}
	return c.GetName()
}

// as selects columns by name in their types; those that the text lacks are NULL.
func (t relation) as(columns []*pb.Column, more string) string {
	by := quickly
	switch {
	case t.exact && more != "":
		by = strictly
	case t.exact:
		by = exactly
	}
	if len(t.virtual) == 0 && !t.apart() && !t.sampled && slices.EqualFunc(t.columns, columns, func(a, b *pb.Column) bool { return a.GetName() == b.GetName() }) {
		return "SELECT * FROM " + t.sql(more)
	}
	list := make([]string, len(columns))
	for i, c := range columns {
		value := t.virtual[c.GetName()]
		if value == "" && slices.ContainsFunc(t.columns, func(own *pb.Column) bool { return strings.EqualFold(own.GetName(), c.GetName()) }) {
			value = duckdb.QuoteName(c.GetName())
			value = t.checked(value, c, by)
		}
		value = cmp.Or(value, "NULL")
		list[i] = fmt.Sprintf("CAST(%s AS %s) AS %s", value, c.GetType(), duckdb.QuoteName(c.GetName()))
	}
	t.columns = t.widened(by)
	return fmt.Sprintf("SELECT %s FROM %s", strings.Join(list, ", "), t.sql(more))
}

// look is how values are read whose column had its type in the first records alone: DuckDB would
// round a number, and leave out the hour of a time.
type look uint8

const (
	quickly  look = iota // which can't always tell
	exactly              // where that couldn't
	strictly             // then, for text with bad records that can't be cut out: slowly
)

// wider is a type that has more values than a column's, and the test for one that the column's has,
// too.
type wider struct{ typ, same string }

var (
	widerInteger = []wider{
		quickly:  {"DOUBLE", "%[1]s = trunc(%[1]s) AND abs(%[1]s) < 9007199254740992"},
		exactly:  {"VARCHAR", "TRY_CAST(%[1]s AS %[2]s) IS NOT NULL AND (NOT (contains(%[1]s, '.') OR contains(%[1]s, 'e-') OR contains(%[1]s, 'E-')) OR TRY_CAST(%[1]s AS DECIMAL(38, 9)) = CAST(%[1]s AS %[2]s))"},
		strictly: {"DECIMAL(38, 9)", "TRY_CAST(%[1]s AS %[2]s) = %[1]s"},
	}
	widerDate = wider{"TIMESTAMP", "%[1]s = CAST(%[1]s AS %[2]s)"}
	textBlob  = wider{"VARCHAR", "TRY_CAST(%[1]s AS %[2]s) IS NOT NULL"} // of JSON, the reader would take \xFF for four bytes

	widers = map[string][]wider{
		"TINYINT": widerInteger, "SMALLINT": widerInteger, "INTEGER": widerInteger, "BIGINT": widerInteger, "HUGEINT": widerInteger,
		"UTINYINT": widerInteger, "USMALLINT": widerInteger, "UINTEGER": widerInteger, "UBIGINT": widerInteger,
		"DATE": {widerDate, widerDate, widerDate}, "BLOB": {textBlob, textBlob, textBlob},
	}
)

// widerOf is how a column is read; nothing where its type is that of all records. Dates in a form
// of their own are no times, and times in one are not read of dates.
func (t relation) widerOf(c *pb.Column, by look) wider {
	formed := t.csv.GetDateFormat()+t.csv.GetTimestampFormat() != ""
	if !t.sampled || c.TimeFormat != nil || c.GetType() == "DATE" && formed {
		return wider{}
	}
	if known := widers[c.GetType()]; known != nil {
		return known[by]
	}
	text := unrounded(c.GetType(), formed, textual)
	if by == strictly || text == c.GetType() {
		return wider{}
	}
	same := strings.ReplaceAll(unrounded(c.GetType(), formed, comparable), "%", "%%") // in names
	return wider{text, "coalesce(TRY(CAST(CAST(%[1]s AS %[2]s) AS " + same + ")) = TRY(CAST(%[1]s AS " + same + ")), TRY(CAST(%[1]s AS %[2]s)) IS NOT NULL)"}
}

// inner are the types of values in lists and in fields, whose names may be in quotes.
var inner = regexp.MustCompile(`"[^"]*"|'[^']*'|\b([A-Z_]+(?: WITH TIME ZONE)?(?:\(\d+,\d+\))?)([\[\]),]|$)`)

// within is a type with others in place of those in it, or of itself where it has none.
func within(t string, other func(part string) string) string {
	return inner.ReplaceAllStringFunc(t, func(found string) string {
		m := inner.FindStringSubmatch(found)
		if m[1] == "" {
			return found
		}
		return other(m[1]) + m[2]
	})
}

// unrounded is a type with others in place of those that would round what is read in them. Formed
// says that dates are in a form of their own.
func unrounded(t string, formed bool, other func(part string) string) string {
	return within(t, func(part string) string {
		if widers[part] == nil && !strings.HasPrefix(part, "DECIMAL(") || part == "DATE" && formed {
			return part
		}
		return other(part)
	})
}

// textual is a type in which all values can be read of JSON.
func textual(part string) string {
	if part == "JSON" {
		return part
	}
	return "VARCHAR"
}

// comparable is a type that has more values than one that rounds, or as many.
func comparable(part string) string {
	precision, scale := 0, 0
	switch n, _ := fmt.Sscanf(part, "DECIMAL(%d,%d)", &precision, &scale); {
	case n == 2: // which takes long to read with more digits
		return fmt.Sprintf("DECIMAL(18, %d)", min(scale+3, 18))
	case part == "DATE":
		return "TIMESTAMP"
	case part == "BLOB":
		return part
	case part == "HUGEINT": // a double of one is not always the nearest
		return "FLOAT"
	}
	return "DOUBLE"
}

// widened are the columns as they are read.
func (t relation) widened(by look) []*pb.Column {
	columns := slices.Clone(t.columns)
	for i, c := range columns {
		if w := t.widerOf(c, by); w.typ != "" {
			columns[i] = &pb.Column{Name: c.GetName(), Type: w.typ, Member: c.Member}
		}
	}
	return columns
}

// What is in the errors of values: one that needs another look, and one that is none of the
// column's type, as DuckDB's reader would have it.
const (
	notSure = " may be rounded"
	noValue = " is no value of type "
)

// checked is a value that was read in a wider type, which fails if it is another in its own.
func (t relation) checked(value string, c *pb.Column, by look) string {
	w := t.widerOf(c, by)
	if w.typ == "" {
		return value
	}
	known := ", and was " + c.GetType() + " in the first records (the job's source.types says otherwise)"
	if t.declared {
		known = ", and the stage's columns say " + c.GetType()
	}
	shown := fmt.Sprintf("CAST(%s AS VARCHAR)", value)
	wrong := fmt.Sprintf("error(%s || %s || %s)", duckdb.QuoteString(c.GetName()+" is "), shown, duckdb.QuoteString(known))
	switch {
	case w.typ == "DOUBLE":
		wrong = fmt.Sprintf("error(%s)", duckdb.QuoteString(c.GetName()+notSure))
	case strings.Contains(w.typ, "VARCHAR"):
		none := fmt.Sprintf("TRY(CAST(%s AS %s)) IS NULL", value, c.GetType())
		if t.format == pb.Format_FORMAT_JSON && w.typ == "VARCHAR" && c.GetType() != "BLOB" { // whose reader makes no number of 007
			none += " OR NOT json_valid(" + value + ")"
			w.same = "(%[1]s > '1' OR json_valid(%[1]s)) AND " + w.same
		}
		wrong = fmt.Sprintf("CASE WHEN %s THEN error(%s || %s || %s) ELSE %s END",
			none, duckdb.QuoteString(c.GetName()+": "), shown, duckdb.QuoteString(noValue+c.GetType()), wrong)
	}
	return fmt.Sprintf("CASE WHEN %s IS NULL OR %s THEN %[1]s ELSE %[3]s END", value, fmt.Sprintf(w.same, value, c.GetType()), wrong)
}

// headless is a dialect for text whose first record is data.
func headless(csv *pb.Csv) *pb.Csv {
	c := proto.CloneOf(csv)
	c.Header, c.Skip = new(bool), new(uint32)
	return c
}

// dialectList is what is set of a dialect, as arguments of DuckDB's functions.
func dialectList(c *pb.Csv) string {
	var list []string
	text := func(name string, value *string) {
		if value != nil {
			list = append(list, name+" = "+duckdb.QuoteString(*value))
		}
	}
	text("delim", c.Delimiter)
	text("quote", c.Quote)
	text("escape", c.Escape)
	text("comment", c.Comment)
	if c.Header != nil {
		list = append(list, fmt.Sprintf("header = %t", c.GetHeader()))
	}
	if c.Skip != nil {
		list = append(list, fmt.Sprintf("skip = %d", c.GetSkip()))
	}
	if c.Strict != nil && !c.GetStrict() { // told to be strict, it takes \r\n behind a quote for text
		list = append(list, "strict_mode = false")
	}
	if c.GetNewLine() != "" {
		list = append(list, "new_line = '"+strings.NewReplacer("\r", `\r`, "\n", `\n`).Replace(c.GetNewLine())+"'")
	}
	return strings.Join(list, ", ") + timeList(c)
}

// timeList says how dates and times are written, where that is known.
func timeList(c *pb.Csv) string {
	list := ""
	if c.GetDateFormat() != "" {
		list += ", dateformat = " + duckdb.QuoteString(c.GetDateFormat())
	}
	if c.GetTimestampFormat() != "" {
		list += ", timestampformat = " + duckdb.QuoteString(c.GetTimestampFormat())
	}
	return list
}

// structList is columns as the readers take them.
func structList(columns []*pb.Column) string {
	list := make([]string, len(columns))
	for i, column := range columns {
		list[i] = duckdb.QuoteString(column.GetName()) + ": " + duckdb.QuoteString(column.GetType())
	}
	return "{" + strings.Join(list, ", ") + "}"
}
