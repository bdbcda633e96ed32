package catalog

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/planner/derive"
	"github.com/millrace/millrace/internal/engine/planner/script"
)

// readerFormat returns the format that a table function reads, if Millrace's own reader replaces that function.
// Otherwise it returns the unspecified format.
func readerFormat(function string) pb.Format {
	return formats.Find(func(r *formats.Row) bool { return slices.Contains(r.Functions, function) })
}

// reader describes files that a query reads directly, either by a path or by a call such as read_csv.
type reader struct {
	// name is the preferred name for the files' table. A number is appended if the name is taken.
	name   string
	source *pb.Source
	// columns restricts which columns of the files the query sees. Nil means all.
	columns []string
	// filename is the name of the column that holds each row's file path.
	filename string
	// types has the type of each column in source.Csv.Names, by position.
	types []string
	// undetected means that the call has auto_detect = false.
	undetected bool
	// choices select the version or time of a Delta or Iceberg table.
	choices []location.Choice
}

// readerOf returns the reader for a table reference in a query. The reference must name files, or an older
// snapshot of one of the job's tables.
func (c *Catalog) readerOf(q *script.Query, ref *script.Ref) (r *reader, err error) {
	switch {
	case ref.Call && readerFormat(ref.Name) == 0:
		return nil, q.Forbid(ref)
	case ref.Call:
		arguments, err := q.Arguments(ref)
		if err != nil {
			return nil, err
		}
		if r, err = newReader(ref.Name, arguments); err != nil {
			return nil, q.Refuse(ref, "%s: %v", ref.Name, err)
		}
	case ref.At:
		if r, err = c.readerAt(q, ref); err != nil {
			return nil, err
		}
	case ref.Path:
		r = &reader{name: ref.Name, source: &pb.Source{Files: []string{ref.Name}}}
	default:
		return nil, q.Refuse(ref, "%v", derive.NoTable(ref.Name))
	}
	for _, chosen := range r.choices {
		path := cmp.Or(c.Spec.GetTables()[r.source.Files[0]], r.source.Files[0])
		if location.Of(path).IsWeb() {
			return nil, q.Refuse(ref, "a file on a web server has no %s", chosen.Name)
		}
		r.source.Files[0] = chosen.In(path)
		r.name = chosen.In(r.name)
	}
	job := &pb.JobSpec{Source: r.source, Stages: []*pb.Stage{{Processor: &pb.Stage_Sql{Sql: "FROM input"}}}}
	if faults := jobspec.Check(job); len(faults) > 0 {
		f := faults[0]
		f.Path = fieldPrefix.Replace(f.Path)
		if strings.HasPrefix(f.Path, "files[") {
			f.Path = "the path"
		}
		// Leave out ref.Name, which may hold secrets. The fault already shows the URL without them.
		if ref.Path && location.CheckTable(ref.Name) != nil {
			return nil, q.Refuse(ref, "%s", f.String())
		}
		return nil, q.Refuse(ref, "%s: %s", protocol.Clip(ref.Name, maxNameBytes), fieldPrefix.Replace(f.String()))
	}
	return r, nil
}

// readerAt returns the reader for a table with AT (VERSION => …) or AT (TIMESTAMP => …).
func (c *Catalog) readerAt(q *script.Query, ref *script.Ref) (*reader, error) {
	at, err := q.At(ref)
	if err != nil {
		return nil, err
	}
	r := &reader{name: ref.Name, source: &pb.Source{Files: []string{ref.Name}}, choices: []location.Choice{{Name: at.Name, Value: at.Text}}}
	for name, path := range c.Spec.GetTables() {
		if sqlname.Equal(name, ref.Name) {
			r.source.Files[0] = path
			return r, nil
		}
	}
	if !ref.Path || c.knows(ref.Name) {
		return nil, q.Refuse(ref, "AT needs a table's path in quotes, or a table from --table; for the input, write 'TABLE?%s=%s' as its name", at.Name, at.Text)
	}
	return r, nil
}

