package source

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io/fs"
	"math"
	"slices"
	"sort"
	"sync"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"
	"github.com/apache/arrow-go/v18/parquet/schema"
	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/drivers"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source/remoteparquet"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file reads the data files of a Delta or Iceberg table, some of whose rows may be marked as deleted.
//
// The positions of such a file count only the rows that are not deleted. For example, if row 1 of four rows is deleted,
// the positions 0, 1 and 2 refer to the physical rows 0, 2 and 3. As a result, batches, counts and bad records need no
// special handling of deletes, and only the code in this file deals with physical row numbers.

// FillLakeRowCounts fills in the number of records for each fragment of a table whose count is not in the table's
// log. To do so, it reads Iceberg's positional deletes, and the footers of files that have no statistics.
func FillLakeRowCounts(ctx context.Context, fragments []*workpb.Fragment, o Options) error {
	return o.ForEachFragment(ctx, fragments, func(i int) (err error) {
		f := fragments[i]
		if f.GetLake() == nil || f.GetRecords() >= 0 {
			return nil
		}

		if f.GetLake().GetRows() < 0 {
			footer, err := o.readLakeFooter(ctx, f, "")
			if err != nil {
				return err
			}
			f.Lake.Rows = footer.rowCount
		}
		deleted, err := o.readDeletedRows(ctx, f)
		if err != nil {
			return err
		}
		SetRowCount(f, f.GetLake().GetRows()-deleted.Count())
		return nil
	})
}

// A table's log doesn't list row groups, and a footer costs a request. So planning reads a footer only if the file
// has at least minFileBytesToCut, and at least 1/maxLakeFilesToCut of the table's bytes. Any other file is small
// enough to count as one row group.
const minFileBytesToCut, maxLakeFilesToCut = 1 << 20, 256

// CutAtRowGroups adds cuts at the row groups of a table's large files. FillLakeRowCounts must have counted their rows.
// A file that can't be read gets no cuts: the job may never need it, and otherwise its batch reports the error.
func CutAtRowGroups(ctx context.Context, fragments []*workpb.Fragment, o Options) error {
	tableBytes := TotalBytes(fragments)
	return o.ForEachFragment(ctx, fragments, func(i int) error {
		f := fragments[i]
		if f.GetSizeBytes() < max(minFileBytesToCut, tableBytes/maxLakeFilesToCut) {
			return nil
		}

		footer, err := o.readLakeFooter(ctx, f, "")
		if err != nil || len(footer.rowGroupSizes) < 2 {
			return ctx.Err()
		}
		if deleted, err := o.readDeletedRows(ctx, f); err == nil {
			f.Cuts = rowGroupCuts(f, footer.rowGroupSizes, tableBytes, deleted)
		}
		return ctx.Err()
	})
}

// lakeFileFooter holds the facts that are read from the Parquet footer of a table's file.
type lakeFileFooter struct {
	schema                *schema.Schema
	rowCount              int64
	rowGroupSizes         []int64  // the rows in each row group
	legacyCalendarColumns []string // see findLegacyCalendarColumns
}

// readLakeFooter reads the footer of a table's file.
func (o Options) readLakeFooter(ctx context.Context, f *workpb.Fragment, tableID string) (footer lakeFileFooter, err error) {
	in, err := openIfUnchanged(ctx, f, o)
	if err != nil {
		return footer, err
	}
	defer in.Close()

	// For a remote file, parse a small stand-in that has only the schema, and take the counts from the fetched footer.
	content := newSectionReader(in, f.GetSizeBytes())
	var remote *remoteparquet.Footer
	if o.isRemote(f) {
		object, err := o.toProcessorObject(f, tableID)
		if err != nil {
			return footer, err
		}
		remote, err = remoteparquet.ReadFooter(ctx, object)
		if err != nil {
			return footer, err
		}
		empty := remote.SchemaOnlyFile()
		content = newSectionReader(bytes.NewReader(empty), int64(len(empty)))
	}

	err = recoverDecoderPanic(new(false), func() error {
		pf, recorded, err := openParquet(content)
		if err != nil {
			return err
		}
		footer = lakeFileFooter{schema: pf.MetaData().Schema, rowCount: pf.NumRows(), rowGroupSizes: rowGroupSizes(pf.MetaData())}
		summary := remoteparquet.SummarizeFooter(pf.MetaData(), content.Size())
		if remote != nil {
			footer.rowCount, footer.rowGroupSizes = remote.RowCounts()
			summary = remote.Summary()
		}
		footer.legacyCalendarColumns = findLegacyCalendarColumns(footer.schema, recorded, summary)
		return nil
	})

	if err != nil {
		err = processor.Fatal("%s: can't be read as Parquet: %v", f.GetPath(), err)
	}
	return footer, err
}

