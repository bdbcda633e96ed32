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

	"github.com/RoaringBitmap/roaring/v2/roaring64"
	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"
	"github.com/apache/arrow-go/v18/parquet/schema"
	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/remoteparquet"
	"github.com/millrace/millrace/internal/engine/roots"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// In a file of a Delta or Iceberg table, positions count only the rows that are not deleted. So batches, counts
// and bad records need no special handling of deletes. Only the code that reads the file deals with physical row
// numbers.

// CountRows fills in the number of records for each fragment of a table whose count is not in the table's
// log. To do so, it reads Iceberg's positional deletes, and the footers of files that have no statistics.
func CountRows(ctx context.Context, fragments []*workpb.Fragment, o Options) error {
	return o.ForEach(ctx, fragments, func(i int) (err error) {
		f := fragments[i]
		if f.GetLake() == nil || f.GetRecords() >= 0 {
			return nil
		}
		if f.GetLake().GetRows() < 0 {
			footer, err := o.lakeFooter(ctx, f, "")
			if err != nil {
				return err
			}
			f.Lake.Rows = footer.rows
		}
		deleted, err := o.deletedRows(ctx, f)
		if err == nil {
			SetRows(f, f.GetLake().GetRows()-int64(deleted.GetCardinality()))
		}
		return err
	})
}

// A table's log doesn't list row groups, and a footer costs a request. So planning reads a footer only if the file
// has at least leastCutBytes, and at least 1/maxCutFiles of the table's bytes. Any other file is small
// enough to count as one row group.
const leastCutBytes, maxCutFiles = 1 << 20, 256

// CutAtRowGroups adds cuts at the row groups of a table's large files. CountRows must have counted their rows. A file
// that can't be read gets no cuts: the job may never need it, and otherwise its batch reports the error.
func CutAtRowGroups(ctx context.Context, fragments []*workpb.Fragment, o Options) error {
	tableBytes := TotalBytes(fragments)
	return o.ForEach(ctx, fragments, func(i int) error {
		f := fragments[i]
		if f.GetSizeBytes() < max(leastCutBytes, tableBytes/maxCutFiles) {
			return nil
		}
		footer, err := o.lakeFooter(ctx, f, "")
		if err != nil || len(footer.groups) < 2 {
			return ctx.Err()
		}
		if deleted, err := o.deletedRows(ctx, f); err == nil {
			f.Cuts = rowGroupCuts(f, footer.groups, tableBytes, deleted)
		}
		return ctx.Err()
	})
}

// tableFooter holds the facts that are read from the Parquet footer of a table's file.
type tableFooter struct {
	schema   *schema.Schema
	rows     int64
	groups   []int64  // the rows in each row group
	oldTimes []string // see oldTimesIn
}

// lakeFooter reads the footer of a table's file.
func (o Options) lakeFooter(ctx context.Context, f *workpb.Fragment, tableID string) (found tableFooter, err error) {
	in, err := openChecked(ctx, f, o)
	if err != nil {
		return found, err
	}
	defer in.Close()
	content := section(in, f.GetSizeBytes())
	var remote *remoteparquet.Footer
	if o.isRemote(f) {
		object, err := o.object(f, tableID)
		if err != nil {
			return found, err
		}
		remote, err = remoteparquet.ReadFooter(ctx, object)
		if err != nil {
			return found, err
		}
		empty := remote.Empty()
		content = section(bytes.NewReader(empty), int64(len(empty)))
	}
	err = protect(new(false), func() error {
		pf, recorded, err := openParquet(content)
		if err != nil {
			return err
		}
		found = tableFooter{schema: pf.MetaData().Schema, rows: pf.NumRows(), groups: rowGroupSizes(pf.MetaData())}
		summary := remoteparquet.Summarize(pf.MetaData(), content.Size())
		if remote != nil {
			found.rows, found.groups = remote.Rows()
			summary = remote.Summary()
		}
		found.oldTimes = oldTimesIn(found.schema, recorded, summary)
		return nil
	})
	if err != nil {
		err = processor.Fatal("%s: can't be read as Parquet: %v", f.GetPath(), err)
	}
	return found, err
}

// maxRowsWithDeletes is the maximum number of rows in a file that has deleted rows. The limit exists because the
// query receives a bitmap with one bit per row.
const maxRowsWithDeletes = math.MaxInt32

// DeletesReader returns the row numbers in one of a file's lists of deleted rows.
type DeletesReader func(context.Context, *roots.Roots, *workpb.LakeDeletes) (*roaring64.Bitmap, error)

var readDeletes DeletesReader

// RegisterDeletes sets the reader of all lists of deleted rows. The connector that lists tables calls it from its init
// function.
func RegisterDeletes(read DeletesReader) { readDeletes = read }

