package planner

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/describe"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/planner/derive"
	"github.com/millrace/millrace/internal/engine/processors/sql"
	"github.com/millrace/millrace/internal/engine/reader"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// fitTo makes an encoding step write the dialect and the columns of the folder's existing files. It fails if a
// result column that is already known can't fit those files. When the step runs, it checks the remaining columns,
// and the values.
func (b *builder) fitTo(ctx context.Context, step *workpb.EncodeStep) (err error) {
	step.Existing = &workpb.ExistingFiles{Digest: b.held.Digest()}
	if err := b.takeDialect(step); err != nil {
		return err
	}
	r := describe.Request{Files: source.Options{Note: b.addNote}, Warm: b.deps.Warm}
	if b.deps.hasSQL() && len(b.held.Shapes) > 0 {
		if err := b.startSQL(ctx); err != nil {
			return err
		}
		r.SQL = b.engine
	}
	files, err := describe.Held(ctx, r, b.held)
	if err != nil {
		return format.Misfit("they can't be read together (%v); move some away", err)
	}
	files.FillExisting(ctx, step)
	b.takeVariants(files, step.GetExisting())
	// Skip the check if the input is an empty CSV, because its columns are only placeholders.
	noLines := b.source.described.IsBlank()
	if len(b.flow.columns) == 0 || noLines {
		return nil
	}
	for _, name := range step.GetPartitionBy() {
		if format.Find(b.flow.columns, name) == nil {
			return format.Misfit("they are partitioned by %s, which the result lacks; select that column", name)
		}
		b.notePadding(format.Find(b.flow.columns, name), files.FolderValues(name))
	}
	b.noteZones(files)
	return format.CheckFit(step, b.flow.columns, b.mayBeNull)
}

// noteUntyped warns if an incremental job stores columns or nested fields as text because they have no values, since a
// later run can't change the stored type. It also reports the nested fields whose numbers are read as text for that
// reason. Other numbers are converted, and reported, when they are written.
func (b *builder) noteUntyped(ctx context.Context) {
	storesTypes := b.plan.GetFileEncoding() != nil && !formats.Of(b.plan.GetFileEncoding().GetFormat()).Text
	if b.increment == nil || b.source.described == nil || !storesTypes || b.bookmark.GetReplacesResult() {
		return
	}
	var empty, types, text, newText []string
	for _, c := range b.plan.GetResultColumns() {
		u := b.source.described.Untyped(c, b.plan.GetFileEncoding().GetExisting().GetColumns())
		for _, path := range u.Numbers {
			b.addNote(note.NumbersAsText.New("column", path))
		}
		// An existing lake table gains a column only once that has values, except for a list.
		hasName := func(f *workpb.LakeField) bool { return sqlname.Equal(f.GetName(), c.GetName()) }
		isInTable := b.tableGivesColumns() && slices.ContainsFunc(b.plan.GetOutputTable().GetColumns(), hasName)
		isNewList := strings.HasSuffix(c.GetType(), "[]") && !isInTable
		if len(u.Empty) > 0 && (isNewList || !b.tableGivesColumns()) {
			empty = append(empty, u.Empty...)
			types = append(types, reader.FieldName(c.GetName())+" "+u.Example)
		}
		if strings.Contains(c.GetType(), "VARCHAR") {
			text = append(text, c.GetName())
			if !isInTable && format.Find(b.plan.GetFileEncoding().GetExisting().GetColumns(), c.GetName()) == nil {
				newText = append(newText, c.GetName())
			}
		}
	}
	// The remaining input columns may reach the output under another name, or as part of an expression.
	inText := b.pathsFeeding(ctx, text)
	inNewText := b.pathsFeeding(ctx, newText)
	for i, c := range b.source.columns {
		if format.Find(b.plan.GetResultColumns(), c.GetName()).GetType() == c.GetType() {
			continue
		}
		u := b.source.described.Untyped(c, nil)
		for _, path := range inText(i, u.Numbers) {
			b.addNote(note.NumbersAsText.New("column", path))
		}
		if paths := inNewText(i, u.Empty); len(paths) > 0 {
			empty = append(empty, paths...)
			types = append(types, reader.FieldName(c.GetName())+" "+u.Example)
		}
	}
	if len(empty) > 0 {
		b.addNote(note.EmptyAsText.New("columns", note.List(empty), "types", strings.Join(types, ", ")))
	}
}

