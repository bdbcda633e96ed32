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
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// When a job adds files to a folder that already has some, readers must be able to read all the files as one table.
// This file therefore conforms the new records to the existing files: it matches the columns by name, puts them in the
// existing order, and converts them to the existing types (see types_lossless.go).
//
// CheckMatchesExistingFiles detects during planning the mismatches that follow from the types alone. The others depend
// on the values, so conformingEncoder detects them while it writes.

// SchemaMismatchError returns the error for a result that doesn't fit the existing files of its folder. The reason
// should end with advice.
func SchemaMismatchError(reason string, args ...any) error {
	return processor.FailWithNote(pb.OutcomeClass_OUTCOME_CLASS_FATAL, note.OutputDiffers.New("reason", fmt.Sprintf(reason, args...)))
}

// typeMismatchError returns the error for a column whose type doesn't fit. The argument cause describes a value that
// can't be converted, and may be nil.
func typeMismatchError(incoming, existing arrow.Field, cause error) error {
	detail := ""
	advice := "give it the folder's type with CAST or --types"
	if cause != nil {
		detail = " (" + cause.Error() + ")"
		advice = "CAST it if such values may change, copy the folder's rows to a new folder with the result's type"
	}

	wanted := FieldSQLType(existing)
	if cause != nil && isNonMicroTimestampTZ(existing) && wanted == FieldSQLType(incoming) {
		wanted += timeUnitVariant(existing.Type.(*arrow.TimestampType).Unit)
		advice = "round it with date_trunc()"
	}
	return SchemaMismatchError("the column %.60q is %.200s in the folder, but %.200s in the result%s; %s",
		existing.Name, wanted, FieldSQLType(incoming), detail, advice)
}

// schemaConformer describes how to convert records of one schema so that they match a folder's existing files. The
// converted columns have the same names, order and types as in those files.
type schemaConformer struct {
	inputSchema, outputSchema *arrow.Schema
	// inputIndexes has each output column's index in the records' own schema, or -1 if the records lack the column.
	inputIndexes       []int
	categoricalColumns []string // see EncoderOptions
	isHeaderlessCSV    bool     // the files are CSV without a header, so columns are matched by position
}

// newSchemaConformer matches the records' columns by name with the columns of the existing files. The records may lack
// columns or have new columns, but not both at once, because that is probably a mistake.
func newSchemaConformer(file pb.Format, incoming *arrow.Schema, o EncoderOptions) (*schemaConformer, error) {
	fields := incoming.Fields()
	existing, categories := existingFields(o.ExistingFiles)
	unmatched := map[string]int{}
	for i, name := range UniqueColumnNames(incoming) {
		fields[i].Name = name
		unmatched[normalizeColumnName(name)] = i
	}

	sc := &schemaConformer{inputSchema: incoming, categoricalColumns: categories}

	// Take the existing columns in their order. A required column that the records lack is filled with NULL.
	var outputFields []arrow.Field
	var missing, added []string
	for _, field := range existing {
		if at, ok := unmatched[normalizeColumnName(field.Name)]; ok {
			sc.inputIndexes = append(sc.inputIndexes, at)
			outputFields = append(outputFields, conformFieldForFormat(file, fields[at], field))
			delete(unmatched, normalizeColumnName(field.Name))
		} else if isColumnRequired(file, field) {
			sc.inputIndexes = append(sc.inputIndexes, -1)
			outputFields = append(outputFields, field)
			missing = append(missing, field.Name)
		}
	}

	// CSV files without a header have no names to match, so the records keep their own columns.
	sharesNoColumn := len(missing) == len(outputFields)
	sc.isHeaderlessCSV = sharesNoColumn && o.ExistingFiles.GetHeaderless() && len(fields) == len(existing)
	if sc.isHeaderlessCSV {
		sc.inputIndexes = nil
		outputFields = nil
	}

	// Append the new columns.
	for at, field := range fields {
		if !slices.Contains(sc.inputIndexes, at) {
			sc.inputIndexes = append(sc.inputIndexes, at)
			outputFields = append(outputFields, field)
			added = append(added, field.Name)
		}
	}
	sc.outputSchema = arrow.NewSchema(outputFields, new(incoming.Metadata()))

	switch {
	case sc.isHeaderlessCSV:
		return sc, nil
	case sharesNoColumn:
		return nil, SchemaMismatchError("they have the columns %.300s, and the result has %.300s; select the same columns",
			strings.Join(ColumnNames(o.ExistingFiles.GetColumns()), ", "), strings.Join(added, ", "))
	case len(added) > 0 && len(missing) > 0:
		return nil, SchemaMismatchError("the result lacks their column %.60q, and has the new column %.60q; rename it with AS, or select NULL AS %.60q",
			missing[0], added[0], missing[0])
	case len(added) > 0 && file == pb.Format_FORMAT_CSV:
		return nil, SchemaMismatchError("the column %.60q is new, and readers of CSV need the same header in all files; leave it out", added[0])
	}

	for _, name := range missing {
		o.warnColumnChanged(name, "is in the output folder, but not in the result, so it is NULL in the new rows")
	}
	for _, name := range added {
		o.warnColumnChanged(name, "is new in the output folder: it is NULL in the earlier rows; DuckDB now needs union_by_name, and pyarrow and Polars need the full schema")
	}
	return sc, nil
}