// maxRowsWithDeletes is the maximum number of rows in a file that has deleted rows. The limit exists because the
// query receives a bitmap with one bit per row.
const maxRowsWithDeletes = math.MaxInt32

// DeletedRowsReader returns the union of a file's lists of deleted rows. With an error, it returns the list that it
// failed to read.
type DeletedRowsReader func(context.Context, *dataroots.Roots, []*workpb.LakeDeletes) (processor.DeletedRows, *workpb.LakeDeletes, error)

var deletedRowsReader DeletedRowsReader

// RegisterDeletedRowsReader sets the reader of all lists of deleted rows. The connector that lists tables calls it from
// its init function.
func RegisterDeletedRowsReader(read DeletedRowsReader) { deletedRowsReader = read }

// readDeletedRows returns the row numbers of a file's deleted rows.
func (o Options) readDeletedRows(ctx context.Context, f *workpb.Fragment) (processor.DeletedRows, error) {
	lists := f.GetLake().GetDeletes()
	if len(lists) == 0 {
		return processor.NoDeletedRows{}, nil
	}
	if err := drivers.Lakehouse.CheckLinked(); err != nil {
		return nil, err
	}
	all, failedList, err := deletedRowsReader(ctx, o.Roots, lists)
	if err != nil {
		return nil, cmp.Or(ctx.Err(), wrapDeleteFileError(ctx, f, failedList, err))
	}

	switch rows := f.GetLake().GetRows(); {
	case all.Count() == 0:
	case all.Max() >= uint64(rows):
		return nil, corruptTableError(f, "its row %d is deleted, but it has only %d rows", all.Max(), rows)
	case rows > maxRowsWithDeletes:
		return nil, processor.Fatal("%s: has deleted rows, and more than %d rows: rewrite the table into smaller files", f.GetPath(), maxRowsWithDeletes)
	}
	return all, nil
}

// wrapDeleteFileError returns the failure to report when the list of a file's deleted rows can't be read.
func wrapDeleteFileError(ctx context.Context, f *workpb.Fragment, d *workpb.LakeDeletes, err error) error {
	deleteFile := &workpb.Fragment{Path: d.GetPath(), Name: d.GetPath(), Lake: f.GetLake()}
	switch {
	case AsRequestFailure(err) != nil:
		return recordObjectReadError(ctx, deleteFile, err)
	case isOutsideDataRoots(err), errors.Is(err, fs.ErrNotExist), errors.Is(err, fs.ErrPermission):
		return wrapOpenError(deleteFile, err)
	}
	return processor.Fatal("%s: its deleted rows can't be read: %v", f.GetPath(), err)
}

// corruptTableError returns the failure for a file that contradicts its table's log.
func corruptTableError(f *workpb.Fragment, format string, args ...any) error {
	return processor.Fatal("%s: doesn't fit the table's log, so the table is damaged: %s", f.GetPath(), fmt.Sprintf(format, args...))
}

// lakeTable describes the Delta or Iceberg table whose files a Reader reads.
type lakeTable struct {
	*workpb.LakeSchema
	schemaHash func() [sha256.Size]byte
}

func newLakeTable(s *workpb.LakeSchema) lakeTable {
	return lakeTable{s, sync.OnceValue(func() [sha256.Size]byte { return hashMessage(s) })}
}

func hashMessage(m proto.Message) [sha256.Size]byte {
	encoded, _ := proto.MarshalOptions{Deterministic: true}.Marshal(m) // can't fail: m was decoded from a message
	return sha256.Sum256(encoded)
}

// These caches hold Parquet footers and lists of deleted rows. Without them, every batch that reads a file, or
// joins a table, would read this data again.
var (
	lakeFileCache      lakeCache[*processor.LakehouseFile]
	columnMappingCache lakeCache[*processor.ColumnMapping]
)

