// Package remoteparquet fetches the parts of remote Parquet files that a query needs, from buckets and web servers. It
// writes these parts into small local Parquet files, called excerpts, which DuckDB reads by path. The package
// decides which row groups can be skipped, which bytes are requested, and how long excerpts are kept. The planner
// decides which columns and conditions apply.
//
// An excerpt holds some row groups of one file, with only the chunks of the selected columns, and has its own
// footer. That footer gives the missing chunks an offset far beyond the excerpt's end, so reading them fails.
package remoteparquet

import (
	"cmp"
	"context"
	"io"
	"os"
	"slices"
	"sort"
	"strconv"
	"strings"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sync/semaphore"

	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bucket"
)

// The sizes are in bytes.
const (
	// minBlockBytes is the minimum size of a block, counting all columns. A block is a run of adjacent row groups
	// that become one excerpt.
	minBlockBytes = 4 << 20
	// maxCoalesceGapBytes is the largest gap between two chunks that are still fetched in one request.
	maxCoalesceGapBytes = 32 << 10
	// maxRequestBytes is the most that one request fetches.
	maxRequestBytes = 8 << 20
)

// minDataToMetadataRatio is the minimum ratio of a block's size to the size of the file's schema and metadata. Each
// excerpt repeats that metadata, so a file with a lot of it gets larger blocks.
const minDataToMetadataRatio = 8

// unfetchedChunkOffset is the offset that an excerpt's footer records for the chunks of columns that were not fetched.
// It lies far beyond the end of the file, so reading such a chunk fails.
const unfetchedChunkOffset = 1 << 60

// IsUnfetchedColumnError reports whether DuckDB has failed because it needs a column that was not selected.
func IsUnfetchedColumnError(err error) bool {
	return err != nil && strings.Contains(err.Error(), "attempted range: ["+strconv.FormatInt(unfetchedChunkOffset, 10))
}

// span is the range [from, to) of a file's bytes or rows.
type span struct{ from, to int64 }

func (s span) size() int64 { return s.to - s.from }

func (s span) contains(inner span) bool {
	return s.from <= inner.from && inner.from <= inner.to && inner.to <= s.to
}

// rowGroupBlocks divides the file's row groups into runs of adjacent groups, called blocks. It returns the blocks that
// overlap the given rows. The division is the same for all batches, so that batches can share excerpts.
func (f *Footer) rowGroupBlocks(rows span) (blocks [][]encodedRowGroup) {
	metadataBytes := int64(0)
	for _, field := range f.thriftFields {
		metadataBytes += int64(len(field.encodedValue))
	}
	minBytes := max(minBlockBytes, minDataToMetadataRatio*metadataBytes)

	first := 0        // the first row group of the current block
	bytes := int64(0) // the size of the current block so far
	for i, g := range f.rowGroups {
		bytes += g.sizeBytes
		if bytes < minBytes && i+1 < len(f.rowGroups) {
			continue
		}
		overlapsRows := f.rowGroups[first].firstRow < rows.to && rows.from < g.firstRow+g.rowCount
		if overlapsRows {
			blocks = append(blocks, f.rowGroups[first:i+1])
		}
		first = i + 1
		bytes = 0
	}
	return blocks
}

// excerptLayout describes which rows and bytes of the remote file an excerpt holds, and where they are in the excerpt.
type excerptLayout struct {
	rowRanges        []span  // the rows of the row groups that may match
	remoteByteRanges []span  // the byte ranges to fetch from the object, ascending
	localOffsets     []int64 // the offset of each range in the excerpt, and then the footer's offset
	footer           []byte
}

func (l *excerptLayout) size() int64 {
	return l.localOffsets[len(l.remoteByteRanges)] + int64(len(l.footer))
}