// isColumnRequired reports whether new files must include a column that the existing files have. JSON files may omit
// any column. A format that stores types may omit a column of type NULL, because it can't store that type.
func isColumnRequired(file pb.Format, f arrow.Field) bool {
	return file == pb.Format_FORMAT_CSV || file != pb.Format_FORMAT_JSON && f.Type.ID() != arrow.NULL
}

// normalizeColumnName returns the same string for all names that readers treat as the same column.
func normalizeColumnName(name string) string { return sqlname.FoldCase(strings.TrimSpace(name)) }

// conformFieldForFormat is like conformField, but takes the file format into account. In JSON, only the kind of value
// must match. The exception is that dates and timestamps can't be mixed in a column, because readers fail on that.
func conformFieldForFormat(file pb.Format, incoming, existing arrow.Field) arrow.Field {
	mixesTimes := isZonelessDateOrTimestamp(incoming.Type) && isZonelessDateOrTimestamp(existing.Type) &&
		incoming.Type.ID() != existing.Type.ID()
	if file != pb.Format_FORMAT_JSON || existing.Type.ID() == arrow.NULL || mixesTimes {
		return conformField(incoming, existing)
	}
	if one, other := jsonValueKind(incoming), jsonValueKind(existing); one == other || one == "" || other == "" {
		incoming.Name = existing.Name
		return incoming
	}
	return existing
}

// AreTypesCompatible reports whether the types of the columns a and b are compatible in the given format, so that files
// with either type can share a folder.
func AreTypesCompatible(file pb.Format, a, b *workpb.Column) bool {
	both := ToArrowSchema([]*workpb.Column{a, b})
	existing, incoming := both.Field(0), both.Field(1)
	return incoming.Type.ID() == arrow.NULL || FieldSQLType(conformFieldForFormat(file, incoming, existing)) == FieldSQLType(incoming)
}

// conformBatch converts a batch. The caller releases the result.
func (sc *schemaConformer) conformBatch(batch arrow.RecordBatch) (_ arrow.RecordBatch, err error) {
	columns := make([]arrow.Array, len(sc.inputIndexes))
	for i, at := range sc.inputIndexes {
		if field := sc.outputSchema.Field(i); at < 0 {
			columns[i] = newNullArray(field.Type, int(batch.NumRows()))
		} else {
			columns[i], err = convertLosslessly(batch.Column(at), sc.inputSchema.Field(at), field)
			if err != nil {
				return nil, typeMismatchError(sc.inputSchema.Field(at), field, err)
			}
		}
		defer columns[i].Release()
	}
	return array.NewRecordBatch(sc.outputSchema, columns, batch.NumRows()), nil
}

// newPartitionConformer returns a conformer that adapts only the partition columns. They get the names that they have
// in the existing folder, and also the types, if the folder's files record them.
func newPartitionConformer(incoming *arrow.Schema, existing *workpb.ExistingFiles) *schemaConformer {
	sc := &schemaConformer{inputSchema: incoming}
	fields := incoming.Fields()
	for i, field := range fields {
		sc.inputIndexes = append(sc.inputIndexes, i)
		if c := FindColumn(existing.GetPartitions(), field.Name); c.GetGuessed() {
			fields[i].Name = c.GetName()
		} else if c != nil {
			fields[i] = conformField(field, ToArrowSchema([]*workpb.Column{c}).Field(0))
		}
	}
	sc.outputSchema = arrow.NewSchema(fields, nil)
	return sc
}

