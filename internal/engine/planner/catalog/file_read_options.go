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
	"github.com/millrace/millrace/internal/engine/planner/sqlscript"
	"github.com/millrace/millrace/internal/engine/planner/sqlsplit"
)

// A query may read files directly, as in FROM 'a.csv' or FROM read_csv('a.csv', header = false). DuckDB never executes
// such a reference, because Millrace reads the files itself so that it can divide them into batches. This file
// translates the reference to a fileReadSpec, which contains the equivalent pb.Source. Each option of DuckDB's
// functions is either converted, ignored because it can't affect the result, or rejected; see optionSettersForFormat.

// formatOfTableFunction returns the format that a table function reads, if Millrace's own reader replaces that
// function. Otherwise it returns the unspecified format.
func formatOfTableFunction(function string) pb.Format {
	return formats.Find(func(r *formats.Descriptor) bool { return slices.Contains(r.SQLTableFunctions, function) })
}

// fileReadSpec describes files that a query reads directly, either by a path or by a call such as read_csv.
type fileReadSpec struct {
	// tableName is the preferred name for the files' table. A number is appended if the name is taken.
	tableName string
	source    *pb.Source
	// visibleColumns restricts which columns of the files the query sees. Nil means all.
	visibleColumns []string
	// filenameColumn is the name of the column that holds each row's file path.
	filenameColumn string
	// positionalTypes has the type of each column in source.Csv.Names, by position.
	positionalTypes []string
	// isAutoDetectOff means that the call has auto_detect = false.
	isAutoDetectOff bool
	// snapshotSelectors select the version or time of a Delta or Iceberg table.
	snapshotSelectors []location.TableParam
}

// readSpecForRef returns the files and options of a table reference in a query. The reference must name files, or an
// older snapshot of one of the job's tables.
func (c *Catalog) readSpecForRef(q *sqlscript.Query, ref *sqlscript.TableRef) (r *fileReadSpec, err error) {
	switch {
	case ref.IsFunctionCall && formatOfTableFunction(ref.Name) == 0:
		return nil, q.ForbiddenCallError(ref)
	case ref.IsFunctionCall:
		arguments, err := q.CallArguments(ref)
		if err != nil {
			return nil, err
		}
		if r, err = parseReadCall(ref.Name, arguments); err != nil {
			return nil, q.ErrorAtRef(ref, "%s: %v", ref.Name, err)
		}
	case ref.HasAtClause:
		if r, err = c.readSpecForTimeTravel(q, ref); err != nil {
			return nil, err
		}
	case ref.IsPath:
		r = &fileReadSpec{tableName: ref.Name, source: &pb.Source{Files: []string{ref.Name}}}
	default:
		return nil, q.ErrorAtRef(ref, "%v", sqlsplit.UnknownTableError(ref.Name))
	}

	for _, chosen := range r.snapshotSelectors {
		path := cmp.Or(c.Spec.GetTables()[r.source.Files[0]], r.source.Files[0])
		if location.Parse(path).IsWeb() {
			return nil, q.ErrorAtRef(ref, "a file on a web server has no %s", chosen.Name)
		}
		r.source.Files[0] = chosen.AppendTo(path)
		r.tableName = chosen.AppendTo(r.tableName)
	}

	// Validate the options as those of a job's source, and reword a problem in the terms of the query.
	job := &pb.JobSpec{Source: r.source, Stages: []*pb.Stage{{Processor: &pb.Stage_Sql{Sql: "FROM input"}}}}
	if faults := jobspec.Check(job); len(faults) > 0 {
		f := faults[0]
		f.Path = sourcePrefixStripper.Replace(f.Path)
		if strings.HasPrefix(f.Path, "files[") {
			f.Path = "the path"
		}
		// Leave out ref.Name, which may hold secrets. The message already shows the URL without them.
		if ref.IsPath && location.CheckAllowingCatalog(ref.Name) != nil {
			return nil, q.ErrorAtRef(ref, "%s", f.String())
		}
		return nil, q.ErrorAtRef(ref, "%s: %s", protocol.Truncate(ref.Name, maxPathInTableNameBytes), sourcePrefixStripper.Replace(f.String()))
	}
	return r, nil
}

