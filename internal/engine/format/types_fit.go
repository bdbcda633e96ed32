package format

import (
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/reader"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Misfit returns the error for a result that doesn't fit the existing files of its folder. The reason should end
// with advice.
func Misfit(reason string, args ...any) error {
	return processor.FailWith(pb.OutcomeClass_OUTCOME_CLASS_FATAL, note.OutputDiffers.New("reason", fmt.Sprintf(reason, args...)))
}

// typeMisfit returns the error for a column whose type doesn't fit. The argument cause describes a value that
// can't be converted, and may be nil.
func typeMisfit(own, theirs arrow.Field, cause error) error {
	detail := ""
	advice := "give it the folder's type with CAST or --types"
	if cause != nil {
		detail = " (" + cause.Error() + ")"
		advice = "CAST it if such values may change, copy the folder's rows to a new folder with the result's type"
	}
	wanted := FieldType(theirs)
	if cause != nil && hasOtherUnit(theirs) && wanted == FieldType(own) {
		wanted += inUnit(theirs.Type.(*arrow.TimestampType).Unit)
		advice = "round it with date_trunc()"
	}
	return Misfit("the column %.60q is %.200s in the folder, but %.200s in the result%s; %s", theirs.Name, wanted, FieldType(own), detail, advice)
}

// fitting describes how to convert records of one schema so that they match a folder's existing files. The
// converted columns have the same names, order and types as in those files.
type fitting struct {
	own, fitted *arrow.Schema
	// from has each output column's index in the records' own schema, or -1 if the records lack the column.
	from       []int
	categories []string // see EncoderOptions
	headerless bool     // the files are CSV without a header, so columns are matched by position
}

// newFitting matches the records' columns by name with the columns of the existing files. The records may lack
// columns or have new columns, but not both at once, because that is probably a mistake.
func newFitting(file pb.Format, own *arrow.Schema, o EncoderOptions) (*fitting, error) {
	fields := own.Fields()
	theirs, categories := existingFields(o.Existing)
	unmatched := map[string]int{}
	for i, name := range Distinct(own) {
		fields[i].Name = name
		unmatched[columnKey(name)] = i
	}
	f := &fitting{own: own, categories: categories}
	var fitted []arrow.Field
	var missing, added []string
	for _, field := range theirs {
		if at, ok := unmatched[columnKey(field.Name)]; ok {
			f.from, fitted = append(f.from, at), append(fitted, fittedColumn(file, fields[at], field))
			delete(unmatched, columnKey(field.Name))
		} else if needsColumn(file, field) {
			f.from = append(f.from, -1)
			fitted = append(fitted, field)
			missing = append(missing, field.Name)
		}
	}
	disjoint := len(missing) == len(fitted)
	f.headerless = disjoint && o.Existing.GetHeaderless() && len(fields) == len(theirs)
	if f.headerless {
		f.from = nil
		fitted = nil
	}
	for at, field := range fields {
		if !slices.Contains(f.from, at) {
			f.from = append(f.from, at)
			fitted = append(fitted, field)
			added = append(added, field.Name)
		}
	}
	f.fitted = arrow.NewSchema(fitted, new(own.Metadata()))
	switch {
	case f.headerless:
		return f, nil
	case disjoint:
		return nil, Misfit("they have the columns %.300s, and the result has %.300s; select the same columns",
			strings.Join(NamesOf(o.Existing.GetColumns()), ", "), strings.Join(added, ", "))
	case len(added) > 0 && len(missing) > 0:
		return nil, Misfit("the result lacks their column %.60q, and has the new column %.60q; rename it with AS, or select NULL AS %.60q",
			missing[0], added[0], missing[0])
	case len(added) > 0 && file == pb.Format_FORMAT_CSV:
		return nil, Misfit("the column %.60q is new, and readers of CSV need the same header in all files; leave it out", added[0])
	}
	for _, name := range missing {
		o.note(name, "is in the output folder, but not in the result, so it is NULL in the new rows")
	}
	for _, name := range added {
		o.note(name, "is new in the output folder: it is NULL in the earlier rows; DuckDB now needs union_by_name, and pyarrow and Polars need the full schema")
	}
	return f, nil
}

// needsColumn reports whether new files must include a column that the existing files have. JSON files may omit
// any column. A format that stores types may omit a column of type NULL, because it can't store that type.
func needsColumn(file pb.Format, f arrow.Field) bool {
	return file == pb.Format_FORMAT_CSV || file != pb.Format_FORMAT_JSON && f.Type.ID() != arrow.NULL
}

// columnKey normalizes a column's name. Two names have the same key if readers treat them as the same column.
func columnKey(name string) string { return sqlname.Fold(strings.TrimSpace(name)) }

// fittedColumn is like fittedField, but takes the file format into account. In JSON, only the kind of value must
// match. The exception is that dates and timestamps can't be mixed in a column, because readers fail on that.
func fittedColumn(file pb.Format, own, theirs arrow.Field) arrow.Field {
	mixesTimes := isLocalTime(own.Type) && isLocalTime(theirs.Type) && own.Type.ID() != theirs.Type.ID()
	if file != pb.Format_FORMAT_JSON || theirs.Type.ID() == arrow.NULL || mixesTimes {
		return fittedField(own, theirs)
	}
	if one, other := jsonKindOf(own), jsonKindOf(theirs); one == other || one == "" || other == "" {
		own.Name = theirs.Name
		return own
	}
	return theirs
}

// SameInFiles reports whether the types of the columns a and b are compatible in the given format, so that files
// with either type can share a folder.
func SameInFiles(file pb.Format, a, b *workpb.Column) bool {
	both := SchemaOf([]*workpb.Column{a, b})
	return both.Field(1).Type.ID() == arrow.NULL || FieldType(fittedColumn(file, both.Field(1), both.Field(0))) == FieldType(both.Field(1))
}

// apply converts a batch. The caller releases the result.
func (f *fitting) apply(batch arrow.RecordBatch) (_ arrow.RecordBatch, err error) {
	columns := make([]arrow.Array, len(f.from))
	for i, at := range f.from {
		if field := f.fitted.Field(i); at < 0 {
			columns[i] = nullsOf(field.Type, int(batch.NumRows()))
		} else {
			columns[i], err = convertExactly(batch.Column(at), f.own.Field(at), field)
			if err != nil {
				return nil, typeMisfit(f.own.Field(at), field, err)
			}
		}
		defer columns[i].Release()
	}
	return array.NewRecordBatch(f.fitted, columns, batch.NumRows()), nil
}

// partitionFitting returns a fitting that adapts only the partition columns. They get the names that they have in
// the existing folder, and also the types, if the folder's files record them.
func partitionFitting(own *arrow.Schema, existing *workpb.ExistingFiles) *fitting {
	f := &fitting{own: own}
	fields := own.Fields()
	for i, field := range fields {
		f.from = append(f.from, i)
		if c := Find(existing.GetPartitions(), field.Name); c.GetGuessed() {
			fields[i].Name = c.GetName()
		} else if c != nil {
			fields[i] = fittedField(field, SchemaOf([]*workpb.Column{c}).Field(0))
		}
	}
	f.fitted = arrow.NewSchema(fields, nil)
	return f
}

// FitPartitions gives a batch's partition columns the names and types that they have in the existing files. The
// caller releases the result.
func (o EncoderOptions) FitPartitions(batch arrow.RecordBatch) (arrow.RecordBatch, error) {
	if o.Existing == nil {
		batch.Retain()
		return batch, nil
	}
	return partitionFitting(batch.Schema(), o.Existing).apply(batch)
}

// NoteFolder reports a note if a value in a new folder path could make readers treat a partition column as text.
func (o EncoderOptions) NoteFolder(folders string) {
	for i, example := range o.Existing.GetExamples()[:min(len(o.Existing.GetExamples()), len(o.Existing.GetPartitions()))] {
		c := o.Existing.GetPartitions()[i]
		if !c.GetGuessed() || c.GetType() == "VARCHAR" {
			continue
		}
		value, ok := PlaceValue(processor.Part{Folders: folders}, c.GetName())
		sameKind := valueOfText(value, time.UTC).Kind == valueOfText(example, time.UTC).Kind
		if ok && (!sameKind || reader.FolderType([]string{example, value}) == "VARCHAR") {
			o.note(c.GetName(), "was "+c.GetType()+" in the names of the output's folders, but readers may take it for text with the new values")
		}
	}
}

// CheckFit returns an error if the columns can't fit a step's existing files, whatever values they hold. The
// function mayBeNull reports whether a column of a given type might hold only NULLs. Such a column fits any type.
func CheckFit(step *workpb.EncodeStep, columns []*workpb.Column, mayBeNull func(typ string) bool) error {
	existing := step.GetExisting()
	fittings := []*fitting{partitionFitting(SchemaOf(columns), existing)}
	if len(existing.GetColumns()) > 0 {
		stored := slices.DeleteFunc(slices.Clone(columns), func(c *workpb.Column) bool {
			return Find(existing.GetPartitions(), c.GetName()) != nil && Find(existing.GetColumns(), c.GetName()) == nil
		})
		f, err := newFitting(step.GetFormat(), SchemaOf(stored), OptionsOf(step, nil))
		if err != nil {
			return err
		}
		fittings = append(fittings, f)
	}
	for _, f := range fittings {
		for i, at := range f.from {
			if at >= 0 && !mayConvert(f.own.Field(at), f.fitted.Field(i)) && !mayBeNull(FieldType(f.own.Field(at))) {
				return typeMisfit(f.own.Field(at), f.fitted.Field(i), nil)
			}
		}
	}
	return nil
}

// fittingEncoder writes records with the columns of a folder's existing files. If there are no records, it writes
// nothing, because the columns of an empty result may be placeholders.
type fittingEncoder struct {
	file    pb.Format
	to      io.Writer
	options EncoderOptions
	fitting *fitting // the fitting for the last batch's schema
	encoder Encoder  // nil before the first record
}

// Write converts the rows of batch, and writes them.
func (e *fittingEncoder) Write(batch arrow.RecordBatch) (err error) {
	if batch.NumRows() == 0 {
		return nil
	}
	if e.fitting == nil || !e.fitting.own.Equal(batch.Schema()) {
		e.fitting, err = newFitting(e.file, batch.Schema(), e.options)
		if err != nil {
			return err
		}
	}
	fitted, err := e.fitting.apply(batch)
	if err != nil {
		return err
	}
	defer fitted.Release()
	for i, at := range e.fitting.from {
		if field := fitted.Schema().Field(i); at >= 0 && !formats.Of(e.file).Text {
			NoteNumbersAsText(field.Name, batch.Column(at), field, e.options.Note)
		}
	}
	if e.encoder == nil {
		o := e.options
		o.Existing = nil
		o.Header = o.Header && !e.fitting.headerless
		o.categories = e.fitting.categories
		e.encoder, err = NewEncoder(e.file, e.to, fitted.Schema(), o)
		if err != nil {
			return err
		}
	}
	return e.encoder.Write(fitted)
}

// Close ends the file.
func (e *fittingEncoder) Close() error {
	if e.encoder == nil {
		return nil
	}
	return e.encoder.Close()
}