// lakeCache is a cache for data about Delta and Iceberg tables. Each key is a pair of digests: one of the table, and
// one of an item in it, such as a file. The cache drops all entries when it is full.
type lakeCache[V any] struct {
	lock      sync.Mutex
	values    map[[2][sha256.Size]byte]V
	sizeBytes int
}

// maxLakeCacheBytes limits the size of each lakeCache. cacheEntryOverheadBytes is the size that is assumed for a small
// value.
const maxLakeCacheBytes, cacheEntryOverheadBytes = 64 << 20, 1 << 10

// getOrCompute returns the cached value for an item. If there is none, it calls compute and caches the result.
func (c *lakeCache[V]) getOrCompute(table, item [sha256.Size]byte, compute func() (_ V, bytes int, _ error)) (V, error) {
	key := [2][sha256.Size]byte{table, item}
	c.lock.Lock()
	value, ok := c.values[key]
	c.lock.Unlock()
	if ok {
		return value, nil
	}

	value, size, err := compute()
	if err != nil {
		return value, err
	}

	c.lock.Lock()
	defer c.lock.Unlock()
	// Another goroutine has stored a value meanwhile. Return that value, because equal column mappings must share
	// one pointer.
	if first, ok := c.values[key]; ok {
		return first, nil
	}

	if c.values == nil || c.sizeBytes > maxLakeCacheBytes {
		c.values = map[[2][sha256.Size]byte]V{}
		c.sizeBytes = 0
	}
	c.values[key] = value
	c.sizeBytes += cacheEntryOverheadBytes + size
	return value, nil
}

// loadLakeFile reads the footer and the deleted rows of a table's data file. It checks their row counts against the
// table's log.
func (r *Reader) loadLakeFile(ctx context.Context, f *workpb.Fragment) (*processor.LakehouseFile, error) {
	fields := r.lakeTable.GetFields()
	isOutOfRange := func(v *workpb.LakeValue) bool { return int(v.GetColumn()) >= len(fields) }
	if len(fields) != len(r.input.Columns) || slices.ContainsFunc(f.GetLake().GetValues(), isOutOfRange) {
		return nil, processor.Fatal("the plan is invalid: it doesn't describe the columns of %s", f.GetPath())
	}

	file, err := lakeFileCache.getOrCompute(r.lakeTable.schemaHash(), hashMessage(f), func() (*processor.LakehouseFile, int, error) {
		footer, err := r.options.readLakeFooter(ctx, f, r.lakeTable.GetTableId())
		stored, rows := footer.schema, footer.rowCount
		if err != nil {
			return nil, 0, err
		} else if rows != f.GetLake().GetRows() {
			return nil, 0, corruptTableError(f, "it has %d rows, and not %d", rows, f.GetLake().GetRows())
		}

		file := &processor.LakehouseFile{ConstantsByColumn: map[string]*string{}}
		file.DeletedRows, err = r.options.readDeletedRows(ctx, f)
		if err != nil {
			return nil, 0, err
		} else if n := file.DeletedRows.Count(); n != rows-f.GetRecords() {
			return nil, 0, corruptTableError(f, "it has %d deleted rows, and not %d", n, rows-f.GetRecords())
		}

		// Files share a mapping if they have the same schema, and the log supplies values for the same columns.
		mappingKey := []byte(stored.String())
		for _, v := range f.GetLake().GetValues() {
			file.ConstantsByColumn[fields[v.GetColumn()].GetName()] = v.Text
			mappingKey = fmt.Append(mappingKey, " ", v.GetColumn())
		}
		buildMapping := func() (*processor.ColumnMapping, int, error) {
			m, err := newColumnMapping(fields, parquetToArrowSchema(stored).Fields(), file.ConstantsByColumn)
			return m, 4 * len(mappingKey), err // a rough estimate of the mapping's size
		}
		file.Mapping, err = columnMappingCache.getOrCompute(r.lakeTable.schemaHash(), sha256.Sum256(mappingKey), buildMapping)
		if err != nil {
			return nil, 0, processor.Fatal("%s: can't be read as a file of its table: %v", f.GetPath(), err)
		}

		for _, c := range file.Mapping.Columns {
			if !c.IsMissing() && slices.Contains(footer.legacyCalendarColumns, c.FileFieldName) {
				file.LegacyCalendarColumns = append(file.LegacyCalendarColumns, c.Name)
			}
		}
		return file, file.DeletedRows.SizeBytes(), nil
	})
	return file, err
}

