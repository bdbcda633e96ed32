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

// DuckDB holds 2,048 rows at once, which is over 1 GiB for images. So if a query only passes large tensors
// through, they bypass DuckDB and are kept in a temporary file, the stash. In place of each tensor, DuckDB gets a
// ticket: a STRUCT with the digest of the value.

const (
	// ticketMark begins the name of the only member of a ticket STRUCT. The rest of the name is the SQL type of
	// the stashed value.
	ticketMark = "__stashed "
	// unionCheck is a substring that identifies the query that the Python package generates to append one table to
	// another.
	unionCheck = " as __large "
	// largeValueBytes is the threshold for stashing. A column of lists bypasses DuckDB if its average value is
	// this large.
	largeValueBytes = 32 << 10
	// restoredBytes is the approximate size of the record batches that are rebuilt from stashed values.
	restoredBytes = 4 << 20
)

var (
	tensorType = sync.OnceValue(func() *regexp.Regexp {
		return regexp.MustCompile(`^(U?(TINYINT|SMALLINT|INTEGER|BIGINT)|FLOAT|DOUBLE|BOOLEAN)(\[\d*\])+$`)
	})
	// tieBreak matches the hash that the Python package adds as a last sort key to make an order repeatable.
	// Hashing a ticket works as well for this purpose as hashing the stashed value.
	tieBreak = sync.OnceValue(func() *regexp.Regexp {
		return regexp.MustCompile(`order by [^()]*hash\((\*|unpack\()columns\(\*\)`)
	})
)

// stash holds the large values that bypass DuckDB during one run of a query. A nil stash means that no column is
// stashed.
type stash struct {
	columns []*workpb.Column // the stashed columns, from all of the query's tables
	// types maps the name of a ticket's member to the type in which DuckDB would return the value.
	types map[string]arrow.DataType
	limit int64 // the file's size limit in bytes; 0 for none

	lock   sync.Mutex
	file   *os.File
	end    int64
	places map[[sha256.Size]byte]extent
}

// extent locates one stashed value in the stash's file, where it is stored as an Arrow stream.
type extent struct{ offset, bytes int64 }

func isTensor(c *workpb.Column) bool {
	return strings.HasSuffix(c.GetType(), "]") && tensorType().MatchString(c.GetType())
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
	return at >= 0 && int64(batch.Column(at).Data().SizeInBytes())/batch.NumRows() >= largeValueBytes
}

// largeColumns returns the columns that are worth stashing. It groups the columns of the same name from all
// tables, because a UNION works only if all of them or none of them are stashed.
func (r *run) largeColumns(own []*workpb.Column, first arrow.RecordBatch) (groups [][]*workpb.Column) {
	var all []*workpb.Column
	if formats.Of(r.in.Format).Binary() && !isRemote(r.in) {
		all = slices.Clone(own)
	}
	for _, t := range r.q.step.GetTables() {
		mayBeText := func(c *workpb.Column) bool { return c.GetForm() == nil && !t.GetOfStages() }
		if !t.GetReloads() {
			all = append(all, slices.DeleteFunc(slices.Clone(t.GetColumns()), mayBeText)...)
		}
	}
	all = slices.DeleteFunc(all, func(c *workpb.Column) bool { return !isTensor(c) })
	for _, c := range all {
		if isLargeTensor(c) || hasLargeValues(c, first) {
			groups = append(
				groups,
				slices.DeleteFunc(slices.Clone(all), func(other *workpb.Column) bool { return other.GetName() != c.GetName() }),
			)
		}
	}
	return groups
}

// openStash sets r.stash if the query only passes some large columns through to its result. The `own` argument
// lists the columns of the table `batch`. The `first` argument is that table's first record batch, or nil.
func (r *run) openStash(ctx context.Context, own []*workpb.Column, first arrow.RecordBatch) error {
	groups := r.largeColumns(own, first)
	isSuitable := r.a.TempDir != nil && !r.q.step.GetRowByRow() && !r.q.step.GetRecursive()
	if len(groups) == 0 || r.stash != nil || !isSuitable {
		return nil
	}
	p, err := r.planner()
	if err != nil {
		return err
	}
	defer p.Close()
	s := &stash{types: map[string]arrow.DataType{}, places: map[[sha256.Size]byte]extent{}, limit: r.q.engine.opts.MaxTempBytes}
	passed := 0
	for _, group := range groups {
		trial := &stash{columns: slices.Concat(s.columns, group)}
		if n := r.ticketsInAnswer(ctx, p, trial, own); n > passed {
			s.columns = trial.columns
			passed = n
		}
	}
	if passed == 0 {
		return nil
	}
	for _, c := range s.columns {
		result, err := p.Query(ctx, duckdb.SelectNulls([]*workpb.Column{c})+" WHERE false")
		if err != nil {
			return err
		}
		s.types[ticketMark+c.GetType()] = result.Schema().Field(0).Type
		result.Close()
	}
	folder, err := r.a.TempDir()
	if err != nil {
		return err
	}
	s.file, err = os.CreateTemp(folder, "stash")
	if err == nil {
		r.stash = s
	}
	return err
}

