package source

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"regexp"
	"slices"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/parquet"
	"github.com/apache/arrow-go/v18/parquet/metadata"
	"github.com/apache/arrow-go/v18/parquet/pqarrow"
	"github.com/apache/arrow-go/v18/parquet/schema"
	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source/remoteparquet"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file reads the schemas and row counts of files that store them, such as Parquet, Arrow and Avro files. A source
// may have very many files but usually has few distinct schemas, so files with equal schemas share one FileSchema. The
// distinct schemas are then unified by column name.
//
// A Parquet file can have two schemas: the stored one, which determines how it is read, and an Arrow schema that the
// writer recorded in the metadata, which may add details such as time zones.

// FileSchema describes the columns that a group of files has in common. It is used for formats that store a schema,
// such as Parquet.
type FileSchema struct {
	// FirstFilePath is the path of the first file with this schema.
	FirstFilePath string
	// EmptyParquetFile is a Parquet file with this schema and without rows. It is nil for other formats.
	EmptyParquetFile []byte
	// Columns have DuckDB's types.
	Columns []*workpb.Column
	// LostIndexColumn names the column, if any, that stands for a pandas index whose values the files don't determine.
	LostIndexColumn string
	// MatchesDuckDBSchema is true if DuckDB is known to read the Parquet columns with the same names and types as in
	// Columns.
	MatchesDuckDBSchema bool
	// AnnotatedTypes maps column names to SQL types, for columns whose Arrow fields carry a type annotation; see
	// format.HasTypeTags.
	AnnotatedTypes map[string]string
	// PartitionColumnTypes maps the names of partition columns, which come from folder names, to the types that Millrace
	// recorded for them when it wrote the files.
	PartitionColumnTypes map[string]string
	// ChangesOnRead lists the columns whose type or name changes on reading, even if no query uses them. It maps each
	// column's name to a description of the change.
	ChangesOnRead map[string]string
	// DataLossOnRead maps a column's name to a description of the information that is lost when a query reads the column.
	// See format.ReadLossWarning.
	DataLossOnRead map[string]string
	// TimeZoneByColumn maps the names of timestamp columns to their time zones. Columns in UTC are left out.
	TimeZoneByColumn map[string]string
	// TypeVariantByColumn maps column names to the results of format.StorageVariant.
	TypeVariantByColumn map[string]string
	// MetadataKeysByColumn maps each column's name to the metadata keys that other programs have stored for it. The
	// keys of the file-level metadata are under "".
	MetadataKeysByColumn map[string][]string
}

// nullType is the type of a column that has only NULLs. If another file gives the same column a real type, that
// type is used.
const nullType = `"NULL"`

// readFileSchemas reads the columns and the row count of each file, for formats that store a schema.
func (s *sniffer) readFileSchemas() error {
	schemas := make([]*FileSchema, len(s.fragments))
	err := s.options.ForEachFragment(s.ctx, s.fragments, func(i int) error {
		f := s.fragments[i]
		if f.GetSizeBytes() == 0 {
			return InputErrorf("%s: is empty, so it is not a valid %s file", f.GetPath(), formats.Lookup(s.Format).DisplayName)
		}
		in, err := openIfUnchanged(s.ctx, f, s.options)
		if err != nil {
			return err
		}
		defer in.Close()

		// Batches read only ranges of such a file, so they can't verify a checksum of the whole.
		if s.Format == pb.Format_FORMAT_PARQUET || s.fileTraits[i].hasSeekableBlocks {
			if err := checkUncompressedMemberCRC(in, f); err != nil {
				return err
			}
		}

		read := s.readSchemaWithCodec
		switch footer, err := s.fetchRemoteFooter(f); {
		case err != nil:
			return err
		case footer != nil:
			read = func(File, int) (*FileSchema, error) { return s.readRemoteParquetSchema(in, i, footer) }
		case s.Format == pb.Format_FORMAT_PARQUET:
			read = s.readLocalParquetSchema
		}
		if err := recoverDecoderPanic(new(false), func() (err error) { schemas[i], err = read(in, i); return err }); err != nil {
			return cmp.Or(checkUnchanged(in, f), InputErrorf("%s: can't be read as %s: %w", f.GetPath(), formats.Lookup(s.Format).DisplayName, err))
		}
		schemas[i] = s.withRangeIndexColumn(i, schemas[i])
		return nil
	})
	if err != nil {
		return err
	}

	// Collect the distinct schemas. Files share pointers, so an empty FirstFilePath identifies one not yet collected.
	s.columnRangesByPath = map[string][]columnRange{}
	for i, fileSchema := range schemas {
		if ranges := s.fileTraits[i].columnRanges; ranges != nil {
			s.columnRangesByPath[s.fragments[i].GetPath()] = ranges
		}
		if fileSchema.FirstFilePath == "" {
			fileSchema.FirstFilePath = s.fragments[i].GetPath()
			s.FileSchemas = append(s.FileSchemas, fileSchema)
		}
	}
	s.unifySchemas()
	s.warnIgnoredFeatures()
	return nil
}

