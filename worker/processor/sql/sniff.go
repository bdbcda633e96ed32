package sql

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/duckdb"
	"github.com/millrace/millrace/worker/processor"
)

// Sniffing says what is known of text before DuckDB looks at it.
type Sniffing struct {
	// Csv is what the job says of CSV; what is absent is found.
	Csv *pb.Csv
	// MaxRecordBytes is the longest record.
	MaxRecordBytes int64
	// SkipBad passes over records that break the rules.
	SkipBad bool
}

// SniffCSV finds how CSV text is written (every field of the dialect is set), and
// its columns with their types, as DuckDB's own sniffer does.
func (p *Planner) SniffCSV(ctx context.Context, text []byte, s Sniffing) (*pb.Csv, []*pb.Column, error) {
	text = bytes.ReplaceAll(text, []byte("\r\n"), newline) // DuckDB refuses a text that has both
	mem, err := held(text)
	if err != nil {
		return nil, nil, err
	}
	defer mem.Close()
	return sniffCSV(ctx, p.db, mem.Path(), text, s)
}

// SniffJSON finds the columns of JSON text and their types, and how its dates and
// times are written. Whole is set for text that need not be an object a line.
func (p *Planner) SniffJSON(ctx context.Context, text []byte, whole bool, s Sniffing) (*pb.Csv, []*pb.Column, error) {
	if s.SkipBad && !whole {
		text = onlyObjects(text)
	}
	mem, err := held(text)
	if err != nil {
		return nil, nil, err
	}
	defer mem.Close()
	return sniffJSON(ctx, p.db, []string{mem.Path()}, whole, -1, s)
}

// onlyObjects is text without the lines that are no objects, where there are some that
// are: beside those the others are bad records.
func onlyObjects(text []byte) []byte {
	var objects []byte
	for rest := text; len(rest) > 0; {
		end := lineEnd(rest, 0)
		if line := bytes.TrimSpace(rest[:end]); bytes.HasPrefix(line, []byte("{")) && json.Valid(line) && new(nesting).scan(line) {
			objects = append(objects, rest[:end]...)
		}
		rest = rest[end:]
	}
	if len(objects) == 0 {
		return text
	}
	return objects
}

// SniffJSONFiles is SniffJSON of whole files, by their real paths. It looks at all of
// their records, or at as many of each as DuckDB does.
func (p *Planner) SniffJSONFiles(ctx context.Context, paths []string, all bool, s Sniffing) (*pb.Csv, []*pb.Column, error) {
	rows := 20480
	if all {
		rows = -1
	}
	return sniffJSON(ctx, p.db, paths, true, rows, s)
}

// form is the form of JSON files for DuckDB's readers. What isn't an object a line
// they find out themselves, but for arrays behind a byte order mark.
func (t relation) form(whole bool) string {
	if !whole {
		return "newline_delimited"
	}
	marked := false
	for _, path := range t.paths {
		text, mark := bytes.CutPrefix(t.startOf(path), []byte("\xef\xbb\xbf"))
		if marked = marked || mark; !bytes.HasPrefix(bytes.TrimSpace(text), []byte("[")) {
			return "auto"
		}
	}
	if marked {
		return "array"
	}
	return "auto"
}

// startOf is the first bytes of a file; whoever reads it next tells why there are none.
func (t relation) startOf(path string) []byte {
	file, err := t.roots.Open(path)
	if err != nil {
		return nil
	}
	defer file.Close()
	head := make([]byte, 1<<10)
	n, _ := io.ReadFull(file, head)
	return head[:n]
}

// held is text in a file that DuckDB can read.
func held(text []byte) (*duckdb.MemFile, error) {
	mem, err := duckdb.NewMemFile(duckdb.Overflow{})
	if err != nil {
		return nil, err
	}
	return mem, fill(mem, text)
}

// dialectRows is how many records are looked at to know how CSV is written. Each
// is read in some seventy ways.
const dialectRows = 8192

