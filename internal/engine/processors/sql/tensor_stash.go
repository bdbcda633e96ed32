package sql

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"os"
	"regexp"
	"slices"
	"strings"
	"sync"
	"syscall"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/ipc"
	"github.com/apache/arrow-go/v18/arrow/memory"

	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/exchange"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// DuckDB holds 2,048 rows at once, which is over 1 GiB for images. So if a query only passes large tensors through,
// they bypass DuckDB and are kept in a temporary file, the stash. This takes three steps:
//
//  1. maybeOpenTensorStash finds the large columns, and checks in the query's plan that their values aren't used.
//  2. stashLargeTensors writes each value to the stash, and gives DuckDB a reference instead: a STRUCT that contains
//     the value's digest.
//  3. restoreAndWrite replaces the references in the query's result with the values.

const (
	// tensorRefFieldPrefix begins the name of the only member of a reference STRUCT. The rest of the name is the SQL
	// type of the stashed value.
	tensorRefFieldPrefix = "__stashed "
	// pythonUnionQueryMarker is a substring that identifies the query that the Python package generates to append one
	// table to another.
	pythonUnionQueryMarker = " as __large "
	// minStashedValueBytes is the threshold for stashing. A column of lists bypasses DuckDB if its average value is
	// this large.
	minStashedValueBytes = 32 << 10
	// restoredBatchBytes is the approximate size of the record batches that are rebuilt from stashed values.
	restoredBatchBytes = 4 << 20
)

var (
	tensorTypePattern = sync.OnceValue(func() *regexp.Regexp {
		return regexp.MustCompile(`^(U?(TINYINT|SMALLINT|INTEGER|BIGINT)|FLOAT|DOUBLE|BOOLEAN)(\[\d*\])+$`)
	})
	// tieBreakHashPattern matches the hash that the Python package adds as a last sort key to make an order repeatable.
	// Hashing a reference works as well for this purpose as hashing the stashed value.
	tieBreakHashPattern = sync.OnceValue(func() *regexp.Regexp {
		return regexp.MustCompile(`order by [^()]*hash\((\*|unpack\()columns\(\*\)`)
	})
)

// tensorStash holds the large values that bypass DuckDB during one run of a query. A nil stash means that no column is
// stashed.
type tensorStash struct {
	columns []*workpb.Column // the stashed columns, from all of the query's tables
	// valueTypesByRefField maps the name of a reference's member to the type in which DuckDB would return the value.
	valueTypesByRefField map[string]arrow.DataType
	maxFileBytes         int64 // the file's size limit in bytes; 0 for none

	lock            sync.Mutex
	file            *os.File
	fileBytes       int64
	extentsByDigest map[[sha256.Size]byte]fileExtent
}

// fileExtent locates one stashed value in the stash's file, where it is stored as an Arrow stream.
type fileExtent struct{ offset, bytes int64 }

func isTensor(c *workpb.Column) bool {
	return strings.HasSuffix(c.GetType(), "]") && tensorTypePattern().MatchString(c.GetType())
}

// isLargeTensor reports whether a column's type alone shows that it holds large arrays, or images of varying size.
func isLargeTensor(c *workpb.Column) bool {
	isPicture := c.GetForm() != nil && strings.Count(c.GetType(), "[") > 2
	return isTensor(c) && strings.Contains(c.GetType(), "[]") && (c.GetForm().GetSize() > 0 || isPicture)
}

// hasLargeValues reports whether a column's values in a record batch are large enough to stash. The record batch
// may be nil.
func hasLargeValues(c *workpb.Column, batch arrow.RecordBatch) bool {
	if batch == nil || batch.NumRows() == 0 {
		return false
	}
	at := format.FieldIndex(batch.Schema(), c.GetName())
	return at >= 0 && int64(batch.Column(at).Data().SizeInBytes())/batch.NumRows() >= minStashedValueBytes
}