var fieldPrefix = strings.NewReplacer("source.csv.", "", "source.", "")

// maxNameBytes limits the length of a path when it becomes part of a table's name.
const maxNameBytes = 1000

// newReader returns the reader for a call such as read_csv(...). It converts the call's arguments to source
// options.
func newReader(function string, arguments []script.Value) (*reader, error) {
	r := &reader{source: &pb.Source{Format: readerFormat(function)}}
	known := optionsOf(r.source.GetFormat())
	for _, v := range arguments {
		switch set := known[v.Name]; {
		case v.Name == "" && r.source.Files == nil:
			r.source.Files = v.Texts()
		case v.Name == "":
			return nil, errors.New("only the first argument can lack a name: write several paths as a list, as in ['a', 'b']")
		case set == nil:
			names := slices.Sorted(maps.Keys(known))
			return nil, fmt.Errorf("the option %s is not supported: %s", v.Name, jobspec.DidYouMean(v.Name, names, "the options are "+strings.Join(names, ", ")))
		default:
			if err := set(r, v); err != nil {
				return nil, fmt.Errorf("the option %s %w", v.Name, err)
			}
		}
	}
	if len(r.source.GetFiles()) == 0 {
		return nil, errors.New("the first argument must be a path, or a list of paths")
	}
	path := protocol.Clip(r.source.GetFiles()[0], maxNameBytes)
	if len(r.source.GetFiles()) > 1 {
		path += ", …"
	}
	r.name = function + "(" + path + ")"
	return r, r.finish()
}

// finish applies the options that depend on other options.
func (r *reader) finish() error {
	names := r.source.GetCsv().GetNames()
	if len(r.types) > len(names) {
		return errors.New("a list of types needs a list of names: add it, or write types = {'column': 'TYPE'}")
	}
	for i, typ := range r.types {
		r.declare(names[i], typ)
	}
	if r.undetected && r.columns == nil {
		return errors.New("auto_detect = false needs the columns, as in columns = {'id': 'BIGINT'}")
	}
	if r.source.GetFormat() == pb.Format_FORMAT_CSV {
		r.finishCSV()
	}
	if r.columns != nil && r.source.GetHivePartitioning() {
		return errors.New("columns would hide the folder columns of hive_partitioning: leave it out, and cast the columns in the query")
	}
	return nil
}

func (r *reader) finishCSV() {
	if r.undetected {
		c := r.csv()
		c.Delimiter = cmp.Or(c.Delimiter, new(","))
		c.Quote = cmp.Or(c.Quote, new(`"`))
		c.Comment = cmp.Or(c.Comment, new(""))
		c.Header = cmp.Or(c.Header, new(false))
		c.Skip = cmp.Or(c.Skip, new(uint32(0)))
	}
	// The `columns` option hides a file's other fields only with strict_mode = false. Otherwise the query sees all
	// fields, and also the columns that come from folder names.
	if c := r.source.GetCsv(); c == nil || c.Strict == nil || c.GetStrict() {
		r.columns = nil
	}
}

// selectFrom returns the SQL that replaces the call in the query. It reads the given table, and selects or renames
// columns as the call's options require.
func (r *reader) selectFrom(table string) string {
	list := slices.Clone(r.columns)
	switch {
	case list != nil && r.filename != "":
		list = append(list, "filename AS "+duckdb.QuoteName(r.filename))
	case list == nil && r.filename != "" && r.filename != "filename":
		list = []string{"* RENAME (filename AS " + duckdb.QuoteName(r.filename) + ")"}
	case list == nil:
		return table
	}
	return "(SELECT " + strings.Join(list, ", ") + " FROM " + table + ")"
}

func (r *reader) csv() *pb.Csv {
	r.source.Csv = cmp.Or(r.source.Csv, &pb.Csv{})
	return r.source.Csv
}

// declare gives a column a type.
func (r *reader) declare(name, typ string) {
	r.source.Types = strings.TrimPrefix(r.source.GetTypes()+", "+duckdb.QuoteName(name)+" "+typ, ", ")
}