// unifySchemas combines the columns of all schemas into one list, matching them by name. If a column's type differs
// between schemas, the planner finds a common type later.
func (s *sniffer) unifySchemas() {
	difference := ""
	for k, fileSchema := range s.FileSchemas {
		for _, c := range fileSchema.Columns {
			switch at := columnIndex(s.Columns, c.GetName()); {
			case at < 0 || k == 0:
				s.Columns = append(s.Columns, c)
			case s.Columns[at].GetType() == nullType:
				s.Columns[at] = &workpb.Column{Name: s.Columns[at].GetName(), Type: c.GetType()}
			}
		}
		first := s.FileSchemas[0]
		difference = cmp.Or(difference, firstSchemaDifference(first, fileSchema), firstSchemaDifference(fileSchema, first))
	}

	for _, fileSchema := range s.FileSchemas {
		s.HasMixedSchemas = s.HasMixedSchemas || slices.ContainsFunc(s.Columns, func(c *workpb.Column) bool {
			at := columnIndex(fileSchema.Columns, c.GetName())
			return at < 0 || fileSchema.Columns[at].GetType() != c.GetType() || !proto.Equal(fileSchema.Columns[at].GetForm(), c.GetForm())
		})
	}
	if difference != "" && !s.source.GetUnionByName() && s.options.OnNote != nil {
		s.options.OnNote(note.UnitedFiles.New("difference", difference))
	}
}

// firstSchemaDifference describes the first column of a that is missing from b, or that has a different type there. It
// returns "" if there is no such column.
func firstSchemaDifference(a, b *FileSchema) string {
	for _, c := range a.Columns {
		at := columnIndex(b.Columns, c.GetName())
		if at < 0 {
			return fmt.Sprintf("%s has the column %q, which is NULL for %s", a.FirstFilePath, c.GetName(), b.FirstFilePath)
		}
		if theirs := b.Columns[at].GetType(); theirs != c.GetType() && theirs != nullType && c.GetType() != nullType {
			return fmt.Sprintf("the column %q is %s in %s, and %s in %s", c.GetName(), c.GetType(), a.FirstFilePath, theirs, b.FirstFilePath)
		}
	}
	return ""
}

// columnIndex returns the index of the named column, ignoring case, or -1 if there is none.
func columnIndex(columns []*workpb.Column, name string) int {
	return slices.IndexFunc(columns, func(c *workpb.Column) bool { return sqlname.Equal(c.GetName(), name) })
}

