package infer

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/planner/sqlsplit"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/sql"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file handles the columns whose values come from a file's path rather than from its content. These are the
// optional column filename, and Hive-style partition columns: the path country=AT/year=2026/x.csv gives every row of
// that file the columns country and year. A condition that uses only such columns can exclude files without opening
// them (see PathFilter).

// HasPathColumns reports whether columns may come from the files' paths. Only a query can add such columns.
func (in *Input) HasPathColumns() bool {
	return in.Source.GetFilename() || len(partitionKeys(in.Source, in.partitionedFiles())) > 0
}

// pathOnlyPart returns a minimal Part for a file. It has just enough information to compute the columns that come from
// the file's path: filename and the partition columns.
func pathOnlyPart(src *pb.Source, f *workpb.Fragment) processor.Part {
	return processor.Part{UserPath: f.GetName(), HivePartitionPath: source.HivePartitionPath(src, f)}
}

// partitionKeys returns the sorted column names in paths such as country=AT/year=2026/x.csv. As in DuckDB, it returns
// nothing unless the paths of all files have the same column names.
func partitionKeys(src *pb.Source, fragments []*workpb.Fragment) (common []string) {
	for i, f := range fragments {
		var keys []string
		for key := range format.ParsePartitionFolders(source.HivePartitionPath(src, f)) {
			keys = append(keys, key)
		}
		slices.Sort(keys)
		keys = slices.Compact(keys)
		if len(keys) == 0 || i > 0 && !slices.Equal(keys, common) {
			return nil
		}
		common = keys
	}
	return common
}

// inferPartitionType returns the type of a column that comes from folder names. It prefers the type that the job
// declares, then the type that Millrace has recorded in the files, and otherwise guesses from the names.
func (in *Input) inferPartitionType(ctx context.Context, name string) string {
	if declared := format.FindColumn(in.declaredPartitionColumns, name); declared != nil {
		return declared.GetType()
	}
	if in.Source.GetAllText() {
		return "VARCHAR"
	}
	if typ := in.partitionTypeFromMetadata(ctx, name); typ != "" {
		return typ
	}
	return in.mergeLastRunPartitionType(name, textreader.InferPartitionType(in.PartitionValues(name)))
}

// partitionTypeFromMetadata returns the type that the files' metadata records for a column that comes from folder
// names. It returns "" if no usable type is recorded.
func (in *Input) partitionTypeFromMetadata(ctx context.Context, name string) string {
	typ := in.TypeFromFileMetadata(func(s *source.FileSchema) string { return s.PartitionColumnTypes[name] })
	if typ == "" || !sqlsplit.IsSafeTypeName(typ) {
		return ""
	}
	columns, err := in.sqlPlanner.Describe(ctx, duckdb.SelectNullsSQL([]*workpb.Column{{Name: name, Type: typ}}))
	if err != nil || len(columns) != 1 {
		return ""
	}

	// Check that the values still fit. Other programs keep the recorded type even if they write the rows into
	// differently named folders.
	if err := in.sqlPlanner.CheckValuesFitColumn(ctx, columns[0], in.PartitionValues(name)); err != nil {
		return ""
	}
	return columns[0].GetType()
}

// PartitionValues returns the values of a column in the names of folders, without NULLs.
func (in *Input) PartitionValues(name string) []string {
	return partitionValuesInPaths(in.Source, in.partitionedFiles(), name)
}

func partitionValuesInPaths(src *pb.Source, files []*workpb.Fragment, name string) (values []string) {
	for _, f := range files {
		if value, ok := format.ColumnValueFromPath(pathOnlyPart(src, f), name); ok {
			values = append(values, value)
		}
	}
	return slices.Compact(values)
}

// partitionedFiles returns the files whose folders' names become columns.
func (in *Input) partitionedFiles() []*workpb.Fragment {
	if len(in.listing.PartitionPaths) > 0 {
		return in.listing.PartitionPaths
	}
	return in.plan.GetFragments()
}

// GuessPartitionColumns guesses the columns that come from the names of folders, without opening a file.
func GuessPartitionColumns(src *pb.Source, files []*workpb.Fragment) (columns []*workpb.Column) {
	for _, name := range partitionKeys(src, files) {
		columns = append(columns, &workpb.Column{Name: name, Type: textreader.InferPartitionType(partitionValuesInPaths(src, files, name))})
	}
	return columns
}

// PartitionColumns returns the columns that come from the names of folders, after a call of InferSchema. It marks the
// columns whose types are guessed.
func (in *Input) PartitionColumns() (columns []*workpb.Column) {
	for _, c := range in.partitionColumns {
		columns = append(columns, &workpb.Column{
			Name:    c.GetName(),
			Type:    c.GetType(),
			Guessed: format.FindColumn(in.declaredPartitionColumns, c.GetName()) == nil,
		})
	}
	return columns
}

// declarePartitionColumn records the type that the job declares for a partition column. It fails unless all of the
// column's values fit that type.
func (in *Input) declarePartitionColumn(ctx context.Context, c *workpb.Column) error {
	if err := in.ensureSQLPlanner(ctx); err != nil {
		return err
	}
	if err := in.sqlPlanner.CheckValuesFitColumn(ctx, c, in.PartitionValues(c.GetName())); err != nil {
		return processor.Fatal("source.types: in the names of folders, %s", strings.TrimPrefix(err.Error(), "Invalid Input Error: "))
	}
	in.declaredPartitionColumns = append(in.declaredPartitionColumns, c)
	return nil
}