// deletedRows returns the row numbers of a file's deleted rows.
func (o Options) deletedRows(ctx context.Context, f *workpb.Fragment) (*roaring64.Bitmap, error) {
	all := roaring64.New()
	rows := f.GetLake().GetRows()
	for _, d := range f.GetLake().GetDeletes() {
		some, err := readDeletes(ctx, o.Roots, d)
		if err != nil {
			return nil, cmp.Or(ctx.Err(), deletesFailed(ctx, f, d, err))
		}
		all.Or(some)
	}
	switch {
	case all.IsEmpty():
	case all.Maximum() >= uint64(rows):
		return nil, damaged(f, "its row %d is deleted, but it has only %d rows", all.Maximum(), rows)
	case rows > maxRowsWithDeletes:
		return nil, processor.Fatal("%s: has deleted rows, and more than %d rows: rewrite the table into smaller files", f.GetPath(), maxRowsWithDeletes)
	}
	return all, nil
}

// deletesFailed returns the failure to report when the list of a file's deleted rows can't be read.
func deletesFailed(ctx context.Context, f *workpb.Fragment, d *workpb.LakeDeletes, err error) error {
	own := &workpb.Fragment{Path: d.GetPath(), Name: d.GetPath(), Lake: f.GetLake()}
	switch {
	case RequestFailure(err) != nil:
		return readFailed(ctx, own, err)
	case isOutside(err), errors.Is(err, fs.ErrNotExist), errors.Is(err, fs.ErrPermission):
		return openError(own, err)
	}
	return processor.Fatal("%s: its deleted rows can't be read: %v", f.GetPath(), err)
}

// damaged returns the failure for a file that contradicts its table's log.
func damaged(f *workpb.Fragment, format string, args ...any) error {
	return processor.Fatal("%s: doesn't fit the table's log, so the table is damaged: %s", f.GetPath(), fmt.Sprintf(format, args...))
}

// lakeTable describes the Delta or Iceberg table whose files a Reader reads.
type lakeTable struct {
	*workpb.LakeSchema
	digest func() [sha256.Size]byte
}

func newLakeTable(s *workpb.LakeSchema) lakeTable {
	return lakeTable{s, sync.OnceValue(func() [sha256.Size]byte { return digestOf(s) })}
}

func digestOf(m proto.Message) [sha256.Size]byte {
	encoded, _ := proto.MarshalOptions{Deterministic: true}.Marshal(m) // can't fail: m was decoded from a message
	return sha256.Sum256(encoded)
}

// These caches hold Parquet footers and lists of deleted rows. Without them, every batch that reads a file, or
// joins a table, would read this data again.
var (
	lakeFiles memo[*processor.LakeFile]
	mappings  memo[*processor.Mapping]
)

// memo is a cache for data about Delta and Iceberg tables. Each key is a pair of digests: one of the table, and
// one of an item in it, such as a file. The cache drops all entries when it is full.
type memo[V any] struct {
	lock   sync.Mutex
	values map[[2][sha256.Size]byte]V
	bytes  int
}

// memoBytes limits the size of each memo cache. entryBytes is the size that is assumed for a small value.
const memoBytes, entryBytes = 64 << 20, 1 << 10

// get returns the cached value for an item. If there is none, it calls compute and caches the result.
func (m *memo[V]) get(table, item [sha256.Size]byte, compute func() (_ V, bytes int, _ error)) (V, error) {
	key := [2][sha256.Size]byte{table, item}
	m.lock.Lock()
	value, ok := m.values[key]
	m.lock.Unlock()
	if ok {
		return value, nil
	}
	value, size, err := compute()
	if err != nil {
		return value, err
	}
	m.lock.Lock()
	defer m.lock.Unlock()
	// Another goroutine has stored a value meanwhile. Return that value, because equal column mappings must share
	// one pointer.
	if first, ok := m.values[key]; ok {
		return first, nil
	}
	if m.values == nil || m.bytes > memoBytes {
		m.values = map[[2][sha256.Size]byte]V{}
		m.bytes = 0
	}
	m.values[key] = value
	m.bytes = m.bytes + entryBytes + size
	return value, nil
}