// newFileSchema returns the FileSchema of a file with the given schema. The argument recorded is the Arrow schema that
// the writing program stored in the file's metadata. The argument keys lists the keys of that metadata.
func (s *sniffer) newFileSchema(schema, recorded *arrow.Schema, keys []string) *FileSchema {
	if text, _ := recorded.Metadata().GetValue("pandas"); isDefaultPandasMetadata(text) {
		keys = slices.DeleteFunc(slices.Clone(keys), func(key string) bool { return key == "pandas" })
	}
	result := &FileSchema{
		Columns:              toDuckDBColumns(schema),
		PartitionColumnTypes: format.RecordedPartitionTypes(recorded),
		MetadataKeysByColumn: map[string][]string{"": format.ThirdPartyMetadataKeys(keys)},
		AnnotatedTypes:       map[string]string{},
		ChangesOnRead:        map[string]string{},
		DataLossOnRead:       map[string]string{},
		TimeZoneByColumn:     map[string]string{},
		TypeVariantByColumn:  map[string]string{},
	}

	for i, c := range result.Columns {
		stored := schema.Field(i)
		name := c.GetName()
		original := stored
		if i < recorded.NumFields() && recorded.Field(i).Name == stored.Name {
			original = recorded.Field(i)
		}
		c.Form = format.ExtractFieldMetadata(original, false)
		if s.Format == pb.Format_FORMAT_PARQUET {
			c.WideDecimals = format.AnyNestedField(stored, format.IsWideDecimal)
			if marked := format.RestoreTypeTags(stored, original); format.HasTypeTags(marked) {
				c.Type = format.FieldSQLType(marked)
				result.AnnotatedTypes[name] = c.GetType()
			}
		}

		// Record what reading loses or changes, so that the planner can warn about it.
		if lost := cmp.Or(format.ReadLossWarning(stored, s.Format), format.ReadLossWarning(original, s.Format)); lost != "" {
			result.DataLossOnRead[name] = lost
		}
		if read := new(schemaUnifier).normalizeType(stored.Type); !arrow.TypeEqual(read, stored.Type) && c.GetType() != "UUID" {
			result.ChangesOnRead[name] = fmt.Sprintf("has the type %.200s, and is read as %.200s", stored.Type, read)
		} else if d, ok := stored.Type.(*arrow.DictionaryType); ok && len(s.fragments) > 1 && textreader.FieldTypeTag(stored) == "" {
			result.ChangesOnRead[name] = fmt.Sprintf("has categories, and is read as %.200s where a batch has several files", d.ValueType)
		} else if name != stored.Name {
			result.ChangesOnRead[name] = fmt.Sprintf("is named %.60q in its file, but each column needs a name of its own", stored.Name)
		}

		if t, ok := original.Type.(*arrow.TimestampType); ok && t.TimeZone != "" && t.TimeZone != "UTC" {
			result.TimeZoneByColumn[name] = t.TimeZone
		}
		if variant := format.StorageVariant(stored, original, s.Format); variant != "" {
			result.TypeVariantByColumn[name] = variant
		}
		if foreign := format.ThirdPartyMetadataKeys(original.Metadata.Keys()); len(foreign) > 0 {
			result.MetadataKeysByColumn[name] = foreign
		}
	}
	return result
}

// defaultPandasDtypeRegexp matches the types that pandas would choose even without its metadata.
var defaultPandasDtypeRegexp = regexp.MustCompile(`^(object|str|bool|(u?int|float)\d+|(datetime|timedelta)64\[.*)$`)

// isDefaultPandasMetadata reports whether pandas' metadata adds nothing to the schema except a default row index.
func isDefaultPandasMetadata(metadata string) bool {
	type index struct {
		Name        string
		Start, Step int
	}
	type column struct {
		Dtype string `json:"numpy_type"`
	}
	var frame struct {
		// An index that is stored as a column appears here as a string. Decoding then fails, and the result is
		// false.
		Indexes    []index `json:"index_columns"`
		Columns    []column
		Attributes map[string]any
	}

	if json.Unmarshal([]byte(metadata), &frame) != nil || len(frame.Attributes) > 0 {
		return false
	}
	return !slices.ContainsFunc(frame.Indexes, func(i index) bool { return i != index{Step: 1} }) &&
		!slices.ContainsFunc(frame.Columns, func(c column) bool { return !defaultPandasDtypeRegexp.MatchString(c.Dtype) })
}

