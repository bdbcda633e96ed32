package sql

import (
	"bufio"
	"context"
	"errors"
	"io"
	"os"
	"sync"
	"sync/atomic"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/ipc"

	"github.com/millrace/millrace/internal/base/linkwait"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
)

// copyBuffer is the buffer size for the file of a shared copy, in bytes.
const copyBuffer = 64 << 10

// errNoRoom means that the worker can't keep a copy of a table.
var errNoRoom = errors.New("there is no room for a copy of the table")

// budget limits the total size of an engine's shared copies.
type budget struct {
	limit int64
	used  atomic.Int64
}

// take reserves bytes, if they are free.
func (b *budget) take(bytes int64) bool {
	if b.used.Add(bytes) <= b.limit {
		return true
	}
	b.used.Add(-bytes)
	return false
}

// sharedTables has a step's copies of its broadcast tables. All slots of the worker read the same copies.
type sharedTables struct {
	engine *Engine
	lock   sync.Mutex
	copies map[copyKey]*sharedCopy
}

// copyKey identifies a set of columns of a table. If columns is empty, it means all columns.
type copyKey struct{ table, columns string }

// sharedCopy holds the decoded records of one version of a table. They are kept in memory up to the engine's
// budget, and the rest goes to a file.
type sharedCopy struct {
	engine  *Engine
	version string
	users   atomic.Int64 // the running scans, plus 1 while sharedTables lists the copy

	link linkwait.Meter // the time that loading waits for the network, which also delays other scans
	// turn is a lock. It is held while a scan loads the fields below, or checks loaded and unfit.
	turn   chan struct{}
	loaded bool
	unfit  bool // there was no room, so each scan reads the table itself

	rows                   int64
	batches                []arrow.RecordBatch
	file                   *os.File // already unlinked; nil if all records are in memory
	memoryBytes, fileBytes int64
}

// records returns a table's records for one scan. The first scan loads the shared copy by calling `original`, and
// concurrent scans wait until it has finished.
func (s *sharedTables) records(
	ctx context.Context, t *table, columns string, original func(context.Context) processor.Records,
) processor.Records {
	if !t.shared {
		return original(ctx)
	}
	return func(yield func(arrow.RecordBatch, error) bool) {
		c := s.acquire(copyKey{t.GetName(), columns}, t.version)
		defer c.release()
		switch err := c.load(ctx, original); err {
		case nil:
			t.rows.Store(c.rows)
			c.scan(yield)
		case errNoRoom:
			original(ctx)(yield)
		default:
			yield(nil, err)
		}
	}
}

// acquire returns the copy for the given version, replacing the copy of any other version. The caller must release
// it.
func (s *sharedTables) acquire(key copyKey, version string) *sharedCopy {
	s.lock.Lock()
	defer s.lock.Unlock()
	c := s.copies[key]
	if c == nil || c.version != version {
		if c != nil {
			c.release()
		}
		c = &sharedCopy{engine: s.engine, version: version, turn: make(chan struct{}, 1)}
		c.users.Add(1)
		s.copies[key] = c
	}
	c.users.Add(1)
	return c
}

func (s *sharedTables) close() {
	s.lock.Lock()
	defer s.lock.Unlock()
	for _, c := range s.copies {
		c.release()
	}
	clear(s.copies)
}

// load fills the copy with the original records, unless an earlier scan has already done so. If reading fails, the
// next scan tries again.
func (c *sharedCopy) load(ctx context.Context, original func(context.Context) processor.Records) error {
	defer linkwait.For(ctx, &c.link)()
	select {
	case c.turn <- struct{}{}:
		defer func() { <-c.turn }()
	case <-ctx.Done():
		return context.Cause(ctx)
	}
	switch {
	case c.loaded:
		return nil
	case c.unfit:
		return errNoRoom
	}
	// Clean up in a defer, so that it also happens if the reader panics. A stream job keeps running after such a
	// panic.
	defer func() {
		if !c.loaded {
			c.free()
		}
	}()
	err := c.fill(original(linkwait.With(ctx, &c.link)))
	if ctx.Err() != nil { // after a cancellation the records may be incomplete, so don't keep them
		return context.Cause(ctx)
	}
	c.loaded = err == nil
	c.unfit = err == errNoRoom
	return err
}

// fill appends all records to the copy.
func (c *sharedCopy) fill(original processor.Records) error {
	var buffer *bufio.Writer
	var overflow *ipc.Writer
	for batch, err := range original {
		if err != nil {
			return err
		}
		c.rows += batch.NumRows()
		if overflow == nil {
			if c.hold(batch) {
				continue
			}
			buffer = bufio.NewWriterSize(c, copyBuffer)
			overflow = ipc.NewWriter(buffer, ipc.WithSchema(batch.Schema()))
		}
		if batch.NumRows() > 0 && overflow.Write(batch) != nil {
			return errNoRoom
		}
	}
	if overflow != nil && errors.Join(overflow.Close(), buffer.Flush()) != nil {
		return errNoRoom
	}
	return nil
}

// hold keeps a batch in memory, if the budget allows it.
func (c *sharedCopy) hold(batch arrow.RecordBatch) bool {
	var bytes int64
	for _, column := range batch.Columns() {
		bytes += int64(column.Data().SizeInBytes())
	}
	if !c.engine.sharedMemory.take(bytes) {
		return false
	}
	// Keep only the columns, because a record batch from a decoder also retains the text that it was parsed from.
	batch = array.NewRecordBatch(batch.Schema(), batch.Columns(), batch.NumRows())
	c.batches = append(c.batches, batch)
	c.memoryBytes += bytes
	return true
}

// Write appends bytes to the copy's file. The first call creates the file.
func (c *sharedCopy) Write(p []byte) (_ int, err error) {
	folder := c.engine.opts.TempDir
	if folder == "" || !c.engine.sharedDisk.take(int64(len(p))) {
		return 0, errNoRoom
	}
	c.fileBytes += int64(len(p))
	if c.file == nil {
		c.file, err = os.CreateTemp(folder, "table-")
		if err != nil {
			return 0, err
		}
		_ = os.Remove(c.file.Name()) // if this fails, the file is removed with the worker's folder
	}
	return c.file.Write(p)
}

// scan reads a loaded copy.
func (c *sharedCopy) scan(yield func(arrow.RecordBatch, error) bool) {
	for _, batch := range c.batches {
		if !yield(batch, nil) {
			return
		}
	}
	if c.file != nil {
		format.ArrowRecords(bufio.NewReaderSize(io.NewSectionReader(c.file, 0, c.fileBytes), copyBuffer))(yield)
	}
}

func (c *sharedCopy) release() {
	if c.users.Add(-1) == 0 {
		c.free()
	}
}

// free empties the copy, and returns its bytes to the budgets.
func (c *sharedCopy) free() {
	for _, batch := range c.batches {
		batch.Release()
	}
	if c.file != nil {
		c.file.Close()
	}
	c.engine.sharedMemory.used.Add(-c.memoryBytes)
	c.engine.sharedDisk.used.Add(-c.fileBytes)
	c.batches = nil
	c.file = nil
	c.rows = 0
	c.memoryBytes = 0
	c.fileBytes = 0
}
