package planner

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sqltype"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/planner/sqlsplit"
	"github.com/millrace/millrace/internal/engine/processors/sql"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/engine/source/infer"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// New files in a folder must be readable together with the existing ones. This file makes the encoding step adopt the
// existing columns, types and CSV dialect, and warns of differences that are legal but may surprise a reader.

// conformToExistingFiles makes an encoding step write the dialect and the columns of the folder's existing files. It
// fails if a result column that is already known can't fit those files. When the step runs, it checks the remaining
// columns, and the values.
func (b *stageBuilder) conformToExistingFiles(ctx context.Context, step *workpb.EncodeStep) (err error) {
	step.Existing = &workpb.ExistingFiles{Digest: b.existingOutput.SchemaDigest()}
	if err := b.adoptExistingDialect(step); err != nil {
		return err
	}

	r := infer.Request{FileOptions: source.Options{OnNote: b.addNote}, PrewarmDuckDB: b.deps.PrewarmDuckDB}
	// Only DuckDB can unify the columns of files that differ, so a worker whose SQL is off leaves the job to another.
	needsOtherWorker := b.deps.DisableSQL && b.existingOutput.HasMixedSchemas
	if (b.deps.hasSQL() || needsOtherWorker) && len(b.existingOutput.FileSchemas) > 0 {
		if err := b.ensureSQLEngine(ctx); err != nil {
			return err
		}
		r.OpenSQLPlanner = b.openSQLEngine
	}
	files, err := infer.FromExistingOutput(ctx, r, b.existingOutput)
	if err != nil {
		return format.SchemaMismatchError("they can't be read together (%v); move some away", err)
	}

	files.FillExistingSchema(ctx, step)
	if err := b.checkDoubtsFitExistingFiles(step); err != nil {
		return err
	}
	if err := b.findEmptyTextInFolder(ctx, step.GetExisting()); err != nil {
		return err
	}
	b.adoptStorageVariants(files, step.GetExisting())
	if b.spec.GetFollow() != nil && step.GetFormat() == pb.Format_FORMAT_CSV {
		allowAnyNumbers(step.GetExisting(), b.lastOutput.columns)
	}
	// Skip the check if the result's columns are unknown, or may come from a placeholder.
	if len(b.lastOutput.columns) == 0 || b.source.inferred.HasOnlyPlaceholderColumn() {
		return nil
	}

	for _, name := range step.GetPartitionBy() {
		if format.FindColumn(b.lastOutput.columns, name) == nil {
			return format.SchemaMismatchError("they are partitioned by %s, which the result lacks; select that column", name)
		}
		b.warnOfZeroPaddedPartitions(format.FindColumn(b.lastOutput.columns, name), files.PartitionValues(name))
	}
	b.warnOfTimeZoneMismatch(files)
	return format.CheckMatchesExistingFiles(step, b.lastOutput.columns, b.mayBeAllNullType)
}

// newLineageFilter returns a filter for paths within a source column, such as user.age. The filter keeps the paths from
// which the named result columns are computed. It keeps none if a stage is not a query, because code can't be traced.
func (b *stageBuilder) newLineageFilter(ctx context.Context, results []string) func(column int, paths []string) []string {
	var queries []string
	for _, s := range b.spec.GetStages() {
		queries = append(queries, s.GetSql())
	}
	if len(results) == 0 || b.sqlEngine == nil || slices.Contains(queries, "") {
		return func(int, []string) []string { return nil }
	}

	feeds := sync.OnceValue(func() func(int, ...string) bool {
		return sqlsplit.TraceResultInputs(ctx, b.sqlEngine, queries, b.sourceInputTable(b.source.columns), results)
	})
	return func(column int, paths []string) []string {
		c := b.source.columns[column]
		return slices.DeleteFunc(paths, func(path string) bool {
			if strings.Contains(c.GetName()+c.GetType(), ".") { // a dot in a name makes the path ambiguous
				return !feeds()(column)
			}
			return !feeds()(column, strings.Split(path, ".")[1:]...)
		})
	}
}

