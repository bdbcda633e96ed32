package pg

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"sync/atomic"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"
	"golang.org/x/sync/errgroup"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file reads one snapshot of a table, on several connections if the table is large:
//
//  1. The first connection locks the table and takes the snapshot.
//  2. The table is divided into ranges of pages, which a query selects by the physical row address, ctid.
//  3. Extra connections import the snapshot. Each connection claims one range after another, and sends its rows to a
//     channel as record batches.
//
// A view, a query or a scan that can use an index is read by a single query instead.

const (
	// maxConnections limits the load that one job puts on a database.
	maxConnections = 8
	// pagesPerRange is the number of table pages that one query reads. A page usually has 8 KiB.
	pagesPerRange = 2048
	// A record batch ends after maxBatchRows rows, or maxBatchBytes bytes.
	maxBatchRows, maxBatchBytes = 32 << 10, 4 << 20

	beginReadOnlySQL = "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY"
)

// Read yields the wanted rows of one snapshot, with the planned columns and in the given time zone. The rows of a
// view or a query keep their order. The function notify receives notes, and may be nil. A Table can be read only
// once.
func (t *Table) Read(
	ctx context.Context, planned []*workpb.Column, zone string, wanted *workpb.PostgresRead, notify func(*pb.Note),
) processor.Records {
	return func(yield func(arrow.RecordBatch, error) bool) {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		s := &tableScan{Table: t, schema: schemaWithTimeZone(zone, planned), batches: make(chan arrow.RecordBatch)}
		var err error
		go func() {
			defer close(s.batches)
			if err = t.waitForOpenTransactions(ctx, wanted.GetCursor(), notify); err == nil {
				err = s.run(ctx, planned, wanted)
			}
		}()

		// Drain the channel even if the caller stops early, so that the goroutine ends before err is read.
		wantsMore := true
		for batch := range s.batches {
			wantsMore = wantsMore && yield(batch, nil)
			if !wantsMore {
				cancel()
			}
		}
		if wantsMore && err != nil {
			yield(nil, cmp.Or(ctx.Err(), t.explainReadError(err)))
		}
	}
}

func schemaWithTimeZone(zone string, columns []*workpb.Column) *arrow.Schema {
	fields := format.ToArrowSchema(columns).Fields()
	for i := range fields {
		fields[i] = format.TransformField(fields[i], func(f arrow.Field) arrow.Field {
			if t, is := f.Type.(*arrow.TimestampType); is && t.TimeZone != "" {
				f.Type = &arrow.TimestampType{Unit: t.Unit, TimeZone: cmp.Or(zone, t.TimeZone)}
			}
			return f
		})
	}
	return arrow.NewSchema(fields, nil)
}

// tableScan is one pass over a table.
type tableScan struct {
	*Table
	*selectStatement
	schema            *arrow.Schema
	batches           chan arrow.RecordBatch
	pageRangeCount    int64        // the number of page ranges; 1 if one query reads all rows
	claimedPageRanges atomic.Int64 // the number of ranges that connections have taken
}

// run sends all rows to s.batches. It begins with an empty batch, so that even an empty table has a schema.
func (s *tableScan) run(ctx context.Context, planned []*workpb.Column, wanted *workpb.PostgresRead) (err error) {
	mayLock, pages := s.queryMayLockAndPageCount(ctx)
	start := beginReadOnlySQL
	// Lock the table before taking the snapshot. If the table were rewritten after the snapshot, it would look
	// empty.
	if mayLock {
		start += "; LOCK TABLE " + s.fromSQL + " IN ACCESS SHARE MODE"
	}
	if _, err := s.conn.Begin(ctx, start); err != nil {
		return err
	}

	s.columns, err = s.queryColumns(ctx)
	if err != nil {
		return err
	}
	sameColumn := func(a, b *workpb.Column) bool { return a.GetName() == b.GetName() && a.GetType() == b.GetType() }
	if !slices.EqualFunc(planned, s.Columns(), sameColumn) {
		return processor.Fatal("the columns of %s have changed since the job was planned: start a new job", s.DisplayName())
	}

	s.selectStatement = s.newSelectStatement(wanted)
	s.pageRangeCount = max((pages+pagesPerRange-1)/pagesPerRange, 1)
	if err := s.useSingleQueryIfIndexed(ctx); err != nil {
		return err
	}

	if err := s.sendBatch(ctx, processor.NewEmptyBatch(s.schema)); err != nil {
		return err
	}
	if err := s.readInParallel(ctx); err != nil || s.pageRangeCount == 1 {
		return err
	}
	return s.checkNoPartitionAttached(ctx)
}