// largeTensorColumnGroups returns the columns that are worth stashing. It groups the columns of the same name from all
// tables, because a UNION works only if all of them or none of them are stashed.
func (r *queryRun) largeTensorColumnGroups(batchColumns []*workpb.Column, first arrow.RecordBatch) (groups [][]*workpb.Column) {
	var all []*workpb.Column
	if formats.Lookup(r.in.Format).IsBinary() && !isRemote(r.in) {
		all = slices.Clone(batchColumns)
	}
	for _, t := range r.step.spec.GetTables() {
		mayBeText := func(c *workpb.Column) bool { return c.GetForm() == nil && !t.GetOfStages() }
		if !t.GetReloads() {
			all = append(all, slices.DeleteFunc(slices.Clone(t.GetColumns()), mayBeText)...)
		}
	}
	all = slices.DeleteFunc(all, func(c *workpb.Column) bool { return !isTensor(c) })

	for _, c := range all {
		if isLargeTensor(c) || hasLargeValues(c, first) {
			hasOtherName := func(other *workpb.Column) bool { return other.GetName() != c.GetName() }
			groups = append(groups, slices.DeleteFunc(slices.Clone(all), hasOtherName))
		}
	}
	return groups
}

// maybeOpenTensorStash sets r.tensorStash if the query only passes some large columns through to its result.
// batchColumns are the columns of the table `batch`, and first is that table's first record batch, or nil.
func (r *queryRun) maybeOpenTensorStash(ctx context.Context, batchColumns []*workpb.Column, first arrow.RecordBatch) error {
	groups := r.largeTensorColumnGroups(batchColumns, first)
	isSuitable := r.attempt.TempDir != nil && !r.step.spec.GetRowByRow() && !r.step.spec.GetRecursive()
	if len(groups) == 0 || r.tensorStash != nil || !isSuitable {
		return nil
	}

	p, err := r.acquirePlanner()
	if err != nil {
		return err
	}
	defer p.Close()

	// Add one group of columns at a time, and keep it if more of the result's columns then bypass DuckDB.
	s := &tensorStash{
		valueTypesByRefField: map[string]arrow.DataType{},
		extentsByDigest:      map[[sha256.Size]byte]fileExtent{},
		maxFileBytes:         r.step.engine.opts.MaxTempBytes,
	}
	refColumnCount := 0
	for _, group := range groups {
		trial := &tensorStash{columns: slices.Concat(s.columns, group)}
		if n := r.countTensorRefsInResult(ctx, p, trial, batchColumns); n > refColumnCount {
			s.columns = trial.columns
			refColumnCount = n
		}
	}
	if refColumnCount == 0 {
		return nil
	}

	// Find the Arrow type in which DuckDB would have returned each column, so that the restored values match it.
	for _, c := range s.columns {
		result, err := p.Query(ctx, duckdb.SelectNullsSQL([]*workpb.Column{c})+" WHERE false")
		if err != nil {
			return err
		}
		s.valueTypesByRefField[tensorRefFieldPrefix+c.GetType()] = result.Schema().Field(0).Type
		result.Close()
	}

	folder, err := r.attempt.TempDir()
	if err != nil {
		return err
	}
	s.file, err = os.CreateTemp(folder, "stash")
	if err != nil {
		return err
	}
	r.tensorStash = s
	return nil
}

// countTensorRefsInResult returns how many result columns would hold references if the columns of s were stashed. It
// returns 0 if the query needs the actual values of these columns.
func (r *queryRun) countTensorRefsInResult(ctx context.Context, p *Planner, s *tensorStash, batchColumns []*workpb.Column) (n int) {
	step := &workpb.SqlStep{Query: r.step.sql, Columns: s.withRefColumnTypes(batchColumns)}
	text := sqlname.FoldCase(r.step.sql)
	for _, t := range r.step.spec.GetTables() {
		step.Tables = append(step.Tables, &workpb.Table{Name: t.GetName(), Columns: s.withRefColumnTypes(t.GetColumns())})
	}

	// The hash that breaks ties in a sort may read references, but only if every batch stashes the same columns. That
	// is not certain if the decision was based on the sizes of this batch's values.
	var allowed []string
	dependsOnBatch := slices.ContainsFunc(s.columns, func(c *workpb.Column) bool { return !isLargeTensor(c) })
	if !dependsOnBatch && strings.Count(text, "hash(") == 1 && tieBreakHashPattern().MatchString(text) {
		allowed = []string{"hash"}
	}

	// Allow the functions that inspect types in two queries that Millrace generates itself. These queries only
	// look for plain numbers, so references don't affect them.
	if strings.Contains(text, pythonUnionQueryMarker) || strings.Contains(text, GeneratedSortAlias) {
		allowed = append(allowed, "typeof", "alias", "try_cast")
	}

	var result []*workpb.Column
	// Describe's error is ignored. The result then has no columns, so no references are counted.
	plan, err := p.bindQuery(ctx, step, func() { result, _ = p.Describe(ctx, r.step.sql) })
	// Search the query's text for typeof. The plan doesn't show the call, because DuckDB replaces it with a
	// constant.
	readsTypes := strings.Contains(text, "typeof") && !slices.Contains(allowed, "typeof")
	if err != nil || readsTypes || !plan.OnlyCopiesMarkedStructs(tensorRefFieldPrefix, allowed...) {
		return 0
	}

	for _, c := range result {
		if slices.ContainsFunc(s.columns, func(of *workpb.Column) bool { return c.GetType() == tensorRefType(of) }) {
			n++
		} else if strings.Contains(c.GetType(), tensorRefFieldPrefix) {
			return 0
		}
	}
	return n
}

