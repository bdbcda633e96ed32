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
	// blockBytes is the minimum size of a block, counting all columns. A block is a run of adjacent row groups
	// that become one excerpt.
	blockBytes = 4 << 20
	// nearBytes is the largest gap between two chunks that are still fetched in one request.
	nearBytes = 32 << 10
	// requestBytes is the largest request.
	requestBytes = 8 << 20
)

// dataPerMetadata is the minimum ratio of a block's size to the size of the file's schema and metadata. Each
// excerpt repeats that metadata, so a file with a lot of it gets larger blocks.
const dataPerMetadata = 8

// absent is the offset that an excerpt's footer records for the chunks of columns that were not fetched. It lies
// far beyond the end of the file, so reading such a chunk fails.
const absent = 1 << 60

// LacksColumn reports whether DuckDB has failed because it needs a column that was not selected.
func LacksColumn(err error) bool {
	return err != nil && strings.Contains(err.Error(), "attempted range: ["+strconv.FormatInt(absent, 10))
}

// span is the range [from, to) of a file's bytes or rows.
type span struct{ from, to int64 }

func (s span) size() int64 { return s.to - s.from }

func (s span) holds(inner span) bool {
	return s.from <= inner.from && inner.from <= inner.to && inner.to <= s.to
}

// blocks divides the file's row groups into runs of adjacent groups, called blocks. It returns the blocks that
// overlap the given rows. The division is the same for all batches, so that batches can share excerpts.
func (f *Footer) blocks(rows span) (blocks [][]group) {
	first := 0
	bytes := int64(0)
	repeated := int64(0)
	for _, field := range f.fields {
		repeated += int64(len(field.value))
	}
	least := max(blockBytes, dataPerMetadata*repeated)
	for i, g := range f.groups {
		bytes += g.bytes
		if bytes < least && i+1 < len(f.groups) {
			continue
		}
		if f.groups[first].firstRow < rows.to && rows.from < g.firstRow+g.rows {
			blocks = append(blocks, f.groups[first:i+1])
		}
		first = i + 1
		bytes = 0
	}
	return blocks
}

// layout describes which rows and bytes of the remote file an excerpt holds, and where they are in the excerpt.
type layout struct {
	rows   []span  // the rows of the row groups that may match
	ranges []span  // the byte ranges to fetch from the object, ascending
	places []int64 // the offset of each range in the excerpt, and then the footer's offset
	footer []byte
}

func (l *layout) size() int64 { return l.places[len(l.ranges)] + int64(len(l.footer)) }

// layOut computes the layout of the excerpt for a block of row groups. A nil selection means all columns and rows.
func (f *Footer) layOut(block []group, selection *workpb.Selection) (*layout, error) {
	l := &layout{}
	wanted := f.selectedLeaves(selection)
	var kept []*decodedGroup
	var chunks []span
	for _, stored := range block {
		g, err := decodeGroup(stored.encoded)
		if err != nil {
			return nil, err
		}
		if !f.mayMatch(g, selection.GetRows()) {
			continue
		}
		kept = append(kept, g)
		l.rows = append(l.rows, span{stored.firstRow, stored.firstRow + stored.rows})
		for _, i := range wanted {
			// Old Parquet writers record too small a size for a chunk. So fetch all bytes up to the start of the
			// next part of the file.
			next, _ := slices.BinarySearch(f.starts, g.chunks[i].to)
			chunks = append(chunks, span{g.chunks[i].from, f.starts[next]})
		}
	}
	l.ranges = joined(chunks)
	l.places = []int64{int64(len(magic))}
	for i, r := range l.ranges {
		l.places = append(l.places, l.places[i]+r.size())
	}
	encoded := make([][]byte, len(kept))
	rows := int64(0)
	for k, g := range kept {
		starts := slices.Repeat([]int64{absent}, len(g.chunks))
		for _, i := range wanted {
			starts[i] = l.place(g.chunks[i].from)
		}
		var err error
		encoded[k], err = g.moved(starts)
		if err != nil {
			return nil, err
		}
		rows += g.rows
	}
	l.footer = f.encode(encoded, rows)
	return l, nil
}

func (f *Footer) selectedLeaves(selection *workpb.Selection) (indexes []int) {
	selected := map[string]bool{"": true}
	for _, name := range selection.GetColumns() {
		selected[sqlname.Fold(name)] = true
	}
	for i, l := range f.leaves {
		if selection == nil || selected[l.column] {
			indexes = append(indexes, i)
		}
	}
	return indexes
}

// joined sorts the spans, and merges neighbours that are at most nearBytes apart.
func joined(spans []span) (ranges []span) {
	slices.SortFunc(spans, func(a, b span) int { return cmp.Compare(a.from, b.from) })
	for _, s := range spans {
		if last := len(ranges) - 1; last >= 0 && s.from-ranges[last].to <= nearBytes {
			ranges[last].to = max(ranges[last].to, s.to)
		} else {
			ranges = append(ranges, s)
		}
	}
	return ranges
}

// place converts a byte offset in the remote object to the corresponding offset in the excerpt.
func (l *layout) place(offset int64) int64 {
	i := sort.Search(len(l.ranges), func(i int) bool { return l.ranges[i].to >= offset })
	return l.places[i] + offset - l.ranges[i].from
}

// requests limits the concurrent requests for chunks, across the whole process.
var requests = semaphore.NewWeighted(bucket.Requests)

// write makes an excerpt's file. The footer comes last, so that the file is invalid until all chunks are complete.
func (f *Footer) write(ctx context.Context, o processor.Object, l *layout, path string) (err error) {
	file, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}
	defer func() { err = cmp.Or(err, file.Close()) }()
	if _, err := file.WriteString(magic); err != nil {
		return err
	}
	copies, ctx := errgroup.WithContext(ctx)
	for _, r := range l.ranges {
		for from := r.from; from < r.to; from += requestBytes {
			if err := requests.Acquire(ctx, 1); err != nil {
				return cmp.Or(copies.Wait(), err)
			}
			copies.Go(func() error {
				defer requests.Release(1)
				return f.copy(ctx, o, span{from, min(from+requestBytes, r.to)}, io.NewOffsetWriter(file, l.place(from)))
			})
		}
	}
	if err := copies.Wait(); err != nil {
		return err
	}
	_, err = file.WriteAt(l.footer, l.places[len(l.ranges)])
	return err
}