// lakeFile reads the footer and the deleted rows of a table's data file. It checks their row counts against the
// table's log, and warns of Spark's old calendar.
func (r *Reader) lakeFile(ctx context.Context, f *workpb.Fragment) (*processor.LakeFile, error) {
	fields := r.lake.GetFields()
	isAstray := func(v *workpb.LakeValue) bool { return int(v.GetColumn()) >= len(fields) }
	if len(fields) != len(r.input.Columns) || slices.ContainsFunc(f.GetLake().GetValues(), isAstray) {
		return nil, processor.Fatal("the plan is invalid: it doesn't describe the columns of %s", f.GetPath())
	}
	file, err := lakeFiles.get(r.lake.digest(), digestOf(f), func() (*processor.LakeFile, int, error) {
		footer, err := r.options.lakeFooter(ctx, f, r.lake.GetTableId())
		stored, rows := footer.schema, footer.rows
		if err != nil {
			return nil, 0, err
		} else if rows != f.GetLake().GetRows() {
			return nil, 0, damaged(f, "it has %d rows, and not %d", rows, f.GetLake().GetRows())
		}
		file := &processor.LakeFile{Values: map[string]*string{}}
		file.Deleted, err = r.options.deletedRows(ctx, f)
		if err != nil {
			return nil, 0, err
		} else if n := int64(file.Deleted.GetCardinality()); n != rows-f.GetRecords() {
			return nil, 0, damaged(f, "it has %d deleted rows, and not %d", n, rows-f.GetRecords())
		}
		shape := []byte(stored.String())
		for _, v := range f.GetLake().GetValues() {
			file.Values[fields[v.GetColumn()].GetName()] = v.Text
			shape = fmt.Append(shape, " ", v.GetColumn())
		}
		file.Mapping, err = mappings.get(r.lake.digest(), sha256.Sum256(shape), func() (*processor.Mapping, int, error) {
			m, err := newMapping(fields, arrowSchemaOf(stored).Fields(), file.Values)
			return m, 4 * len(shape), err
		})
		if err != nil {
			return nil, 0, processor.Fatal("%s: can't be read as a file of its table: %v", f.GetPath(), err)
		}
		for _, c := range file.Mapping.Columns {
			if !c.IsMissing() && slices.Contains(footer.oldTimes, c.StoredName) {
				file.OldTimes = append(file.OldTimes, c.Name)
			}
		}
		return file, int(file.Deleted.GetSizeInBytes()), nil
	})
	// The note names no file, so that the notes of all batches merge.
	if err == nil && len(file.OldTimes) > 0 && r.options.Note != nil {
		r.options.Note(oldCalendar.note("files of a Delta or Iceberg table", file.OldTimes))
	}
	return file, err
}

// storedRows converts the positions [from, to), which don't count deleted rows, to physical row numbers in the
// file.
func storedRows(deleted *roaring64.Bitmap, from, to int64) (int64, int64) {
	row := func(position int64) int64 { // the row number of the undeleted row at a position
		remain := func(skipped int) bool { return int(deleted.Rank(uint64(position)+uint64(skipped))) <= skipped }
		return position + int64(sort.Search(int(deleted.GetCardinality()), remain))
	}
	if from >= to {
		return 0, 0
	}
	return row(from), row(to-1) + 1
}

// resolve implements Part.Resolve.
func (r *Reader) resolve(ctx context.Context, p processor.Part, f *workpb.Fragment) (_ processor.Part, err error) {
	p.Lake, err = r.lakeFile(ctx, f)
	if err != nil {
		return p, err
	}
	p.Resolve = nil
	p.Slice = nil
	if p.Whole {
		p.ToRow = f.GetLake().GetRows()
	} else {
		p.FromRow, p.ToRow = storedRows(p.Lake.Deleted, p.FromRow, p.ToRow)
	}
	return p, nil
}

// lakeRows is like parquetRows, but for a table's file. The records have the table's columns, and no deleted rows.
func (r *Reader) lakeRows(ctx context.Context, in File, s *workpb.Split, yield func(int64, arrow.RecordBatch) bool) error {
	file, err := r.lakeFile(ctx, s.GetSource())
	if err != nil {
		return err
	}
	from, to := storedRows(file.Deleted, s.GetFrom(), min(s.GetTo(), s.GetSource().GetRecords()))
	position := s.GetFrom()
	var invalid error
	err = parquetRows(ctx, in, &workpb.Split{Source: s.GetSource(), From: from, To: to}, func(at int64, b arrow.RecordBatch) bool {
		b, invalid = remaining(b, at, max(from, at), min(to, at+b.NumRows()), file.Deleted)
		if b == nil {
			return invalid == nil
		}
		if b, invalid = tableRecords(ctx, file, b); invalid != nil {
			return false
		}
		position += b.NumRows()
		return yield(position-b.NumRows(), b)
	})
	return cmp.Or(err, invalid)
}

// remaining returns the part of batch b that lies in the file's rows [from, to) and is not deleted, or nil if no
// row remains. The argument first is the row number at which b begins.
func remaining(b arrow.RecordBatch, first, from, to int64, deleted *roaring64.Bitmap) (_ arrow.RecordBatch, err error) {
	runs := make([][]arrow.Array, b.NumCols())
	rows := int64(0)
	next := deleted.Iterator()
	for next.AdvanceIfNeeded(uint64(from)); from < to; {
		end := to
		if next.HasNext() {
			end = min(to, int64(next.Next()))
		}
		for i, column := range b.Columns() {
			runs[i] = append(runs[i], array.NewSlice(column, from-first, end-first))
		}
		rows = rows + end - from
		from = end + 1
	}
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

// NoRows returns a placeholder for a listing without fragments, because a plan needs one. Readers skip it.
func NoRows() []*workpb.Fragment {
	f := &workpb.Fragment{Compression: pb.Compression_COMPRESSION_NONE, Lake: &workpb.LakeFile{}}
	SetRows(f, 0)
	return []*workpb.Fragment{f}
}

func isNoRows(f *workpb.Fragment) bool { return f.GetLake() != nil && f.GetPath() == "" }