// internSchema returns the same *FileSchema for all files with equal descriptions. The argument stored is the file's
// schema as text, and is compared too.
func (s *sniffer) internSchema(stored string, fs *FileSchema) *FileSchema {
	description := []any{
		fs.Columns, fs.AnnotatedTypes, fs.PartitionColumnTypes, fs.DataLossOnRead, fs.ChangesOnRead,
		fs.TimeZoneByColumn, fs.TypeVariantByColumn, fs.MetadataKeysByColumn,
	}
	known, _ := s.schemaCache.LoadOrStore(fmt.Sprintf("%s%q", stored, description), fs)
	return known.(*FileSchema)
}

// readLocalParquetSchema returns the schema of the Parquet file i. It also sets the file's row count, cuts and traits.
func (s *sniffer) readLocalParquetSchema(in File, i int) (*FileSchema, error) {
	f := s.fragments[i]
	pf, metadata, err := openParquet(newSectionReader(in, f.GetSizeBytes()))
	if err != nil {
		return nil, err
	}
	s.setRowCountAndCuts(f, pf.NumRows(), rowGroupSizes(pf.MetaData()))
	summary := remoteparquet.SummarizeFooter(pf.MetaData(), f.GetSizeBytes())
	if err := s.recordParquetTraits(in, i, pf.MetaData().Schema, metadata, summary); err != nil {
		return nil, err
	}
	readSchemaOnlyFile := func() ([]byte, error) { return remoteparquet.ReadSchemaOnlyFile(in, f.GetSizeBytes()) }
	return s.internParquetSchema(f, pf.MetaData().Schema, metadata, readSchemaOnlyFile)
}

// readRemoteParquetSchema is like readLocalParquetSchema, but for an object.
func (s *sniffer) readRemoteParquetSchema(in File, i int, footer *remoteparquet.Footer) (*FileSchema, error) {
	f := s.fragments[i]
	empty := footer.SchemaOnlyFile()
	pf, metadata, err := openParquet(newSectionReader(bytes.NewReader(empty), int64(len(empty))))
	if err != nil {
		return nil, err
	}
	rows, groups := footer.RowCounts()
	s.setRowCountAndCuts(f, rows, groups)
	if err := s.recordParquetTraits(in, i, pf.MetaData().Schema, metadata, footer.Summary()); err != nil {
		return nil, err
	}
	return s.internParquetSchema(f, pf.MetaData().Schema, metadata, func() ([]byte, error) { return empty, nil })
}

// recordParquetTraits records the traits of the Parquet file i that depend on its row groups. It rejects concatenated
// files.
func (s *sniffer) recordParquetTraits(
	in File, i int, stored *schema.Schema, recorded metadata.KeyValueMetadata, summary remoteparquet.FooterSummary,
) error {
	s.fragments[i].LegacyCalendarColumns = findLegacyCalendarColumns(stored, recorded, summary)
	if len(s.fragments) <= protocol.MaxInlineFiles {
		s.fileTraits[i].columnRanges = integerColumnRanges(stored, summary)
	}
	if pandas := recorded.FindValue(pandasMetadataKey); pandas != nil {
		s.fileTraits[i].rangeIndex = parseRangeIndex(*pandas)
	}
	return format.CheckNotConcatenated(in, summary.UnreferencedBytes(), formats.Lookup(s.Format).MagicBytes)
}

