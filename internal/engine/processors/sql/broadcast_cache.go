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

	"github.com/millrace/millrace/internal/base/netwait"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
)

// A broadcast table is one that every batch of a stage reads in full, such as the small side of a join. To avoid
// fetching and decoding it for each batch, the first scan on a worker saves a decoded copy, which all slots then share.
// A copy is kept in memory as far as the engine's budget allows, and continues in a temporary file. If the disk budget
// is exhausted too, the copy is discarded, and each scan reads the original table.
//
// Copies are reference counted, so that a new version of a table can replace one that scans are still reading.

// spillBufferBytes is the buffer size for the file of a shared copy, in bytes.
const spillBufferBytes = 64 << 10

// errBroadcastCacheFull means that the worker can't keep a copy of a table.
var errBroadcastCacheFull = errors.New("there is no room for a copy of the table")

// byteBudget limits the total size of an engine's shared copies.
type byteBudget struct {
	maxBytes  int64
	usedBytes atomic.Int64
}

// tryReserve reserves bytes, if they are free.
func (b *byteBudget) tryReserve(bytes int64) bool {
	if b.usedBytes.Add(bytes) <= b.maxBytes {
		return true
	}
	b.usedBytes.Add(-bytes)
	return false
}

// broadcastCache has a step's copies of its broadcast tables. All slots of the worker read the same copies.
type broadcastCache struct {
	engine  *Engine
	lock    sync.Mutex
	entries map[broadcastCacheKey]*cachedBroadcast
}

// broadcastCacheKey identifies a set of columns of a table. If columns is empty, it means all columns.
type broadcastCacheKey struct{ table, columns string }

// cachedBroadcast holds the decoded records of one version of a table. They are kept in memory up to the engine's
// budget, and the rest goes to a file.
type cachedBroadcast struct {
	engine       *Engine
	tableVersion string
	refCount     atomic.Int64 // the running scans, plus 1 while broadcastCache lists the copy

	networkWait netwait.Meter // the time that loading waits for the network, which also delays other scans
	// loadLock is a mutex for which a scan can stop waiting when it is cancelled. It is held while a scan loads the
	// fields below, or checks isLoaded and exceedsBudget. Once isLoaded is set, scans read the records without it.
	loadLock      chan struct{}
	isLoaded      bool
	exceedsBudget bool // the copy didn't fit, so each scan reads the table itself

	rowCount               int64
	batches                []arrow.RecordBatch
	spillFile              *os.File // already unlinked; nil if all records are in memory
	memoryBytes, fileBytes int64
}

// scanTable returns a table's records for one scan. The first scan loads the shared copy by calling `original`, and
// concurrent scans wait until it has finished.
func (b *broadcastCache) scanTable(
	ctx context.Context, t *queryTable, columns string, original func(context.Context) processor.Records,
) processor.Records {
	if !t.usesBroadcastCache {
		return original(ctx)
	}

	return func(yield func(arrow.RecordBatch, error) bool) {
		c := b.acquire(broadcastCacheKey{t.GetName(), columns}, t.dataVersion)
		defer c.release()
		switch err := c.ensureLoaded(ctx, original); err {
		case nil:
			t.cachedRowCount.Store(c.rowCount)
			c.yieldBatches(yield)
		case errBroadcastCacheFull:
			original(ctx)(yield)
		default:
			yield(nil, err)
		}
	}
}

// acquire returns the copy for the given version, replacing the copy of any other version. The caller must release
// it.
func (b *broadcastCache) acquire(key broadcastCacheKey, version string) *cachedBroadcast {
	b.lock.Lock()
	defer b.lock.Unlock()
	c := b.entries[key]
	if c == nil || c.tableVersion != version {
		if c != nil {
			c.release()
		}
		c = &cachedBroadcast{engine: b.engine, tableVersion: version, loadLock: make(chan struct{}, 1)}
		c.refCount.Add(1)
		b.entries[key] = c
	}
	c.refCount.Add(1)
	return c
}

func (b *broadcastCache) close() {
	b.lock.Lock()
	defer b.lock.Unlock()
	for _, c := range b.entries {
		c.release()
	}
	clear(b.entries)
}