func tensorRefType(c *workpb.Column) string {
	return `STRUCT("` + tensorRefFieldPrefix + c.GetType() + `" BLOB)`
}

func (s *tensorStash) holdsColumn(c *workpb.Column) bool {
	return s != nil && slices.Contains(s.columns, c)
}

// withRefColumnTypes returns a table's columns as DuckDB sees them, with the type of a reference for each stashed
// column.
func (s *tensorStash) withRefColumnTypes(columns []*workpb.Column) []*workpb.Column {
	columns = slices.Clone(columns)
	for i, c := range columns {
		if s.holdsColumn(c) {
			columns[i] = &workpb.Column{Name: c.GetName(), Type: tensorRefType(c)}
		}
	}
	return columns
}

func (s *tensorStash) close() {
	if s != nil {
		s.file.Close()
		os.Remove(s.file.Name())
	}
}

// stashLargeTensors moves the large values in a table's records to the stash, and replaces them with references. The
// `columns` argument is a function that derives the table's columns from its first record batch.
func (r *queryRun) stashLargeTensors(
	ctx context.Context, records processor.Records, columns func(arrow.RecordBatch) ([]*workpb.Column, error),
) processor.Records {
	return func(yield func(arrow.RecordBatch, error) bool) {
		var own []*workpb.Column
		for batch, err := range records {
			if err == nil && own == nil {
				own, err = columns(batch)
			}
			release := func() {}
			if err == nil && r.tensorStash != nil {
				if batch, err = r.tensorStash.replaceTensorsWithRefs(ctx, batch, own); err == nil {
					release = batch.Release
				}
			}
			more := yield(batch, err)
			release()
			if !more || err != nil {
				return
			}
		}
	}
}

// replaceTensorsWithRefs returns a copy of a record batch in which references replace the stashed values. The caller
// releases the copy.
func (s *tensorStash) replaceTensorsWithRefs(
	ctx context.Context, batch arrow.RecordBatch, own []*workpb.Column,
) (arrow.RecordBatch, error) {
	fields := batch.Schema().Fields()
	columns := slices.Clone(batch.Columns())
	for i, name := range format.UniqueColumnNames(batch.Schema()) {
		c := format.FindColumn(own, name)
		if !s.holdsColumn(c) {
			continue
		}

		member := arrow.Field{Name: tensorRefFieldPrefix + c.GetType(), Type: arrow.BinaryTypes.Binary, Nullable: true}
		refs := array.NewStructBuilder(memory.DefaultAllocator, arrow.StructOf(member))
		for row := range columns[i].Len() {
			isValid := columns[i].NullN() < columns[i].Len() && columns[i].IsValid(row)
			refs.Append(isValid)
			if isValid {
				digest, err := s.storeValue(ctx, columns[i], int64(row), s.valueTypesByRefField[member.Name])
				if err != nil {
					return nil, fmt.Errorf("cannot move the large values of the column %q to a temporary file: %w", name, err)
				}
				refs.FieldBuilder(0).(*array.BinaryBuilder).Append(digest[:])
			}
		}
		fields[i] = arrow.Field{Name: fields[i].Name, Type: refs.Type(), Nullable: true}
		columns[i] = refs.NewArray()
	}
	return array.NewRecordBatch(arrow.NewSchema(fields, nil), columns, batch.NumRows()), nil
}