// internParquetSchema returns the shared FileSchema of a Parquet file. For a new schema, it calls empty to obtain
// FileSchema.EmptyParquetFile. It also sets f.Whole.
func (s *sniffer) internParquetSchema(
	f *workpb.Fragment, schema *schema.Schema, metadata metadata.KeyValueMetadata, empty func() ([]byte, error),
) (_ *FileSchema, err error) {
	// DuckDB selects row ranges by its virtual column file_row_number. A real column with that name hides the
	// virtual column, so such a file can't be cut.
	f.Whole = schema.Root().FieldIndexByName("file_row_number") >= 0

	stored := schema.String()
	encoded := *cmp.Or(metadata.FindValue("ARROW:schema"), new(""))
	// Use a hash as the cache key to keep the keys small, because pandas records a different schema in each file.
	footerHash := sha256.Sum256(fmt.Append(nil, stored, metadata.Keys(), encoded))
	if known, ok := s.schemaCache.Load(footerHash); ok {
		return known.(*FileSchema), nil
	}

	fileSchema := s.newFileSchema(parquetToArrowSchema(schema), format.FooterArrowSchema(metadata), metadata.Keys())
	fileSchema.MatchesDuckDBSchema = isSimpleFlatSchema(schema)
	fileSchema.EmptyParquetFile, err = empty()
	if err != nil {
		return nil, err
	}
	fileSchema = s.internSchema(stored, fileSchema)
	s.schemaCache.Store(footerHash, fileSchema)
	return fileSchema, nil
}

// parquetToArrowSchema converts a Parquet schema to an Arrow schema, for comparing files with each other. It never
// refuses a file, because DuckDB decides what a query can read. If Arrow's library can't convert a column, such as
// a VARIANT, the column is treated as text.
func parquetToArrowSchema(s *schema.Schema) *arrow.Schema {
	if whole, err := pqarrow.FromParquet(s, &pqarrow.ArrowReadProperties{}, nil); err == nil {
		return whole
	}

	fields := make([]arrow.Field, s.Root().NumFields())
	for i := range fields {
		node := s.Root().Field(i)
		fields[i] = arrow.Field{Name: node.Name(), Type: arrow.BinaryTypes.String, Nullable: true}
		root := schema.MustGroup(schema.NewGroupNode("", parquet.Repetitions.Required, schema.FieldList{node}, -1))
		if alone, err := pqarrow.FromParquet(schema.NewSchema(root), &pqarrow.ArrowReadProperties{}, nil); err == nil {
			fields[i] = alone.Field(0)
		}
	}
	return arrow.NewSchema(fields, nil)
}

// isSimpleFlatSchema reports whether a Parquet schema has only distinct names and the most common flat types.
func isSimpleFlatSchema(s *schema.Schema) bool {
	seen := map[string]bool{"": true}
	for i := range s.Root().NumFields() {
		field, isSimple := s.Root().Field(i).(*schema.PrimitiveNode)
		if !isSimple || field.RepetitionType() == parquet.Repetitions.Repeated || seen[sqlname.FoldCase(field.Name())] {
			return false
		}
		seen[sqlname.FoldCase(field.Name())] = true
		switch t := field.LogicalType().(type) {
		case schema.StringLogicalType, schema.DateLogicalType, schema.IntLogicalType:
		case schema.DecimalLogicalType:
			isSimple = t.Precision() <= maxDecimalDigits
		default:
			isSimple = t.IsNone() && slices.Contains(simpleParquetTypes, field.PhysicalType())
		}
		if !isSimple {
			return false
		}
	}
	return s.NumColumns() > 0
}

// maxDecimalDigits is the precision of DuckDB's widest DECIMAL.
const maxDecimalDigits = 38

var simpleParquetTypes = []parquet.Type{
	parquet.Types.Boolean, parquet.Types.Int32, parquet.Types.Int64, parquet.Types.Float, parquet.Types.Double,
}

// maxRowGroupCuts limits the total number of cuts in all Parquet files of a table, because the cuts are stored in
// the plan.
const maxRowGroupCuts = 8192