func sniffCSV(ctx context.Context, db *duckdb.DB, path string, text []byte, s Sniffing) (*pb.Csv, []*pb.Column, error) {
	if s.Csv == nil {
		s.Csv = &pb.Csv{}
	}
	head := firstLines(text, dialectRows)
	csv, columns, err := s.askCSV(ctx, db, path, head, s.Csv, dialectRows)
	if err != nil && !s.SkipBad { // by a bad record, perhaps, which is told better once it is read
		s.SkipBad = true
		if again, found, failed := s.askCSV(ctx, db, path, head, s.Csv, dialectRows); failed == nil && len(found) > 1 {
			csv, columns, err = again, found, nil
		}
	}
	if err != nil || len(head) == len(text) {
		return csv, columns, err
	}
	known := proto.CloneOf(csv)
	known.DateFormat, known.TimestampFormat, known.NewLine = s.Csv.DateFormat, s.Csv.TimestampFormat, s.Csv.NewLine
	if typed, columns, err := s.askCSV(ctx, db, path, text, known, -1); err == nil {
		return typed, columns, nil
	}
	return s.askCSV(ctx, db, path, text, s.Csv, -1)
}

// firstLines is the start of a text.
func firstLines(text []byte, lines int) []byte {
	end := 0
	for range lines {
		if end = lineEnd(text, end); end == len(text) {
			break
		}
	}
	return text[:end]
}

// askCSV asks DuckDB about the first rows of a text, which look as given.
func (s Sniffing) askCSV(ctx context.Context, db *duckdb.DB, path string, text []byte, given *pb.Csv, rows int) (*pb.Csv, []*pb.Column, error) {
	longest := min(s.MaxRecordBytes, max(int64(len(text)), usualRecord))
	options := fmt.Sprintf("sample_size = %d, max_line_size = %d, buffer_size = %d, ignore_errors = %t",
		rows, longest, max(csvBuffer, 2*longest), s.SkipBad)
	if list := strings.TrimPrefix(dialectList(given), ", "); list != "" {
		options += ", " + list
	}
	found, err := db.Rows(ctx, fmt.Sprintf(`SELECT Delimiter, Quote, Escape, Comment, NewLineDelimiter, CAST(SkipRows AS VARCHAR),
		CAST(HasHeader AS VARCHAR), DateFormat, TimestampFormat, CAST(to_json(Columns) AS VARCHAR) FROM sniff_csv(%s, %s)`, duckdb.QuoteString(path), options))
	if err != nil && said(err, "aximum line size") && longLine(text, longest) { // which is advice, too
		return nil, nil, processor.Fatal("%s", tooLong(longest))
	}
	if err != nil {
		return nil, nil, notSniffed(err)
	}
	var columns []*pb.Column
	if err := json.Unmarshal([]byte(found[0][9]), &columns); err != nil {
		return nil, nil, fmt.Errorf("read DuckDB's columns: %w", err)
	}
	for _, c := range columns {
		if strings.ContainsRune(c.GetName(), 0) {
			return nil, nil, processor.Fatal("the name of the column %q holds a NUL byte: is the format right?", c.GetName())
		}
	}
	return dialectOf(found[0], text, columns, given), columns, nil
}

// longLine says that a text has a line that is longer than a limit.
func longLine(text []byte, longest int64) bool {
	for from := 0; from < len(text); {
		to := lineEnd(text, from)
		if int64(to-from) > longest {
			return true
		}
		from = to
	}
	return false
}

// notSniffed is the failure of text whose dialect can't be found.
func notSniffed(err error) error {
	if kind, ok := duckdb.KindOf(err); !ok || kind == duckdb.KindInterrupt || kind == duckdb.KindInternal {
		return err
	}
	return processor.Fatal("how the CSV is written can't be found: %s\n"+
		"Say it with --csv-delimiter, --csv-quote, --csv-escape, --csv-skip and --csv-header, or read it as text with --format lines", told(err, "the text"))
}

// isoDate is what DuckDB says of dates for which it found no format: it reads those, and
// some others, faster than by this one.
const isoDate = "%Y-%m-%d"