// ConformPartitionColumns gives a batch's partition columns the names and types that they have in the existing files.
// The caller releases the result.
func (o EncoderOptions) ConformPartitionColumns(batch arrow.RecordBatch) (arrow.RecordBatch, error) {
	if o.ExistingFiles == nil {
		batch.Retain()
		return batch, nil
	}
	return newPartitionConformer(batch.Schema(), o.ExistingFiles).conformBatch(batch)
}

// WarnIfPartitionBecomesText reports a note if a value in a new folder path could make readers treat a partition column
// as text.
func (o EncoderOptions) WarnIfPartitionBecomesText(folders string) {
	examples, partitions := o.ExistingFiles.GetExamples(), o.ExistingFiles.GetPartitions()
	for i, example := range examples[:min(len(examples), len(partitions))] {
		c := partitions[i]
		if !c.GetGuessed() || c.GetType() == "VARCHAR" {
			continue
		}

		value, ok := ColumnValueFromPath(processor.Part{HivePartitionPath: folders}, c.GetName())
		sameKind := canonicalizeValue(value, time.UTC).Kind == canonicalizeValue(example, time.UTC).Kind
		if ok && (!sameKind || textreader.InferPartitionType([]string{example, value}) == "VARCHAR") {
			o.warnColumnChanged(c.GetName(), "was "+c.GetType()+" in the names of the output's folders, but readers may take it for text with the new values")
		}
	}
}

// CheckMatchesExistingFiles returns an error if the columns can't fit a step's existing files, whatever values they
// hold. The function mayBeNull reports whether a column of a given type might hold only NULLs. Such a column fits any
// type.
func CheckMatchesExistingFiles(step *workpb.EncodeStep, columns []*workpb.Column, mayBeNull func(typ string) bool) error {
	existing := step.GetExisting()
	conformers := []*schemaConformer{newPartitionConformer(ToArrowSchema(columns), existing)}
	if len(existing.GetColumns()) > 0 {
		// Leave out the partition columns that appear only in folder names.
		stored := slices.DeleteFunc(slices.Clone(columns), func(c *workpb.Column) bool {
			return FindColumn(existing.GetPartitions(), c.GetName()) != nil && FindColumn(existing.GetColumns(), c.GetName()) == nil
		})
		sc, err := newSchemaConformer(step.GetFormat(), ToArrowSchema(stored), OptionsForStep(step, nil))
		if err != nil {
			return err
		}
		conformers = append(conformers, sc)
	}

	for _, sc := range conformers {
		for i, at := range sc.inputIndexes {
			if at < 0 {
				continue
			}
			from, to := sc.inputSchema.Field(at), sc.outputSchema.Field(i)
			if !mayConvertLosslessly(from, to) && !mayBeNull(FieldSQLType(from)) {
				return typeMismatchError(from, to, nil)
			}
		}
	}
	return nil
}

// conformingEncoder writes records with the columns of a folder's existing files. If there are no records, it writes
// nothing, because the columns of an empty result may be placeholders.
type conformingEncoder struct {
	fileFormat pb.Format
	output     io.Writer
	options    EncoderOptions
	conformer  *schemaConformer // for the last batch's schema
	encoder    Encoder          // nil before the first record
}

// Write converts the rows of batch, and writes them.
func (e *conformingEncoder) Write(batch arrow.RecordBatch) (err error) {
	if batch.NumRows() == 0 {
		return nil
	}

	if e.conformer == nil || !e.conformer.inputSchema.Equal(batch.Schema()) {
		e.conformer, err = newSchemaConformer(e.fileFormat, batch.Schema(), e.options)
		if err != nil {
			return err
		}
	}

	if err := CheckFitsEmptyText(batch, e.options.ExistingFiles.GetEmptyText()); err != nil {
		return err
	}
	conformed, err := e.conformer.conformBatch(batch)
	if err != nil {
		return err
	}
	defer conformed.Release()

	// The first batch determines the file's schema. Without ExistingFiles, NewEncoder returns the format's own encoder.
	if e.encoder == nil {
		o := e.options
		o.ExistingFiles = nil
		o.WriteHeader = o.WriteHeader && !e.conformer.isHeaderlessCSV
		o.categoricalColumns = e.conformer.categoricalColumns
		e.encoder, err = NewEncoder(e.fileFormat, e.output, conformed.Schema(), o)
		if err != nil {
			return err
		}
	}
	return e.encoder.Write(conformed)
}

// Close ends the file.
func (e *conformingEncoder) Close() error {
	if e.encoder == nil {
		return nil
	}
	return e.encoder.Close()
}