// storeValue casts one value to the given type, and stores it.
func (s *tensorStash) storeValue(
	ctx context.Context, column arrow.Array, row int64, to arrow.DataType,
) (digest [sha256.Size]byte, err error) {
	slice := array.NewSlice(column, row, row+1)
	defer slice.Release()
	// Copy the value, because serializing a slice may include bytes of neighbouring rows.
	value, err := exchange.ConcatColumns(slice)
	if err != nil {
		return digest, err
	}
	value, err = format.Cast(ctx, value, to)
	if err != nil {
		return digest, err
	}

	schema := arrow.NewSchema([]arrow.Field{{Type: to}}, nil)
	encoded := &bytes.Buffer{}
	stream := ipc.NewWriter(encoded, ipc.WithSchema(schema))
	record := array.NewRecordBatch(schema, []arrow.Array{format.ReinterpretAs(value.Data(), to)}, 1)
	if err := errors.Join(stream.Write(record), stream.Close()); err != nil {
		return digest, err
	}

	digest = sha256.Sum256(encoded.Bytes())
	s.lock.Lock()
	defer s.lock.Unlock()
	if _, known := s.extentsByDigest[digest]; known {
		return digest, nil
	}
	s.extentsByDigest[digest] = fileExtent{s.fileBytes, int64(encoded.Len())}
	s.fileBytes += int64(encoded.Len())
	if s.maxFileBytes > 0 && s.fileBytes > s.maxFileBytes {
		return digest, syscall.ENOSPC
	}
	_, err = encoded.WriteTo(s.file)
	return digest, err
}

// loadValue reads the stashed value that a reference refers to, and returns it as an array of one row.
func (s *tensorStash) loadValue(refs *array.Struct, row int, to arrow.DataType) (arrow.Array, error) {
	if refs.IsNull(row) {
		return array.MakeArrayOfNull(memory.DefaultAllocator, to, 1), nil
	}
	var digest [sha256.Size]byte
	copy(digest[:], refs.Field(0).(*array.Binary).Value(row))
	s.lock.Lock()
	at := s.extentsByDigest[digest]
	s.lock.Unlock()

	stream, err := ipc.NewReader(io.NewSectionReader(s.file, at.offset, at.bytes))
	if err != nil {
		return nil, err
	}
	value, err := stream.Read()
	if err != nil {
		return nil, err
	}
	return value.Column(0), nil
}

// restoreAndWrite replaces the references in a record batch of the query's result with the stashed values, and writes
// the records.
func (s *tensorStash) restoreAndWrite(batch arrow.RecordBatch, write func(arrow.RecordBatch) error) error {
	if s == nil {
		return write(batch)
	}

	// values collects the restored values by column index. Each list begins with an empty array, so that it can be
	// concatenated even if there are no rows.
	fields := batch.Schema().Fields()
	values := map[int][]arrow.Array{}
	for i, f := range fields {
		if t, ok := f.Type.(*arrow.StructType); ok && t.NumFields() == 1 && s.valueTypesByRefField[t.Field(0).Name] != nil {
			fields[i].Type = s.valueTypesByRefField[t.Field(0).Name]
			values[i] = []arrow.Array{array.MakeArrayOfNull(memory.DefaultAllocator, fields[i].Type, 0)}
		}
	}

	// Write the rows in ranges of about restoredBatchBytes, and at least once.
	for from, to := int64(0), int64(0); ; from = to {
		for size := uint64(0); to < batch.NumRows() && size < restoredBatchBytes; to++ {
			for i := range values {
				value, err := s.loadValue(batch.Column(i).(*array.Struct), int(to), fields[i].Type)
				if err != nil {
					return err
				}
				// Count each value as at least minStashedValueBytes, because even a NULL may become a full-size array.
				values[i] = append(values[i], value)
				size += max(value.Data().SizeInBytes(), minStashedValueBytes)
			}
		}
		if err := writeWithReplacedColumns(batch.NewSlice(from, to), fields, values, write); err != nil || to == batch.NumRows() {
			return err
		}
	}
}

// writeWithReplacedColumns writes rows with some columns replaced by the given values, and releases the rows.
// Afterwards, `values` keeps only the first array of each column.
func writeWithReplacedColumns(
	rows arrow.RecordBatch, fields []arrow.Field, values map[int][]arrow.Array, write func(arrow.RecordBatch) error,
) (err error) {
	defer rows.Release()
	columns := slices.Clone(rows.Columns())
	for i := range values {
		columns[i], err = exchange.ConcatColumns(values[i]...)
		if err != nil {
			return err
		}
		values[i] = values[i][:1:1]
	}
	restored := array.NewRecordBatch(arrow.NewSchema(fields, nil), columns, rows.NumRows())
	defer restored.Release()
	return write(restored)
}