// physicalRowRange converts the positions [from, to), which don't count deleted rows, to physical row numbers in the
// file.
func physicalRowRange(deleted processor.DeletedRows, from, to int64) (int64, int64) {
	// The row at a position is position+skipped, for the smallest skipped such that at most that many rows are deleted
	// up to this row. Rank(n) counts the deleted rows up to and including n.
	row := func(position int64) int64 {
		remain := func(skipped int) bool { return deleted.Rank(position+int64(skipped)) <= int64(skipped) }
		return position + int64(sort.Search(int(deleted.Count()), remain))
	}
	if from >= to {
		return 0, 0
	}
	return row(from), row(to-1) + 1
}

// resolveLakePart implements Part.ResolveLakehouseFile.
func (r *Reader) resolveLakePart(ctx context.Context, p processor.Part, f *workpb.Fragment) (_ processor.Part, err error) {
	p.Lakehouse, err = r.loadLakeFile(ctx, f)
	if err != nil {
		return p, err
	}
	p.LegacyCalendarColumns = p.Lakehouse.LegacyCalendarColumns
	p.ResolveLakehouseFile = nil
	p.SliceRows = nil
	if p.IsWholeFile {
		p.ToRow = f.GetLake().GetRows()
	} else {
		p.FromRow, p.ToRow = physicalRowRange(p.Lakehouse.DeletedRows, p.FromRow, p.ToRow)
	}
	return p, nil
}

// readLakeRows is like readParquetRows, but for a table's file. The records have the table's columns, and no deleted
// rows.
func (r *Reader) readLakeRows(ctx context.Context, in File, s *workpb.Split, yield func(int64, arrow.RecordBatch) bool) error {
	file, err := r.loadLakeFile(ctx, s.GetSource())
	if err != nil {
		return err
	}
	from, to := physicalRowRange(file.DeletedRows, s.GetFrom(), min(s.GetTo(), s.GetSource().GetRecords()))

	position := s.GetFrom()
	var convertErr error
	err = readParquetRows(ctx, in, &workpb.Split{Source: s.GetSource(), From: from, To: to}, func(at int64, b arrow.RecordBatch) bool {
		b, convertErr = dropDeletedRows(b, at, max(from, at), min(to, at+b.NumRows()), file.DeletedRows)
		if b == nil {
			return convertErr == nil
		}
		if b, convertErr = convertToTableColumns(ctx, file, b); convertErr != nil {
			return false
		}
		position += b.NumRows()
		return yield(position-b.NumRows(), b)
	})
	return cmp.Or(err, convertErr)
}

// dropDeletedRows returns the part of batch b that lies in the file's rows [from, to) and is not deleted, or nil if no
// row remains. The argument first is the row number at which b begins.
func dropDeletedRows(b arrow.RecordBatch, first, from, to int64, deleted processor.DeletedRows) (_ arrow.RecordBatch, err error) {
	runs := make([][]arrow.Array, b.NumCols())
	rows := int64(0)
	// Collect the runs of rows between one deleted row and the next.
	endRunAt := func(end int64) {
		if from < end {
			for i, column := range b.Columns() {
				runs[i] = append(runs[i], array.NewSlice(column, from-first, end-first))
			}
			rows += end - from
		}
		from = end + 1
	}
	for row := range deleted.Between(from, to) {
		endRunAt(row)
	}
	endRunAt(to)

	if rows == 0 {
		return nil, nil
	}
	columns := make([]arrow.Array, b.NumCols())
	for i := range columns {
		columns[i], err = array.Concatenate(runs[i], memory.DefaultAllocator)
		if err != nil {
			return nil, err
		}
	}
	return array.NewRecordBatch(b.Schema(), columns, rows), nil
}

// EmptyTableFragments returns a placeholder for a listing without fragments, because a plan needs one. Readers skip it.
func EmptyTableFragments() []*workpb.Fragment {
	f := &workpb.Fragment{Compression: pb.Compression_COMPRESSION_NONE, Lake: &workpb.LakeFile{}}
	SetRowCount(f, 0)
	return []*workpb.Fragment{f}
}

func isEmptyTablePlaceholder(f *workpb.Fragment) bool { return f.GetLake() != nil && f.GetPath() == "" }