// option applies one named argument of a call to a reader. The caller prefixes its error with "the option NAME".
type option func(*reader, script.Value) error

// optionsOf returns the options that a format's table functions accept, keyed by option name.
func optionsOf(f pb.Format) map[string]option {
	all := map[string]option{}
	add := func(names string, set option) {
		for name := range strings.FieldsSeq(names) {
			all[name] = set
		}
	}
	add("filename", setFilename)
	add("hive_partitioning", boolean(func(r *reader, b bool) { r.source.HivePartitioning = &b }))
	add("union_by_name", boolean(func(r *reader, b bool) { r.source.UnionByName = b }))
	switch f {
	case pb.Format_FORMAT_DELTA:
		add("version", choice(location.Version))
		add("timestamp", choice(location.Timestamp))
		add("pushdown_filters pushdown_partition_info", unneeded)
	case pb.Format_FORMAT_ICEBERG:
		add("snapshot_from_id", choice(location.Version))
		add("snapshot_from_timestamp", choice(location.Timestamp))
		add("allow_moved_paths metadata_compression_codec", unneeded)
		add("version", func(*reader, script.Value) error {
			return errors.New("is not supported: name that metadata file in place of the folder, or use snapshot_from_id")
		})
	}
	if formats.Of(f).Binary() {
		return all
	}
	add("auto_detect", boolean(func(r *reader, b bool) { r.undetected = !b }))
	add("columns", setColumns)
	add("compression", setCompression)
	add("ignore_errors", boolean(func(r *reader, b bool) { r.source.IgnoreErrors = b }))
	// A sample size is unneeded: if a value doesn't fit a guessed type, the job restarts with a wider type.
	add("sample_size", unneeded)
	recordBytes := number(func(r *reader, n uint32) { r.source.MaxRecordBytes = new(int64(n)) })
	if f == pb.Format_FORMAT_JSON {
		add("format", oneOf("it is always detected", "auto", "array", "newline_delimited", "nd", "unstructured"))
		add("records", oneOf("objects always become columns, and SELECT t FROM read_json(…) t gives each as one value", "auto", "true"))
		add("maximum_object_size", recordBytes)
		add("maximum_sample_files", unneeded)
		return all
	}
	add("all_varchar", boolean(func(r *reader, b bool) { r.source.AllText = b }))
	add("comment", text(func(r *reader, s string) { r.csv().Comment = &s }))
	add("dateformat date_format", text(func(r *reader, s string) { r.csv().DateFormat = &s }))
	add("timestampformat timestamp_format", text(func(r *reader, s string) { r.csv().TimestampFormat = &s }))
	add("decimal_separator", text(func(r *reader, s string) { r.csv().Decimal = &s }))
	add("delim sep delimiter", text(func(r *reader, s string) { r.csv().Delimiter = new(strings.ReplaceAll(s, `\t`, "\t")) }))
	add("encoding", text(func(r *reader, s string) { r.source.Encoding = s }))
	add("escape", text(setEscape))
	add("header", boolean(func(r *reader, b bool) { r.csv().Header = &b }))
	add("max_line_size maximum_line_size", recordBytes)
	add("names column_names", func(r *reader, v script.Value) error { r.csv().Names = v.Texts(); return nil })
	add("new_line", text(func(r *reader, s string) {
		r.csv().NewLine = new(strings.NewReplacer(`\r`, "\r", `\n`, "\n").Replace(s))
	}))
	add("null_padding", boolean(func(r *reader, b bool) { r.csv().NullPadding = &b }))
	add("nullstr", setNulls)
	add("parallel buffer_size files_to_sniff", unneeded)
	add("quote", text(func(r *reader, s string) { r.csv().Quote = &s }))
	add("skip", number(func(r *reader, n uint32) { r.csv().Skip = &n }))
	add("strict_mode", boolean(func(r *reader, b bool) { r.csv().Strict = &b }))
	add("thousands", text(func(r *reader, s string) { r.csv().Thousands = &s }))
	add("types dtypes column_types", setTypes)
	return all
}

