package remoteparquet

import (
	"encoding/binary"
	"math"
	"slices"

	"github.com/apache/arrow-go/v18/parquet/metadata"
)

// Summary combines the descriptions of a file's row groups.
type Summary struct {
	// Min has the minimum of each leaf, which has a meaning only if the leaf is stored as INT32 or INT64. It is
	// math.MinInt64 if the statistics don't tell, and math.MaxInt64 if all values are NULL. It is nil if the file has
	// no row group.
	Min []int64
	// Max has the maximum of each leaf. It ignores chunks without statistics, and so is only good for estimates.
	Max []int64

	groups      int64
	end         int64 // the offset at which the last chunk, Bloom filter or page index ends
	footerStart int64
	footerBytes int64
}

// Summarize returns the summary of a file of the given size.
func Summarize(m *metadata.FileMetaData, size int64) Summary {
	s := newSummary(size, int64(m.Size()))
	s.add(m)
	return s
}

func newSummary(fileBytes, footerBytes int64) Summary {
	return Summary{footerStart: fileBytes - trailerBytes - footerBytes, footerBytes: footerBytes}
}

// add adds the row groups of m.
func (s *Summary) add(m *metadata.FileMetaData) {
	for _, g := range m.RowGroups {
		s.groups++
		if missing := len(g.Columns) - len(s.Min); missing > 0 {
			s.Min = append(s.Min, slices.Repeat([]int64{math.MaxInt64}, missing)...)
			s.Max = append(s.Max, slices.Repeat([]int64{math.MinInt64}, missing)...)
		}
		for i, column := range g.Columns {
			c := column.MetaData
			if c == nil {
				continue
			}
			start := c.DataPageOffset
			if c.GetDictionaryPageOffset() >= int64(len(magic)) {
				start = c.GetDictionaryPageOffset()
			}
			s.end = max(s.end, start+c.TotalCompressedSize,
				c.GetBloomFilterOffset()+int64(c.GetBloomFilterLength()),
				column.GetColumnIndexOffset()+int64(column.GetColumnIndexLength()),
				column.GetOffsetIndexOffset()+int64(column.GetOffsetIndexLength()))
			switch stats := c.Statistics; {
			case c.NumValues == 0, stats != nil && stats.GetNullCount() == c.NumValues:
			case stats == nil:
				s.Min[i] = math.MinInt64
			case stats.MinValue == nil:
				s.Min[i] = min(s.Min[i], decodeBound(stats.Min))
				s.Max[i] = max(s.Max[i], decodeBound(stats.Max))
			default:
				s.Min[i] = min(s.Min[i], decodeBound(stats.MinValue))
				s.Max[i] = max(s.Max[i], decodeBound(stats.MaxValue))
			}
		}
	}
}

// decodeBound decodes the minimum or maximum of an INT32 or INT64 chunk. For other bytes it returns math.MinInt64.
func decodeBound(encoded []byte) int64 {
	switch len(encoded) {
	case 4:
		return int64(int32(binary.LittleEndian.Uint32(encoded)))
	case 8:
		return int64(binary.LittleEndian.Uint64(encoded))
	}
	return math.MinInt64
}

// Gap returns the number of bytes before the footer that the footer doesn't describe, or 0 if they are too few for a
// file with rows. A few are usual, because many writers repeat a chunk's description after the chunk.
func (s Summary) Gap() int64 {
	if gap := s.footerStart - s.end; gap > s.footerBytes/(s.groups+1) {
		return gap
	}
	return 0
}
