package source

import (
	"context"
	"errors"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file caches the rows of files such as Parquet, whose positions are row numbers. When a split's first row is
// missing from the DecodedCache, the reader decodes a window of the rows near it, whether or not they belong to the
// split. The following leases then find their rows in that window.
//
// A problem in a row must affect only the lease that contains the row. So if decoding a window fails,
// the window is cached without rows, and each lease in its range decodes its own rows as usual. The same applies to a
// window that is larger than the whole cache, which every lease would otherwise decode again.

const (
	// MaxRowWindowRows and maxRowWindowBytes limit the size of a window.
	MaxRowWindowRows  = 64 << 10
	maxRowWindowBytes = 4 << 20
	// windowAlignmentDivisor makes a window begin at a multiple of this fraction of its size. Leases don't arrive in
	// order, so the rows just before the first missing one are often needed next.
	windowAlignmentDivisor = 8
	// maxWindowsPerSplit is how many windows a split reads. Beyond them failures are rare, so it is cheaper to decode
	// the rest of the split at once.
	maxWindowsPerSplit = 2
	// minSliceRows is the size of the first record batches that a split gets; see processor.ReadAheadLimit.
	minSliceRows = 256
)

// RowDecoder converts the rows of a part to records, with exactly one record for each row.
type RowDecoder struct {
	// Name distinguishes the decoders of a stage, whose records may differ.
	Name string
	// Decode passes the records to emit in order, until emit fails.
	Decode func(ctx context.Context, part processor.Part, emit func(arrow.RecordBatch) error) error
}

// CanCacheRows reports whether ReadCachedRows applies to a split.
func (r *Reader) CanCacheRows(s *workpb.Split) bool {
	f := s.GetSource()
	hasRows := f.GetUnit() == workpb.Unit_UNIT_ROWS && !f.IsPrivate() && s.GetFrom() < min(s.GetTo(), f.GetRecords())
	return r.decodedCache != nil && hasRows && r.input.Format != pb.Format_FORMAT_FILES
}

// ReadCachedRows passes the first rows of a split to emit, and decodes them only if they are not cached. It returns the
// rest of the split, which the caller must read itself, or nil if there is no rest.
func (r *Reader) ReadCachedRows(
	ctx context.Context, s *workpb.Split, decoder RowDecoder, emit func(arrow.RecordBatch) error,
) (rest *workpb.Split, err error) {
	f := s.GetSource()
	if err := checkLocalFileUnchanged(f, r.options); err != nil {
		return nil, err
	}

	key := r.newDecodedKey(s, decoder.Name)
	at := s.GetFrom()
	end := min(s.GetTo(), f.GetRecords())
	for range maxWindowsPerSplit {
		window, err := r.decodedCache.findOrLoadRows(ctx, key, at, func() *decodedChunk { return r.decodeRowWindow(ctx, f, at, decoder) })
		if err != nil {
			return nil, err
		}
		at, err = emitWindowRows(window, s.GetFrom(), at, end, emit)
		window.release()
		if err != nil || at == end {
			return nil, err
		}
	}
	return &workpb.Split{Fragment: s.GetFragment(), Source: f, From: at, To: s.GetTo()}, nil
}

// emitWindowRows emits the rows [at, end), as far as the window has them, and returns the row at which it has stopped.
func emitWindowRows(window *decodedChunk, splitFrom, at, end int64, emit func(arrow.RecordBatch) error) (int64, error) {
	first := window.from
	for _, batch := range window.batches {
		for stop := min(first+batch.NumRows(), end); at < stop; {
			rows := min(processor.ReadAheadLimit(at-splitFrom, minSliceRows), stop-at)
			slice := sliceKeepingLocations(batch, at-first, rows)
			err := emit(slice)
			slice.Release()
			if err != nil {
				return at, err
			}
			at += rows
		}
		first += batch.NumRows()
	}
	return at, nil
}

// locatedSlice is a slice of a record batch that implements processor.RowLocator.
type locatedSlice struct {
	arrow.RecordBatch
	whole    processor.RowLocator
	firstRow int
}

// LocateRow returns a row's file, and its offset there.
func (s locatedSlice) LocateRow(row int) (file string, offset int64) {
	return s.whole.LocateRow(s.firstRow + row)
}

func sliceKeepingLocations(batch arrow.RecordBatch, from, rows int64) arrow.RecordBatch {
	slice := batch.NewSlice(from, from+rows)
	if locator, ok := batch.(processor.RowLocator); ok {
		return locatedSlice{slice, locator, int(from)}
	}
	return slice
}

// findOrLoadRows returns a window that contains the row `at`, and calls load if there is none. The caller must release
// the window. Only one window of a file is loaded at a time, because the slots usually miss the same rows.
func (c *DecodedCache) findOrLoadRows(ctx context.Context, key decodedKey, at int64, load func() *decodedChunk) (*decodedChunk, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for {
		if ctx.Err() != nil {
			return nil, context.Cause(ctx)
		}
		if window := c.findChunk(key, at); window != nil {
			return window, nil
		}
		if c.rowLoads[key] == nil {
			break
		}
		c.awaitUnlocked(ctx, c.rowLoads[key])
	}

	loaded := make(chan struct{})
	c.rowLoads[key] = loaded
	defer close(loaded)
	defer delete(c.rowLoads, key)

	var window *decodedChunk
	c.runUnlocked(func() { window = load() })
	if ctx.Err() != nil {
		window.release()
		return nil, context.Cause(ctx)
	}
	window.key = key
	c.addChunk(window)
	return window, nil
}

var errWindowExceedsCache = errors.New("the decoded rows don't fit into the cache")

// decodeRowWindow decodes a window that contains the row `at`.
func (r *Reader) decodeRowWindow(ctx context.Context, f *workpb.Fragment, at int64, decoder RowDecoder) *decodedChunk {
	storedRowBytes := max(f.GetSizeBytes()/f.GetRecords(), 1)
	rows := min(max(maxRowWindowBytes/storedRowBytes, 1), MaxRowWindowRows)
	from := at - at%max(rows/windowAlignmentDivisor, 1)
	to := min(from+rows, f.GetRecords())

	// The next window probably lies in the same row group, so a remote file's bytes are worth keeping.
	rereading := *r
	rereading.options.expectsRereads = true
	part := rereading.uncachedPart(&workpb.Split{Source: f, From: from, To: to})

	window := &decodedChunk{from: from, to: from}
	isFull := false
	err := decoder.Decode(ctx, part, func(batch arrow.RecordBatch) error {
		if isFull || batch.NumRows() == 0 {
			return nil
		}
		batch.Retain()
		window.batches = append(window.batches, batch)
		window.to += batch.NumRows()
		for _, column := range batch.Columns() {
			window.sizeBytes += int64(column.Data().SizeInBytes())
		}
		if window.sizeBytes > r.decodedCache.maxBytes {
			return errWindowExceedsCache
		}

		// The file's size says little about rows that compress well, so the rows before `at` may fill the window alone.
		if window.sizeBytes >= maxRowWindowBytes && window.to <= at {
			window.release()
			window = &decodedChunk{from: window.to, to: window.to}
		}
		isFull = window.sizeBytes >= maxRowWindowBytes && window.to < to
		if isFull {
			return processor.ErrNoMoreInputNeeded
		}
		return nil
	})

	hasFailed := err != nil && !errors.Is(err, processor.ErrNoMoreInputNeeded)
	isComplete := isFull || window.to == to
	if hasFailed || !isComplete || checkLocalFileUnchanged(f, r.options) != nil {
		window.release()
		return &decodedChunk{from: from, to: to}
	}
	return window
}

// readRecordsThroughCache implements Part.Records for a split to which CanCacheRows applies.
func (r *Reader) readRecordsThroughCache(ctx context.Context, s *workpb.Split) processor.Records {
	return func(yield func(arrow.RecordBatch, error) bool) {
		emit := func(batch arrow.RecordBatch) error {
			if !yield(batch, nil) {
				return processor.ErrNoMoreInputNeeded
			}
			return nil
		}

		rest, err := r.ReadCachedRows(ctx, s, RowDecoder{Name: "records", Decode: emitPartRecords}, emit)
		if rest != nil {
			err = emitPartRecords(ctx, r.uncachedPart(rest), emit)
		}
		if err != nil && err != processor.ErrNoMoreInputNeeded {
			yield(nil, err)
		}
	}
}

func (r *Reader) uncachedPart(s *workpb.Split) processor.Part {
	return r.WithDecodedCache(nil, "").Parts([]*workpb.Split{s})[0]
}

// emitPartRecords decodes a part with its format's own reader.
func emitPartRecords(ctx context.Context, part processor.Part, emit func(arrow.RecordBatch) error) error {
	for batch, err := range part.Records(ctx) {
		if err != nil {
			return err
		}
		if err := emit(batch); err != nil {
			return err
		}
	}
	return nil
}