// adoptStorageVariants records how the folder's files store each column, such as text stored as categories. If all
// files use the same such variant, its name is appended to the column's type. See format.StorageVariant.
func (b *stageBuilder) adoptStorageVariants(files *infer.Input, existing *workpb.ExistingFiles) {
	for _, c := range existing.GetColumns() {
		switch variant := files.TypeFromFileMetadata(func(s *source.FileSchema) string { return s.TypeVariantByColumn[c.GetName()] }); {
		case variant == format.UnwritableVariant:
			b.addNote(note.ChangedOnWrite.New("column", c.GetName(), "change", "has categories or a unit of time in the output folder that the new files "+
				"can't get: the values are right, but Polars and pyarrow may have to read the old and the new files separately"))
		case c.GetType() == "VARCHAR", c.GetType() == textreader.TimestampTZ:
			c.Type += variant
		}
	}
}

// warnOfTimeZoneMismatch adds a note for each timestamp column whose time zone in the folder's files differs from the
// job's time zone.
func (b *stageBuilder) warnOfTimeZoneMismatch(files *infer.Input) {
	own := cmp.Or(b.spec.GetTimeZone(), "UTC")
	for _, c := range b.existingOutput.Columns {
		if c.GetType() != textreader.TimestampTZ || format.FindColumn(b.lastOutput.columns, c.GetName()) == nil {
			continue
		}
		if existing := files.TypeFromFileMetadata(func(s *source.FileSchema) string { return cmp.Or(s.TimeZoneByColumn[c.GetName()], "UTC") }); existing != "" && existing != own {
			b.addNote(note.ChangedOnWrite.New("column", c.GetName(), "change", fmt.Sprintf(
				"has the time zone %.60q in the output folder, and gets the job's (--time-zone): the instants are right, but Polars needs one zone in all files", existing)))
		}
	}
}

// warnOfZeroPaddedPartitions warns if an integer partition column has existing folders with zero-padded names, such as
// month=01. The job's own folders would be named month=1.
func (b *stageBuilder) warnOfZeroPaddedPartitions(c *workpb.Column, names []string) {
	isPadded := func(name string) bool {
		return len(name) > 1 && name[0] == '0' && strings.Trim(name, "0123456789") == ""
	}
	if at := slices.IndexFunc(names, isPadded); at >= 0 && arrow.IsInteger(textreader.ToArrowType(c.GetType()).ID()) {
		b.addNote(note.ChangedOnWrite.New("column", c.GetName(),
			"change", "has numbers, which never match a folder with leading zeros such as "+names[at]+": to write there, make it a text with lpad()"))
	}
}

// adoptExistingDialect makes a step write text in the same dialect as the folder's existing files.
func (b *stageBuilder) adoptExistingDialect(step *workpb.EncodeStep) error {
	switch csv := b.existingOutput.CSVDialect; {
	case b.existingOutput.HasJSONDocuments:
		return format.SchemaMismatchError("they are JSON documents, and Millrace writes one record on each line; convert them")
	case csv == nil:
	case len(csv.Delimiter) != 1, csv.HasQuotedFields && csv.Quote != '"', csv.LinesEndInCR:
		return format.SchemaMismatchError("Millrace writes CSV only with a delimiter of one byte, double quotes and newlines; convert them")
	default:
		step.Delimiter = uint32(csv.Delimiter[0])
		step.Escape = uint32(csv.Escape)
		step.Existing.Headerless = !csv.Header
	}
	return nil
}

// mayBeAllNullType reports whether a column of the given type might hold only NULLs. That applies to two types: the
// type of a NULL literal in a query, and the type that is guessed for an empty column of a text file.
func (p *planner) mayBeAllNullType(typ string) bool {
	hasEmpty := slices.ContainsFunc(p.inferredInputs(), func(in *input) bool { return in.inferred.HasEmptyColumnOfType(typ) })
	return hasEmpty || typ == "INTEGER" || typ == sql.NullType
}

// allowAnyNumbers lets a stream write decimal numbers to those columns of a CSV folder that so far have only integers,
// because the stream's own columns may widen. A column of type NULL accepts values of any type.
func allowAnyNumbers(existing *workpb.ExistingFiles, result []*workpb.Column) {
	for _, c := range existing.GetColumns() {
		if sqltype.IsInteger(c.GetType()) && sqltype.IsNumber(format.FindColumn(result, c.GetName()).GetType()) {
			c.Type = sql.NullType
		}
	}
}