// unneeded ignores an option. It is used for options that only tune DuckDB's own reader.
func unneeded(*reader, script.Value) error { return nil }

// choice is an option that chooses a table's snapshot.
func choice(name string) option {
	return text(func(r *reader, s string) { r.choices = append(r.choices, location.Choice{Name: name, Value: s}) })
}

func text(set func(*reader, string)) option {
	return func(r *reader, v script.Value) error {
		if v.Items != nil {
			return errors.New("needs one string")
		}
		set(r, v.Text)
		return nil
	}
}

func boolean(set func(*reader, bool)) option {
	return func(r *reader, v script.Value) error {
		b, err := v.Bool()
		set(r, b)
		return err
	}
}

func number(set func(*reader, uint32)) option {
	return func(r *reader, v script.Value) error {
		n, err := strconv.ParseUint(v.Text, 10, 32)
		if err != nil {
			return fmt.Errorf("is %q: write a whole number from 0 on", v.Text)
		}
		set(r, uint32(n))
		return nil
	}
}

// oneOf returns an option that accepts only the allowed values and then ignores them, because they describe the
// reader's normal behavior.
func oneOf(advice string, allowed ...string) option {
	return func(_ *reader, v script.Value) error {
		if slices.Contains(allowed, sqlname.Fold(v.Text)) {
			return nil
		}
		return fmt.Errorf("has an unsupported value: leave it out; %s", advice)
	}
}

func setEscape(r *reader, escape string) {
	// An empty escape leaves the default in place. The default escapes a quote by doubling it, and also works for
	// text without escapes.
	if escape != "" {
		r.csv().Escape = &escape
	}
}

func setNulls(r *reader, v script.Value) error {
	// Drop "" from the list, because an empty field is always NULL.
	r.csv().Nulls = slices.DeleteFunc(v.Texts(), func(s string) bool { return s == "" })
	return nil
}

// setFilename applies the filename option, whose value is a boolean or a column name.
func setFilename(r *reader, v script.Value) error {
	switch v.Text {
	case "true", "1":
		r.filename = "filename"
	case "false", "0":
	default:
		r.filename = v.Text
	}
	r.source.Filename = r.filename != ""
	return nil
}

func setCompression(r *reader, v script.Value) error {
	name := sqlname.Fold(v.Text)
	n, known := jobspec.ParseEnum(r.source.GetCompression().Descriptor(), strings.Replace(name, "uncompressed", "none", 1))
	r.source.Compression = pb.Compression(n)
	if !known && !slices.Contains([]string{"auto", "auto_detect", "infer"}, name) {
		return fmt.Errorf("is %q: write auto, %s", v.Text, strings.Join(jobspec.ShortNames(r.source.GetCompression().Descriptor()), ", "))
	}
	return nil
}

// setTypes applies the types option. Its value is either a struct that maps column names to types, or a list of
// types in column order.
func setTypes(r *reader, v script.Value) error {
	if len(v.Items) == 0 {
		return errors.New("needs a struct, as in {'id': 'BIGINT'}")
	}
	for _, column := range v.Items {
		switch {
		case !derive.IsTypeName(column.Text):
			return fmt.Errorf("has %q, which is no type", column.Text)
		case column.Name == "":
			r.types = append(r.types, column.Text)
		default:
			r.declare(column.Name, column.Text)
		}
	}
	return nil
}

// setColumns applies the columns option, whose value is a struct that lists all columns with their types. CSV
// columns are matched by position, and JSON columns by name.
func setColumns(r *reader, v script.Value) error {
	for _, column := range v.Items {
		if column.Name == "" {
			return errors.New("needs a struct, as in {'id': 'BIGINT'}")
		}
		r.columns = append(r.columns, duckdb.QuoteName(column.Name))
		if r.source.GetFormat() == pb.Format_FORMAT_CSV {
			r.csv().Names = append(r.csv().Names, column.Name)
		}
	}
	return setTypes(r, v)
}