// dialectOf is what DuckDB found, every field set. Where the text has no quotes,
// or none within quotes, later text may: it is taken to follow RFC 4180.
func dialectOf(row []string, text []byte, columns []*pb.Column, given *pb.Csv) *pb.Csv {
	known := func(value string) *string {
		if value == "(empty)" {
			value = ""
		}
		return &value
	}
	d := &pb.Csv{Delimiter: known(row[0]), Quote: known(row[1]), Escape: known(row[2]), Comment: known(row[3])}
	if d.GetQuote() == "" && (given == nil || given.Quote == nil) && bytes.IndexByte(text, '"') < 0 {
		d.Quote = known(`"`)
	}
	if d.GetEscape() == "" {
		d.Escape = d.Quote
	}
	if row[4] == `\r` {
		d.NewLine = known("\r")
	}
	skip, _ := strconv.ParseUint(row[5], 10, 32)
	lines, header, strict := uint32(skip), row[6] == "true", given == nil || given.Strict == nil || given.GetStrict()
	d.Skip, d.Header, d.Strict = &lines, &header, &strict
	has := func(kind string) bool {
		return slices.ContainsFunc(columns, func(c *pb.Column) bool { return strings.HasPrefix(c.GetType(), kind) })
	}
	if row[7] != "" && has("DATE") {
		d.DateFormat = &row[7]
		if row[7] == isoDate && (given == nil || given.DateFormat == nil) {
			d.DateFormat = new(string)
		}
	}
	if row[8] != "" && has("TIMESTAMP") {
		d.TimestampFormat = &row[8]
	}
	return d
}

// jsonTimes and jsonDates are the forms that DuckDB tries, beside those that it
// reads without being told.
var (
	jsonTimes = []string{"%Y-%m-%dT%H:%M:%S%z", "%Y-%m-%dT%H:%M:%S.%f%z", "%d-%m-%Y %H:%M:%S", "%d-%m-%y %H:%M:%S",
		"%m-%d-%Y %I:%M:%S %p", "%m-%d-%y %I:%M:%S %p", "%y-%m-%d %H:%M:%S"}
	jsonDates = []string{"%d-%m-%Y", "%m-%d-%Y", "%d-%m-%y", "%m-%d-%y", "%y-%m-%d"}
)

// sniffJSON looks at so many objects of each file; at all when rows is -1.
func sniffJSON(ctx context.Context, db *duckdb.DB, paths []string, whole bool, rows int, s Sniffing) (*pb.Csv, []*pb.Column, error) {
	t := relation{paths: paths, format: pb.Format_FORMAT_JSON, csv: s.Csv, whole: whole, longest: s.MaxRecordBytes}
	for _, path := range paths {
		if err := t.checkDepth(ctx, path); err != nil {
			return nil, nil, err
		}
	}
	options := fmt.Sprintf("format = '%s', sample_size = %d, maximum_object_size = %d, ignore_errors = %t, maximum_sample_files = %d",
		t.form(whole), rows, s.MaxRecordBytes, s.SkipBad, len(paths))
	found := fmt.Sprintf("read_json(%s, %s)", pathList(paths), options)
	columns, err := db.Describe(ctx, "FROM "+found)
	if err != nil {
		return nil, nil, refused(err)
	}
	spellable(ctx, db, columns, "JSON")
	t.columns = columns
	if err := nameMembers(ctx, db, t); err != nil {
		return nil, nil, err
	}
	return timesOf(ctx, db, found, t), columns, nil
}

// spellable gives another type to columns whose own has no spelling, such as one with a member
// without a name.
func spellable(ctx context.Context, db *duckdb.DB, columns []*pb.Column, other string) {
	for _, c := range columns {
		if _, err := db.Rows(ctx, "SELECT CAST(NULL AS "+c.GetType()+")"); err != nil {
			c.Type = other
		}
	}
}