// setRowCountAndCuts sets a file's number of rows, and adds cuts at the boundaries of its row groups. The argument
// groups holds the size of each row group.
func (s *sniffer) setRowCountAndCuts(f *workpb.Fragment, rows int64, groups []int64) {
	SetRowCount(f, rows)
	f.Cuts = rowGroupCuts(f, groups, s.totalBytes, processor.NoDeletedRows{})
}

// rowGroupCuts returns the positions at which a file's row groups begin. Deleted rows have no position. If there
// are too many row groups, only evenly spaced boundaries get a cut. The files share maxRowGroupCuts by their sizes,
// because a cheap step is cut nowhere else: a large file among many small ones must not become one batch.
func rowGroupCuts(f *workpb.Fragment, groups []int64, tableBytes int64, deleted processor.DeletedRows) (cuts []int64) {
	share := float64(f.GetSizeBytes()) / float64(max(tableBytes, f.GetSizeBytes(), 1))
	// The file may have share*maxRowGroupCuts cuts, so cut at every step-th row group.
	step := len(groups)/(int(share*maxRowGroupCuts)+1) + 1
	var row, last int64
	for i, size := range groups {
		if i%step == 0 && row > 0 {
			at := row - deleted.Rank(row-1)
			if last < at && at < f.GetRecords() {
				cuts = append(cuts, at)
				last = at
			}
		}
		row += size
	}
	return cuts
}

// rowGroupSizes returns the number of rows in each row group of a file.
func rowGroupSizes(footer *metadata.FileMetaData) (groups []int64) {
	for _, group := range footer.RowGroups {
		groups = append(groups, group.NumRows)
	}
	return groups
}

// SetRowCount makes each of a fragment's n rows a position. The number is -1 if it is unknown.
func SetRowCount(f *workpb.Fragment, n int64) {
	f.Unit = workpb.Unit_UNIT_ROWS
	f.Extent = max(n, 1)
	f.Records = n
}

// readSchemaWithCodec returns the schema of a file that a codec reads, and sets cuts between its blocks. A file without
// blocks stays whole.
func (s *sniffer) readSchemaWithCodec(in File, i int) (*FileSchema, error) {
	f := s.fragments[i]
	f.Whole = !s.fileTraits[i].hasSeekableBlocks || f.GetCompression() != pb.Compression_COMPRESSION_NONE
	if f.Whole {
		r, in, err := openWithCodec(s.ctx, s.Format, f, s.options)
		if err != nil {
			return nil, err
		}
		defer in.Close()
		defer r.Release()
		return s.internArrowSchema(i, r.Schema()), countRowsForRangeIndex(f, r)
	}

	blocks, err := format.LookupCodec(s.Format).OpenBlocks(newSectionReader(in, f.GetSizeBytes()))
	if err != nil {
		return nil, err
	}

	at := int64(0)
	for _, n := range blocks.RowCounts {
		if at > 0 && n > 0 {
			f.Cuts = append(f.Cuts, at)
		}
		at += n
	}
	SetRowCount(f, at)
	f.Whole = len(f.Cuts) == 0
	return s.internArrowSchema(i, blocks.Schema), nil
}

func (s *sniffer) internArrowSchema(i int, schema *arrow.Schema) *FileSchema {
	s.fileTraits[i].recordIgnoredFeatures(schema)
	s.fileTraits[i].rangeIndex = rangeIndexInSchema(schema)
	s.fragments[i].LegacyCalendarColumns = findLegacyCalendarFields(schema)
	return s.internSchema(fmt.Sprint(toDuckDBColumns(schema)), s.newFileSchema(schema, schema, schema.Metadata().Keys()))
}

// toDuckDBColumns returns the columns of a schema, with the names and types that DuckDB gives them.
func toDuckDBColumns(schema *arrow.Schema) []*workpb.Column {
	columns := make([]*workpb.Column, schema.NumFields())
	for i, name := range format.UniqueColumnNames(schema) {
		columns[i] = &workpb.Column{Name: name, Type: format.FieldSQLType(schema.Field(i))}
	}
	return columns
}