// checkNoPartitionAttached fails if an existing table was attached as a partition after the snapshot was taken. The
// reader's locks can't prevent that. The result would be incomplete, because only the page ranges that are read
// afterwards include the new partition's rows. The check compares pg_partition_tree, which ignores the snapshot,
// with pg_class, which respects it.
func (s *tableScan) checkNoPartitionAttached(ctx context.Context) error {
	var attached bool
	err := s.conn.QueryRow(ctx, `
		SELECT EXISTS (SELECT FROM pg_partition_tree($1::regclass) JOIN pg_class c ON c.oid = relid WHERE level > 0 AND NOT relispartition)`,
		s.fromSQL).Scan(&attached)
	if attached {
		return errors.New("a partition was attached while the table was read")
	}
	return err
}

// queryMayLockAndPageCount reports whether the user may lock the table. If the table can be read in ranges of pages, it
// also returns the number of pages in the largest partition. Reading in ranges requires PostgreSQL 14 or later, and a
// table that is stored in the database's own heap.
func (t *Table) queryMayLockAndPageCount(ctx context.Context) (mayLock bool, pages int64) {
	if t.Query != "" {
		return false, 0
	}
	// Ignore errors, such as those from another database that speaks PostgreSQL's protocol. A single query then
	// reads all rows.
	_ = t.conn.QueryRow(ctx, `
		SELECT c.relkind IN ('r', 'p', 'v') AND has_table_privilege(c.oid, 'SELECT'), (
			SELECT CASE WHEN current_setting('server_version_num')::int >= 140000 AND bool_and(am.amname IS NOT DISTINCT FROM 'heap' AND NOT p.relhassubclass)
				THEN max(pg_relation_size(p.oid)) / current_setting('block_size')::int ELSE 0 END
			FROM pg_class p LEFT JOIN pg_am am ON am.oid = p.relam
			WHERE p.oid IN (SELECT relid FROM pg_partition_tree(c.oid) WHERE isleaf UNION SELECT c.oid WHERE c.relkind <> 'p'))
		FROM pg_class c WHERE c.oid = $1::regclass`, t.fromSQL).Scan(&mayLock, &pages)
	// Report no pages, so that one query reads all rows. Parallel reading needs the lock; see
	// tableScan.readOnExtraConnection.
	if !mayLock {
		return false, 0
	}
	return true, pages
}

// useSingleQueryIfIndexed switches to a single query for all rows if the database would use an index. Otherwise each
// range would search that index again.
func (s *tableScan) useSingleQueryIfIndexed(ctx context.Context) error {
	if s.pageRangeCount == 1 || len(s.whereConditions) == 0 {
		return nil
	}
	plan, err := s.runExplain(ctx, s.selectStatement, s.buildSQL())
	if strings.Contains(plan, "Index Cond:") {
		s.pageRangeCount = 1
	}
	return err
}

// snapshotIDPattern matches the name of an exported snapshot.
var snapshotIDPattern = regexp.MustCompile(`^[0-9A-F-]+$`)

// readInParallel reads all page ranges. If there are several ranges, it opens additional connections.
func (s *tableScan) readInParallel(ctx context.Context) error {
	readers, ctx := errgroup.WithContext(ctx)
	// joinCtx ends when the first connection runs out of ranges, so that the scan doesn't wait for extra connections
	// that are still being opened.
	joinCtx, stopJoining := context.WithCancel(ctx)
	if helpers := min(s.pageRangeCount, int64(runtime.GOMAXPROCS(0)), maxConnections) - 1; helpers > 0 {
		var snapshot string
		err := s.conn.QueryRow(ctx, "SELECT pg_export_snapshot()").Scan(&snapshot)
		if err != nil || !snapshotIDPattern.MatchString(snapshot) {
			stopJoining()
			return cmp.Or(err, errMalformedValue)
		}
		for range helpers {
			readers.Go(func() error { return s.readOnExtraConnection(ctx, joinCtx, snapshot) })
		}
	}

	readers.Go(func() error {
		defer stopJoining()
		return s.readPageRanges(ctx, s.conn)
	})
	return readers.Wait()
}