// fileColumnTakesPrecedence reports whether a column inside the files takes precedence over a partition column with the
// same name. It is false if the files have no such column, or if the job sets hive_partitioning explicitly.
func (in *Input) fileColumnTakesPrecedence(name string) bool {
	return !in.Source.GetHivePartitioning() && format.FindColumn(in.plan.GetColumns(), name) != nil
}

// isPartitionColumn reports whether a column has its values from folder names.
func (in *Input) isPartitionColumn(name string) bool {
	keys := partitionKeys(in.Source, in.partitionedFiles())
	return !in.fileColumnTakesPrecedence(name) && slices.ContainsFunc(keys, func(key string) bool { return sqlname.Equal(key, name) })
}

// addFilenameColumn adds the column filename, if the source asks for it.
func (in *Input) addFilenameColumn() error {
	if !in.Source.GetFilename() {
		return nil
	}
	if format.FindColumn(in.columns, "filename") != nil {
		return processor.Fatal("the option filename adds a column filename, but the files have one: leave the option out")
	}
	in.columns = append(in.columns, &workpb.Column{Name: "filename", Type: "VARCHAR"})
	return nil
}

// addPartitionColumns adds the columns that come from folder names. If such a column overrides a column inside the
// files, it also takes over that column's position.
func (in *Input) addPartitionColumns(ctx context.Context) {
	for _, name := range partitionKeys(in.Source, in.partitionedFiles()) {
		partition := &workpb.Column{Name: name, Type: in.inferPartitionType(ctx, name)}
		switch at := slices.IndexFunc(in.columns, func(c *workpb.Column) bool { return sqlname.Equal(c.GetName(), name) }); {
		case in.fileColumnTakesPrecedence(name):
			in.FileOptions.OnNote(note.SkippedFolderNames.New("column", name))
			continue
		case at < 0:
			in.columns = append(in.columns, partition)
		// Skip this name, because an earlier partition column has the same name in a different case.
		case at >= len(in.plan.Columns):
			continue
		default:
			// The file's own column must keep its position for reading, so hide it under another name.
			in.columns[at] = partition
			in.plan.Columns[at] = &workpb.Column{Name: name + format.OverriddenColumnSuffix, Type: "VARCHAR"}
		}
		in.partitionColumns = append(in.partitionColumns, partition)
	}
}

// PathFilter is the part of a query's condition that can be evaluated from the listing alone, without opening files.
type PathFilter struct {
	// Condition is SQL over the column filename, the PartitionColumns and the ListingColumns.
	Condition string
	// PartitionColumns are the columns that come from folder names. ListingColumns are "path" and "size" for the format
	// "files".
	PartitionColumns, ListingColumns []*workpb.Column
	// NowUnixMicros is the time that the condition sees, in microseconds since 1970.
	NowUnixMicros int64
}

// PruneFiles divides the files of a source into those that pass the condition, and those that don't.
// If evaluating the condition causes an error, all files are kept.
func (p PathFilter) PruneFiles(
	ctx context.Context, planner *sql.Planner, src *pb.Source, fragments []*workpb.Fragment,
) (kept, pruned []*workpb.Fragment) {
	// Build a VALUES table with one row for each file: its index, followed by the columns that the condition may use.
	rows := make([]string, len(fragments))
	const index = `"file/index"` // can't clash with a partition column, whose name has no slash
	columns := p.PartitionColumns
	names := []string{index}
	if format.FindColumn(columns, "filename") == nil {
		columns = slices.Concat(columns, format.LineColumns()[1:2]) // add filename
	}
	listed := p.ListingColumns
	for _, c := range slices.Concat(columns, listed) {
		names = append(names, duckdb.QuoteName(c.GetName()))
	}

	for i, f := range fragments {
		values := []string{fmt.Sprint(i)}
		for _, c := range columns {
			values = append(values, fmt.Sprintf("CAST(%s AS %s)", sql.PathColumnLiteral(pathOnlyPart(src, f), c.GetName()), c.GetType()))
		}
		if listed != nil {
			values = append(values, duckdb.QuoteString(f.GetName()), fmt.Sprint(f.GetSizeBytes(), "::BIGINT"))
		}
		rows[i] = "(" + strings.Join(values, ", ") + ")"
	}

	query := fmt.Sprintf("SELECT %s FROM (VALUES %s) files(%s) WHERE %s ORDER BY 1",
		index, strings.Join(rows, ", "), strings.Join(names, ", "), p.Condition)
	matching, err := planner.RowsWithFrozenClock(duckdb.WithoutPlanningLimits(ctx), p.NowUnixMicros, query)
	if err != nil {
		return fragments, nil
	}

	// The matching indexes are in ascending order, so the next one to expect is matching[len(kept)].
	for i, f := range fragments {
		if len(kept) < len(matching) && matching[len(kept)][0] == strconv.Itoa(i) {
			kept = append(kept, f)
		} else {
			pruned = append(pruned, f)
		}
	}
	return kept, pruned
}