// ensureLoaded fills the copy with the original records, unless an earlier scan has already done so. If reading fails,
// the next scan tries again.
func (c *cachedBroadcast) ensureLoaded(ctx context.Context, original func(context.Context) processor.Records) error {
	defer netwait.BeginWaitOnMeter(ctx, &c.networkWait)()
	select {
	case c.loadLock <- struct{}{}:
		defer func() { <-c.loadLock }()
	case <-ctx.Done():
		return context.Cause(ctx)
	}

	switch {
	case c.isLoaded:
		return nil
	case c.exceedsBudget:
		return errBroadcastCacheFull
	}

	// Clean up in a defer, so that it also happens if the reader panics. A stream job keeps running after such a
	// panic.
	defer func() {
		if !c.isLoaded {
			c.free()
		}
	}()
	err := c.appendRecords(original(netwait.WithMeter(ctx, &c.networkWait)))
	if ctx.Err() != nil { // after a cancellation the records may be incomplete, so don't keep them
		return context.Cause(ctx)
	}
	c.isLoaded = err == nil
	c.exceedsBudget = err == errBroadcastCacheFull
	return err
}

// appendRecords appends all records to the copy.
func (c *cachedBroadcast) appendRecords(original processor.Records) error {
	var buffer *bufio.Writer
	var overflow *ipc.Writer
	for batch, err := range original {
		if err != nil {
			return err
		}
		c.rowCount += batch.NumRows()

		if overflow == nil {
			if c.tryKeepInMemory(batch) {
				continue
			}
			buffer = bufio.NewWriterSize(c, spillBufferBytes)
			overflow = ipc.NewWriter(buffer, ipc.WithSchema(batch.Schema()))
		}
		if batch.NumRows() == 0 {
			continue
		}
		if err := overflow.Write(batch); err != nil {
			return errBroadcastCacheFull
		}
	}

	if overflow == nil {
		return nil
	}
	if err := errors.Join(overflow.Close(), buffer.Flush()); err != nil {
		return errBroadcastCacheFull
	}

	return nil
}

// tryKeepInMemory keeps a batch in memory, if the budget allows it.
func (c *cachedBroadcast) tryKeepInMemory(batch arrow.RecordBatch) bool {
	var bytes int64
	for _, column := range batch.Columns() {
		bytes += int64(column.Data().SizeInBytes())
	}
	if !c.engine.broadcastMemoryBudget.tryReserve(bytes) {
		return false
	}

	// Keep only the columns, because a record batch from a decoder also retains the text that it was parsed from.
	batch = array.NewRecordBatch(batch.Schema(), batch.Columns(), batch.NumRows())
	c.batches = append(c.batches, batch)
	c.memoryBytes += bytes
	return true
}

// Write appends bytes to the copy's file. The first call creates the file.
func (c *cachedBroadcast) Write(p []byte) (_ int, err error) {
	folder := c.engine.opts.TempDir
	if folder == "" || !c.engine.broadcastDiskBudget.tryReserve(int64(len(p))) {
		return 0, errBroadcastCacheFull
	}

	c.fileBytes += int64(len(p))
	if c.spillFile == nil {
		c.spillFile, err = os.CreateTemp(folder, "table-")
		if err != nil {
			return 0, err
		}
		_ = os.Remove(c.spillFile.Name()) // if this fails, the file is removed with the worker's folder
	}
	return c.spillFile.Write(p)
}

// yieldBatches reads a loaded copy.
func (c *cachedBroadcast) yieldBatches(yield func(arrow.RecordBatch, error) bool) {
	for _, batch := range c.batches {
		if !yield(batch, nil) {
			return
		}
	}
	if c.spillFile != nil {
		format.ReadArrowRecords(bufio.NewReaderSize(io.NewSectionReader(c.spillFile, 0, c.fileBytes), spillBufferBytes))(yield)
	}
}

func (c *cachedBroadcast) release() {
	if c.refCount.Add(-1) == 0 {
		c.free()
	}
}

// free empties the copy, and returns its bytes to the budgets.
func (c *cachedBroadcast) free() {
	for _, batch := range c.batches {
		batch.Release()
	}
	if c.spillFile != nil {
		c.spillFile.Close()
	}

	c.engine.broadcastMemoryBudget.usedBytes.Add(-c.memoryBytes)
	c.engine.broadcastDiskBudget.usedBytes.Add(-c.fileBytes)
	c.batches = nil
	c.spillFile = nil
	c.rowCount = 0
	c.memoryBytes = 0
	c.fileBytes = 0
}