// ticketsInAnswer returns how many result columns would hold tickets if the columns of s were stashed. It returns
// 0 if the query needs the actual values of these columns.
func (r *run) ticketsInAnswer(ctx context.Context, p *Planner, s *stash, own []*workpb.Column) (n int) {
	step := &workpb.SqlStep{Query: r.q.sql, Columns: s.shown(own)}
	text := sqlname.Fold(r.q.sql)
	for _, t := range r.q.step.GetTables() {
		step.Tables = append(step.Tables, &workpb.Table{Name: t.GetName(), Columns: s.shown(t.GetColumns())})
	}
	var allowed []string
	dependsOnBatch := slices.ContainsFunc(s.columns, func(c *workpb.Column) bool { return !isLargeTensor(c) })
	if !dependsOnBatch && strings.Count(text, "hash(") == 1 && tieBreak().MatchString(text) {
		allowed = []string{"hash"}
	}
	// Allow the functions that inspect types in two queries that Millrace generates itself. These queries only
	// look for plain numbers, so tickets don't affect them.
	if strings.Contains(text, unionCheck) || strings.Contains(text, SortAlias) {
		allowed = append(allowed, "typeof", "alias", "try_cast")
	}
	var result []*workpb.Column
	// Describe's error is ignored. The result then has no columns, so no tickets are counted.
	plan, err := p.bind(ctx, step, func() { result, _ = p.Describe(ctx, r.q.sql) })
	// Search the query's text for typeof. The plan doesn't show the call, because DuckDB replaces it with a
	// constant.
	readsTypes := strings.Contains(text, "typeof") && !slices.Contains(allowed, "typeof")
	if err != nil || readsTypes || !plan.OnlyPasses(ticketMark, allowed...) {
		return 0
	}
	for _, c := range result {
		if slices.ContainsFunc(s.columns, func(of *workpb.Column) bool { return c.GetType() == ticketType(of) }) {
			n++
		} else if strings.Contains(c.GetType(), ticketMark) {
			return 0
		}
	}
	return n
}

func ticketType(c *workpb.Column) string { return `STRUCT("` + ticketMark + c.GetType() + `" BLOB)` }

func (s *stash) has(c *workpb.Column) bool { return s != nil && slices.Contains(s.columns, c) }

// shown returns a table's columns as DuckDB sees them, with the type of a ticket for each stashed column.
func (s *stash) shown(columns []*workpb.Column) []*workpb.Column {
	columns = slices.Clone(columns)
	for i, c := range columns {
		if s.has(c) {
			columns[i] = &workpb.Column{Name: c.GetName(), Type: ticketType(c)}
		}
	}
	return columns
}

func (s *stash) close() {
	if s != nil {
		s.file.Close()
		os.Remove(s.file.Name())
	}
}