// planExcerpt computes the layout of the excerpt for a block of row groups. A nil selection means all columns and rows.
func (f *Footer) planExcerpt(block []encodedRowGroup, selection *workpb.Selection) (*excerptLayout, error) {
	l := &excerptLayout{}
	selectedLeaves := f.selectedLeafIndexes(selection)

	// Choose the row groups that may match, and collect the byte ranges of their selected chunks.
	var kept []*decodedRowGroup
	var chunks []span
	for _, stored := range block {
		g, err := decodeRowGroup(stored.encodedMetadata)
		if err != nil {
			return nil, err
		}
		if !f.rowGroupMayMatch(g, selection.GetRows()) {
			continue
		}
		kept = append(kept, g)
		l.rowRanges = append(l.rowRanges, span{stored.firstRow, stored.firstRow + stored.rowCount})
		for _, i := range selectedLeaves {
			// Old Parquet writers record too small a size for a chunk. So fetch all bytes up to the start of the
			// next section of the file.
			next, _ := slices.BinarySearch(f.sectionOffsets, g.columnChunks[i].to)
			chunks = append(chunks, span{g.columnChunks[i].from, f.sectionOffsets[next]})
		}
	}

	// In the excerpt, the ranges follow the magic bytes without gaps.
	l.remoteByteRanges = coalesceRanges(chunks)
	l.localOffsets = []int64{int64(len(magic))}
	for i, r := range l.remoteByteRanges {
		l.localOffsets = append(l.localOffsets, l.localOffsets[i]+r.size())
	}

	// Build a footer that points to the chunks' new offsets.
	encoded := make([][]byte, len(kept))
	rows := int64(0)
	for k, g := range kept {
		starts := slices.Repeat([]int64{unfetchedChunkOffset}, len(g.columnChunks))
		for _, i := range selectedLeaves {
			starts[i] = l.toLocalOffset(g.columnChunks[i].from)
		}
		var err error
		encoded[k], err = g.encodeWithOffsets(starts)
		if err != nil {
			return nil, err
		}
		rows += g.rowCount
	}
	l.footer = f.encodeWithRowGroups(encoded, rows)
	return l, nil
}

// selectedLeafIndexes returns the leaves of the selected columns. A leaf without a name is always included, because it
// might belong to any column (see leafColumn.topLevelName).
func (f *Footer) selectedLeafIndexes(selection *workpb.Selection) (indexes []int) {
	selected := map[string]bool{"": true}
	for _, name := range selection.GetColumns() {
		selected[sqlname.FoldCase(name)] = true
	}
	for i, l := range f.leafColumns {
		if selection == nil || selected[l.topLevelName] {
			indexes = append(indexes, i)
		}
	}
	return indexes
}

// coalesceRanges sorts the spans, and merges neighbours that are at most maxCoalesceGapBytes apart.
func coalesceRanges(spans []span) (ranges []span) {
	slices.SortFunc(spans, func(a, b span) int { return cmp.Compare(a.from, b.from) })
	for _, s := range spans {
		if last := len(ranges) - 1; last >= 0 && s.from-ranges[last].to <= maxCoalesceGapBytes {
			ranges[last].to = max(ranges[last].to, s.to)
		} else {
			ranges = append(ranges, s)
		}
	}
	return ranges
}

// toLocalOffset converts a byte offset in the remote object to the corresponding offset in the excerpt.
func (l *excerptLayout) toLocalOffset(offset int64) int64 {
	i := sort.Search(len(l.remoteByteRanges), func(i int) bool { return l.remoteByteRanges[i].to >= offset })
	return l.localOffsets[i] + offset - l.remoteByteRanges[i].from
}

// requestLimiter limits the concurrent requests for chunks, across the whole process.
var requestLimiter = semaphore.NewWeighted(bucket.DefaultConcurrency)

// downloadExcerpt writes an excerpt's file, using parallel range requests. The footer is written last, so that the file
// is invalid until all chunks are complete.
func (f *Footer) downloadExcerpt(ctx context.Context, o processor.RemoteObject, l *excerptLayout, path string) (err error) {
	file, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}
	defer func() { err = cmp.Or(err, file.Close()) }()
	if _, err := file.WriteString(magic); err != nil {
		return err
	}

	copies, ctx := errgroup.WithContext(ctx)
	for _, r := range l.remoteByteRanges {
		for from := r.from; from < r.to; from += maxRequestBytes {
			if err := requestLimiter.Acquire(ctx, 1); err != nil {
				return cmp.Or(copies.Wait(), err)
			}
			copies.Go(func() error {
				defer requestLimiter.Release(1)
				return f.copyByteRange(ctx, o, span{from, min(from+maxRequestBytes, r.to)}, io.NewOffsetWriter(file, l.toLocalOffset(from)))
			})
		}
	}
	if err := copies.Wait(); err != nil {
		return err
	}

	_, err = file.WriteAt(l.footer, l.localOffsets[len(l.remoteByteRanges)])
	return err
}
