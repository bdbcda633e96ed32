package remoteparquet

import (
	"cmp"
	"context"
	"errors"
	"math"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/netwait"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bucket"
)

// This file turns the remote parts of a batch into local ones. For each part, it reads the file's footer, and finds the
// blocks (runs of row groups) that overlap the part's rows. Each block becomes one excerpt, which is downloaded unless
// the disk cache already has it. Because an excerpt omits the row groups that can't match, the part's row numbers are
// finally translated to those of the excerpt.

// BatchFetcher holds the excerpts that one attempt at a batch reads. An excerpt is a local copy of some row groups and
// columns of a remote Parquet file.
type BatchFetcher struct {
	folder           *CacheFolder
	lock             sync.Mutex
	excerptRefs      []excerptRef
	isWorthSplitting bool // true if splitting the batch in half may reduce the disk space that it needs
}

type excerptRef struct {
	*excerpt
	isPartlyRead bool // other batches will read more rows of the excerpt
}

// FetchRequest describes which data of some parts to fetch, and how the data will be used.
type FetchRequest struct {
	// Selection names the columns and rows to fetch. It is nil to fetch everything. Two requests share excerpts
	// only if they have the same Selection pointer.
	Selection *workpb.Selection
	// WillBeReread means that later batches will read the same parts, so the excerpts are worth keeping.
	WillBeReread bool
	// IsBatchSplittable means that the parts are the input of a batch that can be split in half if it needs too much
	// disk space.
	IsBatchSplittable bool
}

// NewBatchFetcher returns a fetcher for one attempt at a batch, which the caller closes.
func (f *CacheFolder) NewBatchFetcher() *BatchFetcher { return &BatchFetcher{folder: f} }

// Close releases the batch's excerpts. The fetcher may still be used afterwards to fetch other excerpts.
func (b *BatchFetcher) Close() {
	for _, ref := range b.excerptRefs {
		b.folder.cache.releaseExcerpt(ref.excerpt, ref.isPartlyRead)
	}
	b.excerptRefs = nil
}

// RetainExcerpts keeps the batch's excerpts after the batch is closed. Call it if the batch will be split, so that the
// smaller batches can reuse the excerpts.
func (b *BatchFetcher) RetainExcerpts() {
	b.folder.cache.lock.Lock()
	defer b.folder.cache.lock.Unlock()
	for _, ref := range b.excerptRefs {
		ref.keepUntilNextUse = true
	}
}

// ReplacePathsWithURLs replaces the paths of excerpts in a message with the URLs of their objects.
func (b *BatchFetcher) ReplacePathsWithURLs(message string) string {
	for _, ref := range b.excerptRefs {
		message = strings.ReplaceAll(message, ref.path, ref.object.url)
	}
	return message
}

// maxUnsplitBlocks is the largest number of blocks (runs of row groups) for which a batch is not split to save disk
// space. Splitting such a batch may not help, because even a batch of two rows can span two blocks.
const maxUnsplitBlocks = 2

// diskSpaceTimeout is how long a batch waits for other batches to release excerpts.
const diskSpaceTimeout = time.Minute

// Fetch downloads excerpts for the given parts of remote Parquet files. It returns local parts in the same
// order, which the caller reads by their Path. They may omit rows that don't meet the selection's condition.
//
// If the cache is full, the outcome depends on the batch:
//   - A large splittable batch fails as if it had run out of memory, so that it is split in half.
//   - A batch that already holds excerpts fails, because other batches may be waiting for their disk space.
//   - Any other batch waits for space.
func (b *BatchFetcher) Fetch(ctx context.Context, parts []processor.Part, r FetchRequest) ([]processor.Part, error) {
	cache := b.folder.cache
	holdsExcerpts := len(b.excerptRefs) > 0
	waitCtx, cancel := context.WithTimeout(ctx, diskSpaceTimeout)
	defer cancel()

	for {
		local, err := b.fetchParts(ctx, parts, r)
		blocks := slices.Concat(local...)
		if r.IsBatchSplittable && max(len(parts), len(blocks)) > maxUnsplitBlocks {
			b.isWorthSplitting = true
		}

		fullErr, isCacheFull := errors.AsType[cacheFullError](err)
		switch {
		case !isCacheFull:
			return slices.Concat(blocks...), err
		case b.isWorthSplitting:
			return nil, processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_KILLED_MEMORY, "%v", err)
		case holdsExcerpts:
			return nil, err
		}

		// Release what has been fetched so far before waiting, so that waiting batches can't block each other.
		needed := fullErr.neededBytes + b.excerptBytes()
		b.Close()
		if !cache.waitForSpace(waitCtx, needed) {
			return nil, cmp.Or(context.Cause(ctx), err)
		}
	}
}

// excerptBytes returns the size of the batch's excerpts.
func (b *BatchFetcher) excerptBytes() (n int64) {
	b.folder.cache.lock.Lock()
	defer b.folder.cache.lock.Unlock()
	for _, ref := range b.excerptRefs {
		n += ref.reservedBytes
	}
	return n
}