// readSpecForTimeTravel returns the files and options of a table with AT (VERSION => …) or AT (TIMESTAMP => …).
func (c *Catalog) readSpecForTimeTravel(q *sqlscript.Query, ref *sqlscript.TableRef) (*fileReadSpec, error) {
	at, err := q.AtClauseValue(ref)
	if err != nil {
		return nil, err
	}

	r := &fileReadSpec{
		tableName:         ref.Name,
		source:            &pb.Source{Files: []string{ref.Name}},
		snapshotSelectors: []location.TableParam{{Name: at.Name, Value: at.Text}},
	}

	for name, path := range c.Spec.GetTables() {
		if sqlname.Equal(name, ref.Name) {
			r.source.Files[0] = path
			return r, nil
		}
	}

	if !ref.IsPath || c.isInputTableOrStage(ref.Name) {
		return nil, q.ErrorAtRef(ref,
			"AT needs a table's path in quotes, or a table from --table; for the input, write 'TABLE?%s=%s' as its name", at.Name, at.Text)
	}
	return r, nil
}

var sourcePrefixStripper = strings.NewReplacer("source.csv.", "", "source.", "")

// maxPathInTableNameBytes limits the length of a path when it becomes part of a table's name.
const maxPathInTableNameBytes = 1000

// parseReadCall returns the files and options of a call such as read_csv(...). It converts the call's arguments to
// source options.
func parseReadCall(function string, arguments []sqlscript.Constant) (*fileReadSpec, error) {
	r := &fileReadSpec{source: &pb.Source{Format: formatOfTableFunction(function)}}
	known := optionSettersForFormat(r.source.GetFormat())
	for _, v := range arguments {
		switch set := known[v.Name]; {
		case v.Name == "" && r.source.Files == nil:
			r.source.Files = v.AsStrings()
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

	path := protocol.Truncate(r.source.GetFiles()[0], maxPathInTableNameBytes)
	if len(r.source.GetFiles()) > 1 {
		path += ", …"
	}
	r.tableName = function + "(" + path + ")"
	return r, r.applyDependentOptions()
}

// applyDependentOptions applies the options that depend on other options.
func (r *fileReadSpec) applyDependentOptions() error {
	names := r.source.GetCsv().GetNames()
	if len(r.positionalTypes) > len(names) {
		return errors.New("a list of types needs a list of names: add it, or write types = {'column': 'TYPE'}")
	}
	for i, typ := range r.positionalTypes {
		r.declareColumnType(names[i], typ)
	}

	if r.isAutoDetectOff && r.visibleColumns == nil {
		return errors.New("auto_detect = false needs the columns, as in columns = {'id': 'BIGINT'}")
	}
	if r.source.GetFormat() == pb.Format_FORMAT_CSV {
		r.applyDependentCSVOptions()
	}
	if r.visibleColumns != nil && r.source.GetHivePartitioning() {
		return errors.New("columns would hide the folder columns of hive_partitioning: leave it out, and cast the columns in the query")
	}
	return nil
}

func (r *fileReadSpec) applyDependentCSVOptions() {
	if r.isAutoDetectOff {
		c := r.ensureCSVOptions()
		c.Delimiter = cmp.Or(c.Delimiter, new(","))
		c.Quote = cmp.Or(c.Quote, new(`"`))
		c.Comment = cmp.Or(c.Comment, new(""))
		c.Header = cmp.Or(c.Header, new(false))
		c.Skip = cmp.Or(c.Skip, new(uint32(0)))
	}

	// The `columns` option hides a file's other fields only with strict_mode = false. Otherwise the query sees all
	// fields, and also the columns that come from folder names.
	if c := r.source.GetCsv(); c == nil || c.Strict == nil || c.GetStrict() {
		r.visibleColumns = nil
	}
}

// replacementSQL returns the SQL that replaces the call in the query. It reads the given table, and selects or renames
// columns as the call's options require.
func (r *fileReadSpec) replacementSQL(table string) string {
	list := slices.Clone(r.visibleColumns)
	switch {
	case list != nil && r.filenameColumn != "":
		list = append(list, "filename AS "+duckdb.QuoteName(r.filenameColumn))
	case list == nil && r.filenameColumn != "" && r.filenameColumn != "filename":
		list = []string{"* RENAME (filename AS " + duckdb.QuoteName(r.filenameColumn) + ")"}
	case list == nil:
		return table
	}
	return "(SELECT " + strings.Join(list, ", ") + " FROM " + table + ")"
}

func (r *fileReadSpec) ensureCSVOptions() *pb.Csv {
	r.source.Csv = cmp.Or(r.source.Csv, &pb.Csv{})
	return r.source.Csv
}

// declareColumnType gives a column a type.
func (r *fileReadSpec) declareColumnType(name, typ string) {
	r.source.Types = strings.TrimPrefix(r.source.GetTypes()+", "+duckdb.QuoteName(name)+" "+typ, ", ")
}

// optionSetter applies one named argument of a call to a fileReadSpec. The caller prefixes its error with "the option
// NAME".
type optionSetter func(*fileReadSpec, sqlscript.Constant) error

// optionSettersForFormat returns the options that a format's table functions accept, keyed by option name.
func optionSettersForFormat(f pb.Format) map[string]optionSetter {
	all := map[string]optionSetter{}
	add := func(names string, set optionSetter) {
		for name := range strings.FieldsSeq(names) {
			all[name] = set
		}
	}

	add("filename", setFilename)
	add("hive_partitioning", boolOption(func(r *fileReadSpec, b bool) { r.source.HivePartitioning = &b }))
	add("union_by_name", boolOption(func(r *fileReadSpec, b bool) { r.source.UnionByName = b }))

	switch f {
	case pb.Format_FORMAT_DELTA:
		add("version", snapshotOption(location.VersionParam))
		add("timestamp", snapshotOption(location.TimestampParam))
		add("pushdown_filters pushdown_partition_info", ignoreOption)
	case pb.Format_FORMAT_ICEBERG:
		add("snapshot_from_id", snapshotOption(location.VersionParam))
		add("snapshot_from_timestamp", snapshotOption(location.TimestampParam))
		add("allow_moved_paths metadata_compression_codec", ignoreOption)
		add("version", func(*fileReadSpec, sqlscript.Constant) error {
			return errors.New("is not supported: name that metadata file in place of the folder, or use snapshot_from_id")
		})
	}
	if formats.Lookup(f).IsBinary() {
		return all
	}

	// Options of CSV and JSON.
	add("auto_detect", boolOption(func(r *fileReadSpec, b bool) { r.isAutoDetectOff = !b }))
	add("columns", setColumns)
	add("compression", setCompression)
	add("ignore_errors", boolOption(func(r *fileReadSpec, b bool) { r.source.IgnoreErrors = b }))
	// A sample size is unneeded: if a value doesn't fit a guessed type, the job restarts with a wider type.
	add("sample_size", ignoreOption)
	recordBytes := uintOption(func(r *fileReadSpec, n uint32) { r.source.MaxRecordBytes = new(int64(n)) })

	if f == pb.Format_FORMAT_JSON {
		add("format", ignoredEnumOption("it is always detected", "auto", "array", "newline_delimited", "nd", "unstructured"))
		add("records", ignoredEnumOption("objects always become columns, and SELECT t FROM read_json(…) t gives each as one value", "auto", "true"))
		add("maximum_object_size", recordBytes)
		add("maximum_sample_files", ignoreOption)
		return all
	}

	// Options of CSV.
	add("all_varchar", boolOption(func(r *fileReadSpec, b bool) { r.source.AllText = b }))
	add("comment", stringOption(func(r *fileReadSpec, s string) { r.ensureCSVOptions().Comment = &s }))
	add("dateformat date_format", stringOption(func(r *fileReadSpec, s string) { r.ensureCSVOptions().DateFormat = &s }))
	add("timestampformat timestamp_format", stringOption(func(r *fileReadSpec, s string) { r.ensureCSVOptions().TimestampFormat = &s }))
	add("decimal_separator", stringOption(func(r *fileReadSpec, s string) { r.ensureCSVOptions().Decimal = &s }))
	add("delim sep delimiter", stringOption(func(r *fileReadSpec, s string) {
		r.ensureCSVOptions().Delimiter = new(strings.ReplaceAll(s, `\t`, "\t"))
	}))
	add("encoding", stringOption(func(r *fileReadSpec, s string) { r.source.Encoding = s }))
	add("escape", stringOption(setEscape))
	add("header", boolOption(func(r *fileReadSpec, b bool) { r.ensureCSVOptions().Header = &b }))
	add("max_line_size maximum_line_size", recordBytes)
	add("names column_names", func(r *fileReadSpec, v sqlscript.Constant) error {
		r.ensureCSVOptions().Names = v.AsStrings()
		return nil
	})
	add("new_line", stringOption(func(r *fileReadSpec, s string) {
		r.ensureCSVOptions().NewLine = new(strings.NewReplacer(`\r`, "\r", `\n`, "\n").Replace(s))
	}))
	add("null_padding", boolOption(func(r *fileReadSpec, b bool) { r.ensureCSVOptions().NullPadding = &b }))
	add("nullstr", setNullStrings)
	add("parallel buffer_size files_to_sniff", ignoreOption)
	add("quote", stringOption(func(r *fileReadSpec, s string) { r.ensureCSVOptions().Quote = &s }))
	add("skip", uintOption(func(r *fileReadSpec, n uint32) { r.ensureCSVOptions().Skip = &n }))
	add("strict_mode", boolOption(func(r *fileReadSpec, b bool) { r.ensureCSVOptions().Strict = &b }))
	add("thousands", stringOption(func(r *fileReadSpec, s string) { r.ensureCSVOptions().Thousands = &s }))
	add("types dtypes column_types", setTypes)
	return all
}

// ignoreOption ignores an option. It is used for options that only tune DuckDB's own reader.
func ignoreOption(*fileReadSpec, sqlscript.Constant) error { return nil }

// snapshotOption is an option that chooses a table's snapshot.
func snapshotOption(name string) optionSetter {
	return stringOption(func(r *fileReadSpec, s string) {
		r.snapshotSelectors = append(r.snapshotSelectors, location.TableParam{Name: name, Value: s})
	})
}

func stringOption(set func(*fileReadSpec, string)) optionSetter {
	return func(r *fileReadSpec, v sqlscript.Constant) error {
		if v.Items != nil {
			return errors.New("needs one string")
		}
		set(r, v.Text)
		return nil
	}
}

func boolOption(set func(*fileReadSpec, bool)) optionSetter {
	return func(r *fileReadSpec, v sqlscript.Constant) error {
		b, err := v.AsBool()
		set(r, b)
		return err
	}
}

func uintOption(set func(*fileReadSpec, uint32)) optionSetter {
	return func(r *fileReadSpec, v sqlscript.Constant) error {
		n, err := strconv.ParseUint(v.Text, 10, 32)
		if err != nil {
			return fmt.Errorf("is %q: write a whole number from 0 on", v.Text)
		}
		set(r, uint32(n))
		return nil
	}
}

// ignoredEnumOption returns an option that accepts only the allowed values and then ignores them, because they describe
// the reader's normal behavior.
func ignoredEnumOption(advice string, allowed ...string) optionSetter {
	return func(_ *fileReadSpec, v sqlscript.Constant) error {
		if slices.Contains(allowed, sqlname.FoldCase(v.Text)) {
			return nil
		}
		return fmt.Errorf("has an unsupported value: leave it out; %s", advice)
	}
}

func setEscape(r *fileReadSpec, escape string) {
	// An empty escape leaves the default in place. The default escapes a quote by doubling it, and also works for
	// text without escapes.
	if escape != "" {
		r.ensureCSVOptions().Escape = &escape
	}
}

func setNullStrings(r *fileReadSpec, v sqlscript.Constant) error {
	// Drop "" from the list, because an empty field is always NULL.
	r.ensureCSVOptions().Nulls = slices.DeleteFunc(v.AsStrings(), func(s string) bool { return s == "" })
	return nil
}

// setFilename applies the filename option, whose value is a boolean or a column name.
func setFilename(r *fileReadSpec, v sqlscript.Constant) error {
	switch v.Text {
	case "true", "1":
		r.filenameColumn = "filename"
	case "false", "0":
	default:
		r.filenameColumn = v.Text
	}
	r.source.Filename = r.filenameColumn != ""
	return nil
}

func setCompression(r *fileReadSpec, v sqlscript.Constant) error {
	name := sqlname.FoldCase(v.Text)
	n, known := jobspec.ParseEnum(r.source.GetCompression().Descriptor(), strings.Replace(name, "uncompressed", "none", 1))
	r.source.Compression = pb.Compression(n)
	if !known && !slices.Contains([]string{"auto", "auto_detect", "infer"}, name) {
		return fmt.Errorf("is %q: write auto, %s", v.Text, strings.Join(jobspec.EnumShortNames(r.source.GetCompression().Descriptor()), ", "))
	}
	return nil
}

// setTypes applies the types option. Its value is either a struct that maps column names to types, or a list of
// types in column order.
func setTypes(r *fileReadSpec, v sqlscript.Constant) error {
	if len(v.Items) == 0 {
		return errors.New("needs a struct, as in {'id': 'BIGINT'}")
	}
	for _, column := range v.Items {
		switch {
		case !sqlsplit.IsSafeTypeName(column.Text):
			return fmt.Errorf("has %q, which is no type", column.Text)
		case column.Name == "":
			r.positionalTypes = append(r.positionalTypes, column.Text)
		default:
			r.declareColumnType(column.Name, column.Text)
		}
	}
	return nil
}

// setColumns applies the columns option, whose value is a struct that lists all columns with their types. CSV
// columns are matched by position, and JSON columns by name.
func setColumns(r *fileReadSpec, v sqlscript.Constant) error {
	for _, column := range v.Items {
		if column.Name == "" {
			return errors.New("needs a struct, as in {'id': 'BIGINT'}")
		}
		r.visibleColumns = append(r.visibleColumns, duckdb.QuoteName(column.Name))
		if r.source.GetFormat() == pb.Format_FORMAT_CSV {
			r.ensureCSVOptions().Names = append(r.ensureCSVOptions().Names, column.Name)
		}
	}
	return setTypes(r, v)
}