// readOnExtraConnection reads page ranges on an additional connection. If that connection can't join the snapshot, the
// other connections do its work. The connection doesn't wait for its table lock, to avoid a deadlock: it might queue
// behind an ALTER TABLE, which in turn waits for the first connection.
func (s *tableScan) readOnExtraConnection(ctx, joinCtx context.Context, snapshot string) error {
	conn, err := connectWithConfig(joinCtx, s.networkRules, s.config)
	if err != nil {
		return nil
	}
	defer conn.Close(context.Background())
	join := fmt.Sprintf("%s; SET TRANSACTION SNAPSHOT '%s'; LOCK TABLE %s IN ACCESS SHARE MODE NOWAIT", beginReadOnlySQL, snapshot, s.fromSQL)
	if _, err := conn.Begin(joinCtx, join); err != nil {
		return nil
	}
	return s.readPageRanges(ctx, conn)
}

// readPageRanges reads ranges until none is left. The first and the last range are open-ended, so the number of pages
// need not be exact.
func (s *tableScan) readPageRanges(ctx context.Context, conn *Conn) error {
	builder := s.newBatchBuilder()
	for n := s.claimedPageRanges.Add(1); n <= s.pageRangeCount; n = s.claimedPageRanges.Add(1) {
		var pages []string
		if n > 1 {
			pages = append(pages, fmt.Sprintf("ctid >= '(%d,0)'", (n-1)*pagesPerRange))
		}
		if n < s.pageRangeCount {
			pages = append(pages, fmt.Sprintf("ctid < '(%d,0)'", n*pagesPerRange))
		}

		// An early return leaves the result unread. That is fine, because the connection is then closed.
		result := conn.PgConn().ExecParams(ctx, s.buildSQL(pages...), s.parameterValues, s.parameterTypeOIDs, nil, s.resultFormatCodes)
		for result.NextRow() {
			if err := builder.appendRow(ctx, result.Values()); err != nil {
				return err
			}
		}
		if _, err := result.Close(); err != nil {
			return err
		}
	}
	return builder.flush(ctx)
}

func (s *tableScan) sendBatch(ctx context.Context, batch arrow.RecordBatch) error {
	select {
	case s.batches <- batch:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// batchBuilder collects the next record batch of one connection.
type batchBuilder struct {
	*tableScan
	columnBuilders      []array.Builder // one for each selected column
	rowCount, byteCount int
}

func (s *tableScan) newBatchBuilder() *batchBuilder {
	b := &batchBuilder{tableScan: s}
	for _, i := range s.selectedColumnIndexes {
		b.columnBuilders = append(b.columnBuilders, array.NewBuilder(memory.DefaultAllocator, s.schema.Field(i).Type))
	}
	return b
}

func (b *batchBuilder) appendRow(ctx context.Context, values [][]byte) error {
	if len(values) != len(b.columnBuilders) {
		return errMalformedValue
	}
	for i, value := range values {
		c := b.columns[b.selectedColumnIndexes[i]]
		if err := c.appendValue(b.columnBuilders[i], value); err != nil {
			return processor.Fatal("the column %q of %s has %v: leave the column out, or read it as text through a view or ?query=, as in %s::text",
				c.name, b.DisplayName(), err, quoteIdentifier(c.name))
		}
		b.byteCount += len(value)
	}
	b.rowCount++
	if b.rowCount < maxBatchRows && b.byteCount < maxBatchBytes {
		return nil
	}
	return b.flush(ctx)
}

// flush sends the rows. The columns that were not selected are NULL.
func (b *batchBuilder) flush(ctx context.Context) error {
	if b.rowCount == 0 {
		return nil
	}
	columns := make([]arrow.Array, b.schema.NumFields())
	for i, builder := range b.columnBuilders {
		columns[b.selectedColumnIndexes[i]] = builder.NewArray()
		builder.Reserve(b.rowCount)
	}
	for i, column := range columns {
		if column == nil {
			columns[i] = array.MakeArrayOfNull(memory.DefaultAllocator, b.schema.Field(i).Type, b.rowCount)
		}
	}
	batch := array.NewRecordBatch(b.schema, columns, int64(b.rowCount))
	b.rowCount = 0
	b.byteCount = 0
	return b.sendBatch(ctx, batch)
}