// nameMembers finds the members that columns are, where they can't have their names.
func nameMembers(ctx context.Context, db *duckdb.DB, t relation) error {
	if recordsOf(t.columns) == "auto" {
		return nil // whole values, not members
	}
	rows, err := db.Rows(ctx, fmt.Sprintf(`SELECT k FROM (SELECT k, min(n) AS n FROM (SELECT unnest(json_keys(json)) AS k, row_number() OVER () AS n
		FROM read_json_objects(%s, format = '%s', ignore_errors = true, maximum_object_size = %d) WHERE json_type(json) = 'OBJECT') GROUP BY k) ORDER BY n`, pathList(t.paths), t.form(true), t.longest))
	if err != nil {
		return refused(err)
	}
	taken := map[string]bool{}
	for _, c := range t.columns {
		taken[c.GetName()] = true
	}
	var others []string
	for _, row := range rows {
		if !taken[row[0]] {
			others = append(others, row[0])
		}
		delete(taken, row[0])
	}
	for _, c := range t.columns {
		if taken[c.GetName()] && len(others) > 0 {
			c.Member, others = &others[0], others[1:]
		}
	}
	return nil
}

// querier runs small queries. *duckdb.DB is one.
type querier interface {
	Rows(ctx context.Context, query string, args ...string) ([][]string, error)
}

// timesOf finds how dates and times are written, where DuckDB would read others
// than by itself when it is told the columns' types: all in one way, or each column
// in its own.
func timesOf(ctx context.Context, db querier, found string, t relation) *pb.Csv {
	var timed []*pb.Column
	for _, c := range t.columns {
		if strings.Contains(c.GetType(), "TIMESTAMP") || strings.Contains(c.GetType(), "DATE") {
			timed = append(timed, c)
		}
	}
	if len(timed) == 0 || sameTimes(ctx, db, found, t, timed) {
		return t.csv
	}
	for _, date := range formsFor(timed, "DATE", jsonDates) {
		for _, time := range formsFor(timed, "TIMESTAMP", jsonTimes) {
			t.csv = &pb.Csv{DateFormat: &date, TimestampFormat: &time}
			if formFits(ctx, db, found, t, timed) {
				return t.csv
			}
		}
	}
	t.csv = nil
	for _, c := range timed {
		t.timeOf(ctx, db, found, c)
	}
	return nil
}

// timeOf finds how one column's times are written. Text that is several forms side by
// side loses nothing.
func (t relation) timeOf(ctx context.Context, db querier, found string, c *pb.Column) {
	only := []*pb.Column{c}
	if formFits(ctx, db, found, t, only) {
		return
	}
	for _, form := range slices.Concat(jsonTimes, jsonDates) {
		if c.TimeFormat = &form; formFits(ctx, db, found, t, only) {
			return
		}
	}
	if c.TimeFormat = nil; c.GetType() == "TIMESTAMP" || c.GetType() == "DATE" {
		c.Type = "VARCHAR"
	}
}

// formsFor lists the forms to try for a type: the default, and the others if a column has the type.
func formsFor(columns []*pb.Column, kind string, others []string) []string {
	if !slices.ContainsFunc(columns, func(c *pb.Column) bool { return strings.Contains(c.GetType(), kind) }) {
		return []string{""}
	}
	return append([]string{""}, others...)
}

// formFits is sameTimes for a guessed form. A plain read rejects most guesses at the first
// value, while sameTimes detects the types of the whole text again.
func formFits(ctx context.Context, db querier, found string, t relation, columns []*pb.Column) bool {
	t.columns = columns
	_, err := db.Rows(ctx, "SELECT count(COLUMNS(*)) FROM "+t.sql(""))
	return err == nil && sameTimes(ctx, db, found, t, columns)
}

// sameTimes says whether the text, read in columns, has the times that were found.
func sameTimes(ctx context.Context, db querier, found string, t relation, columns []*pb.Column) bool {
	t.columns = columns
	list := duckdb.NameList(columns)
	rows, err := db.Rows(ctx, fmt.Sprintf("SELECT count(*) FROM (SELECT row(%s) AS v FROM %s) a POSITIONAL JOIN (SELECT row(%s) AS v FROM %s) b WHERE a.v IS DISTINCT FROM b.v",
		list, found, list, t.sql("")))
	return err == nil && rows[0][0] == "0"
}