// withTickets moves the large values in a table's records to the stash, and replaces them with tickets. The
// `columns` argument is a function that derives the table's columns from its first record batch.
func (r *run) withTickets(
	ctx context.Context, records processor.Records, columns func(arrow.RecordBatch) ([]*workpb.Column, error),
) processor.Records {
	return func(yield func(arrow.RecordBatch, error) bool) {
		var own []*workpb.Column
		for batch, err := range records {
			if err == nil && own == nil {
				own, err = columns(batch)
			}
			release := func() {}
			if err == nil && r.stash != nil {
				if batch, err = r.stash.replace(ctx, batch, own); err == nil {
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

// replace returns a copy of a record batch in which tickets replace the stashed values. The caller releases the
// copy.
func (s *stash) replace(ctx context.Context, batch arrow.RecordBatch, own []*workpb.Column) (arrow.RecordBatch, error) {
	fields := batch.Schema().Fields()
	columns := slices.Clone(batch.Columns())
	for i, name := range format.Distinct(batch.Schema()) {
		c := format.Find(own, name)
		if !s.has(c) {
			continue
		}
		member := arrow.Field{Name: ticketMark + c.GetType(), Type: arrow.BinaryTypes.Binary, Nullable: true}
		tickets := array.NewStructBuilder(memory.DefaultAllocator, arrow.StructOf(member))
		for row := range columns[i].Len() {
			isValid := columns[i].NullN() < columns[i].Len() && columns[i].IsValid(row)
			tickets.Append(isValid)
			if isValid {
				digest, err := s.put(ctx, columns[i], int64(row), s.types[member.Name])
				if err != nil {
					return nil, fmt.Errorf("the column %q can't be set aside during a query: %w", name, err)
				}
				tickets.FieldBuilder(0).(*array.BinaryBuilder).Append(digest[:])
			}
		}
		fields[i] = arrow.Field{Name: fields[i].Name, Type: tickets.Type(), Nullable: true}
		columns[i] = tickets.NewArray()
	}
	return array.NewRecordBatch(arrow.NewSchema(fields, nil), columns, batch.NumRows()), nil
}

// put casts one value to the given type, and stores it.
func (s *stash) put(ctx context.Context, column arrow.Array, row int64, to arrow.DataType) (digest [sha256.Size]byte, err error) {
	slice := array.NewSlice(column, row, row+1)
	defer slice.Release()
	// Copy the value, because serializing a slice may include bytes of neighbouring rows.
	value, err := exchange.Concat(slice)
	if err == nil {
		value, err = format.Cast(ctx, value, to)
	}
	if err != nil {
		return digest, err
	}
	schema := arrow.NewSchema([]arrow.Field{{Type: to}}, nil)
	encoded := &bytes.Buffer{}
	stream := ipc.NewWriter(encoded, ipc.WithSchema(schema))
	if err := errors.Join(
		stream.Write(array.NewRecordBatch(schema, []arrow.Array{format.Retyped(value.Data(), to)}, 1)), stream.Close(),
	); err != nil {
		return digest, err
	}
	digest = sha256.Sum256(encoded.Bytes())
	s.lock.Lock()
	defer s.lock.Unlock()
	if _, known := s.places[digest]; known {
		return digest, nil
	}
	s.places[digest] = extent{s.end, int64(encoded.Len())}
	s.end += int64(encoded.Len())
	if s.limit > 0 && s.end > s.limit {
		return digest, syscall.ENOSPC
	}
	_, err = encoded.WriteTo(s.file)
	return digest, err
}

// get reads the stashed value that a ticket refers to, and returns it as an array of one row.
func (s *stash) get(tickets *array.Struct, row int, to arrow.DataType) (arrow.Array, error) {
	if tickets.IsNull(row) {
		return array.MakeArrayOfNull(memory.DefaultAllocator, to, 1), nil
	}
	var digest [sha256.Size]byte
	copy(digest[:], tickets.Field(0).(*array.Binary).Value(row))
	s.lock.Lock()
	at := s.places[digest]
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

// restore replaces the tickets in a record batch of the query's result with the stashed values, and writes the
// records.
func (s *stash) restore(batch arrow.RecordBatch, write func(arrow.RecordBatch) error) error {
	if s == nil {
		return write(batch)
	}
	fields := batch.Schema().Fields()
	values := map[int][]arrow.Array{}
	for i, f := range fields {
		if t, ok := f.Type.(*arrow.StructType); ok && t.NumFields() == 1 && s.types[t.Field(0).Name] != nil {
			fields[i].Type = s.types[t.Field(0).Name]
			values[i] = []arrow.Array{array.MakeArrayOfNull(memory.DefaultAllocator, fields[i].Type, 0)}
		}
	}
	for from, to := int64(0), int64(0); ; from = to {
		for size := uint64(0); to < batch.NumRows() && size < restoredBytes; to++ {
			for i := range values {
				value, err := s.get(batch.Column(i).(*array.Struct), int(to), fields[i].Type)
				if err != nil {
					return err
				}
				// Count each value as at least largeValueBytes, because even a NULL may become a full-size array.
				values[i] = append(values[i], value)
				size += max(value.Data().SizeInBytes(), largeValueBytes)
			}
		}
		if err := writeWith(batch.NewSlice(from, to), fields, values, write); err != nil || to == batch.NumRows() {
			return err
		}
	}
}

// writeWith writes rows with some columns replaced by the given values, and releases the rows. Afterwards,
// `values` keeps only the first array of each column.
func writeWith(
	rows arrow.RecordBatch, fields []arrow.Field, values map[int][]arrow.Array, write func(arrow.RecordBatch) error,
) (err error) {
	defer rows.Release()
	columns := slices.Clone(rows.Columns())
	for i := range values {
		columns[i], err = exchange.Concat(values[i]...)
		if err != nil {
			return err
		}
		values[i] = values[i][:1:1]
	}
	restored := array.NewRecordBatch(arrow.NewSchema(fields, nil), columns, rows.NumRows())
	defer restored.Release()
	return write(restored)
}