// pathsFeeding returns a filter for paths within a source column, such as user.age. The filter keeps the paths from
// which the named result columns are computed. It keeps none if a stage is not a query, because code can't be traced.
func (b *builder) pathsFeeding(ctx context.Context, results []string) func(column int, paths []string) []string {
	var queries []string
	for _, s := range b.spec.GetStages() {
		queries = append(queries, s.GetSql())
	}
	if len(results) == 0 || b.queries == nil || slices.Contains(queries, "") {
		return func(int, []string) []string { return nil }
	}
	feeds := sync.OnceValue(func() func(int, ...string) bool {
		return derive.Feeds(ctx, b.queries, queries, b.sourceTable(b.source.columns), results)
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

// takeVariants records how the folder's files store each column, such as text stored as categories. If all files
// use the same such variant, its name is appended to the column's type. See format.VariantOf.
func (b *builder) takeVariants(files *describe.Input, existing *workpb.ExistingFiles) {
	for _, c := range existing.GetColumns() {
		switch variant := files.Recorded(func(s *source.Shape) string { return s.Variants[c.GetName()] }); {
		case variant == format.OtherVariant:
			b.addNote(note.ChangedOnWrite.New("column", c.GetName(), "change", "has categories or a unit of time in the output folder that the new files "+
				"can't get: the values are right, but Polars and pyarrow may have to read the old and the new files separately"))
		case c.GetType() == "VARCHAR", c.GetType() == reader.TimestampTZ:
			c.Type += variant
		}
	}
}

// noteZones adds a note for each timestamp column whose time zone in the folder's files differs from the job's
// time zone.
func (b *builder) noteZones(files *describe.Input) {
	own := cmp.Or(b.spec.GetTimeZone(), "UTC")
	for _, c := range b.held.Columns {
		if c.GetType() != reader.TimestampTZ || format.Find(b.flow.columns, c.GetName()) == nil {
			continue
		}
		if theirs := files.Recorded(func(s *source.Shape) string { return cmp.Or(s.Zones[c.GetName()], "UTC") }); theirs != "" && theirs != own {
			b.addNote(note.ChangedOnWrite.New("column", c.GetName(), "change", fmt.Sprintf(
				"has the time zone %.60q in the output folder, and gets the job's (--time-zone): the instants are right, but Polars needs one zone in all files", theirs)))
		}
	}
}

// notePadding warns if an integer partition column has existing folders with zero-padded names, such as month=01.
// The job's own folders would be named month=1.
func (b *builder) notePadding(c *workpb.Column, names []string) {
	isPadded := func(name string) bool {
		return len(name) > 1 && name[0] == '0' && strings.Trim(name, "0123456789") == ""
	}
	if at := slices.IndexFunc(names, isPadded); at >= 0 && arrow.IsInteger(reader.TypeOf(c.GetType()).ID()) {
		b.addNote(note.ChangedOnWrite.New("column", c.GetName(),
			"change", "has numbers, which never match a folder with leading zeros such as "+names[at]+": to write there, make it a text with lpad()"))
	}
}

// takeDialect makes a step write text in the same dialect as the folder's existing files.
func (b *builder) takeDialect(step *workpb.EncodeStep) error {
	switch csv := b.held.CSV; {
	case b.held.Documents:
		return format.Misfit("they are JSON documents, and Millrace writes one record on each line; convert them")
	case csv == nil:
	case len(csv.Delimiter) != 1, csv.Quoted && csv.Quote != '"', csv.CarriageReturn:
		return format.Misfit("Millrace writes CSV only with a delimiter of one byte, double quotes and newlines; convert them")
	default:
		step.Delimiter = uint32(csv.Delimiter[0])
		step.Escape = uint32(csv.Escape)
		step.Existing.Headerless = !csv.Header
	}
	return nil
}

// mayBeNull reports whether a column of the given type might hold only NULLs. That applies to two types: the type
// of a NULL literal in a query, and the type that is guessed for an empty column of a text file.
func (p *planner) mayBeNull(typ string) bool {
	hasEmpty := slices.ContainsFunc(p.describedInputs(), func(in *input) bool { return in.described.HasEmpty(typ) })
	return hasEmpty || typ == "INTEGER" || typ == sql.NoType
}