// fetchParts returns the local parts, indexed by remote part and then by block.
func (b *BatchFetcher) fetchParts(ctx context.Context, parts []processor.Part, r FetchRequest) ([][][]processor.Part, error) {
	if _, err := b.folder.EnsurePath(); err != nil {
		return nil, err
	}

	// The first error cancels ctx, which makes the remaining tasks return at once, and is reported as its cause.
	ctx, stop := context.WithCancelCause(ctx)
	defer stop(nil)
	start := func(group *errgroup.Group, do func() error) {
		group.Go(func() error {
			if ctx.Err() != nil {
				return nil
			}
			if err := do(); err != nil {
				stop(err)
			}
			return nil
		})
	}

	// File tasks start block tasks, so they need separate limits. In one group, they could occupy all its slots.
	var files, blocks errgroup.Group
	files.SetLimit(bucket.DefaultConcurrency)
	blocks.SetLimit(bucket.DefaultConcurrency)
	local := make([][][]processor.Part, len(parts))
	for i, part := range parts {
		if part.OpenRemoteObject == nil { // the part is already local
			local[i] = [][]processor.Part{{part}}
			continue
		}
		start(&files, func() error {
			p, err := openRemotePart(ctx, part)
			if err != nil {
				return err
			}
			partBlocks := p.footer.rowGroupBlocks(p.rowRange)
			local[i] = make([][]processor.Part, len(partBlocks))
			for k, block := range partBlocks {
				start(&blocks, func() (err error) { local[i][k], err = b.fetchBlock(ctx, p, block, r); return err })
			}
			return nil
		})
	}

	// Wait for the files first, because they may still be adding tasks to blocks.
	return local, cmp.Or(files.Wait(), blocks.Wait(), context.Cause(ctx))
}

// remotePart is a range of rows in a remote object.
type remotePart struct {
	processor.Part
	rowRange span
	object   processor.RemoteObject
	footer   *Footer
}

func openRemotePart(ctx context.Context, part processor.Part) (p remotePart, err error) {
	// For a whole file, ignore the row range, because the parts of a stream's table have no row counts.
	p.Part = part
	p.rowRange = span{part.FromRow, part.ToRow}
	if part.IsWholeFile {
		p.rowRange = span{0, math.MaxInt64}
	}

	p.object, err = part.OpenRemoteObject()
	if err != nil {
		return p, err
	}
	p.footer, err = ReadFooter(ctx, p.object)
	return p, err
}

// fetchBlock fetches the rows of a remote part that lie in one block (a run of row groups), and returns them as a
// local part. The result is empty if none of these rows can match the selection.
func (b *BatchFetcher) fetchBlock(ctx context.Context, p remotePart, block []encodedRowGroup, r FetchRequest) ([]processor.Part, error) {
	first := block[0]
	last := block[len(block)-1]
	blockRows := span{first.firstRow, last.firstRow + last.rowCount}
	e := b.folder.cache.acquireExcerpt(excerptKey{b.folder, p.footer.object, first.firstRow, r.Selection}, r.WillBeReread)
	b.lock.Lock()
	b.excerptRefs = append(b.excerptRefs, excerptRef{excerpt: e, isPartlyRead: !p.rowRange.contains(blockRows)})
	b.lock.Unlock()

	if err := e.ensureDownloaded(ctx, p, block); err != nil {
		return nil, err
	}

	from := e.toLocalRow(p.rowRange.from)
	to := e.toLocalRow(p.rowRange.to)
	if from >= to {
		return nil, nil
	}
	return []processor.Part{{
		Name:              p.Name,
		UserPath:          p.UserPath,
		HivePartitionPath: p.HivePartitionPath,
		FromRow:           from,
		ToRow:             to,
		IsWholeFile:       to-from == e.toLocalRow(math.MaxInt64),
		FetchLocalPath:    func() (string, error) { return e.path, nil },
		CheckUnchanged:    func() error { return nil },
		FloatColumnNames:  e.floatColumnNames,
		Lakehouse:         e.renumberDeletedRows(p.Lakehouse),

		LegacyCalendarColumns: p.LegacyCalendarColumns,
	}}, nil
}

// ensureDownloaded writes the excerpt's file, unless another batch has already written it.
func (e *excerpt) ensureDownloaded(ctx context.Context, p remotePart, block []encodedRowGroup) error {
	defer netwait.BeginWaitOnMeter(ctx, &e.networkWait)()
	ctx = netwait.WithMeter(ctx, &e.networkWait)
	select {
	case e.downloadLock <- struct{}{}:
		defer func() { <-e.downloadLock }()
	case <-ctx.Done():
		return ctx.Err()
	}
	if e.isDownloaded {
		return nil
	}

	selection := e.selection
	if selection != nil && len(p.LegacyCalendarColumns) > 0 { // the statistics describe the dates before their conversion
		selection = &workpb.Selection{Columns: selection.GetColumns()}
	}
	layout, err := p.footer.planExcerpt(block, toPhysicalSelection(selection, p.Lakehouse))
	if err != nil {
		return p.footer.invalidFileError(err)
	}
	if len(layout.rowRanges) > 0 {
		if err := e.folder.cache.reserveSpace(e, layout.size()); err != nil {
			return err
		}
		if err := p.footer.downloadExcerpt(ctx, p.object, layout, e.path); err != nil {
			return cmp.Or(err, os.Remove(e.path))
		}
	}

	e.isDownloaded = true
	e.remoteRowRanges = layout.rowRanges
	return nil
}

// toLocalRow converts a row number in the object to a row number in the excerpt, by counting the excerpt's rows that
// precede it. For example, if the excerpt holds the rows [0, 100) and [300, 400), row 350 becomes row 150.
func (e *excerpt) toLocalRow(row int64) (n int64) {
	for _, s := range e.remoteRowRanges {
		n += min(max(row, s.from), s.to) - s.from
	}
	return n
}

// floatColumnNames implements Part.FloatColumnNames for an excerpt.
func (e *excerpt) floatColumnNames() []string {
	file, err := os.Open(e.path)
	if err != nil {
		return nil
	}
	defer file.Close()
	return format.ParquetFloatColumns(file)
}
