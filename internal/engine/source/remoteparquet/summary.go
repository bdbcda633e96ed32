package remoteparquet

import (
	"encoding/binary"
	"math"
	"slices"

	"github.com/apache/arrow-go/v18/parquet/metadata"
)

// FooterSummary aggregates the metadata of a file's row groups. It gives the range of each integer column, and reveals
// data that the footer doesn't refer to, as in Parquet files that have been concatenated.
type FooterSummary struct {
	// MinByColumn has the minimum of each leaf, which has a meaning only if the leaf is stored as INT32 or INT64. It is
	// math.MinInt64 if statistics are missing, and math.MaxInt64 if all values are NULL. It is nil if the file has
	// no row group.
	MinByColumn []int64
	// MaxByColumn has the maximum of each leaf. It ignores chunks without statistics, and so is only good for
	// estimates.
	MaxByColumn []int64

	rowGroupCount int64
	dataEndOffset int64 // the offset at which the last chunk, Bloom filter or page index ends
	footerOffset  int64
	footerBytes   int64
}

// SummarizeFooter returns the summary of a file of the given size.
func SummarizeFooter(m *metadata.FileMetaData, size int64) FooterSummary {
	s := newSummary(size, int64(m.Size()))
	s.addRowGroups(m)
	return s
}

func newSummary(fileBytes, footerBytes int64) FooterSummary {
	return FooterSummary{footerOffset: fileBytes - trailerBytes - footerBytes, footerBytes: footerBytes}
}

// addRowGroups extends the bounds and the end of the data to cover the row groups of m.
func (s *FooterSummary) addRowGroups(m *metadata.FileMetaData) {
	for _, g := range m.RowGroups {
		s.rowGroupCount++
		if missing := len(g.Columns) - len(s.MinByColumn); missing > 0 {
			s.MinByColumn = append(s.MinByColumn, slices.Repeat([]int64{math.MaxInt64}, missing)...)
			s.MaxByColumn = append(s.MaxByColumn, slices.Repeat([]int64{math.MinInt64}, missing)...)
		}

		for i, column := range g.Columns {
			c := column.MetaData
			if c == nil {
				continue
			}

			start := c.DataPageOffset
			if c.GetDictionaryPageOffset() >= int64(len(magic)) { // some writers use offset 0 for "no dictionary"
				start = c.GetDictionaryPageOffset()
			}
			s.dataEndOffset = max(s.dataEndOffset, start+c.TotalCompressedSize,
				c.GetBloomFilterOffset()+int64(c.GetBloomFilterLength()),
				column.GetColumnIndexOffset()+int64(column.GetColumnIndexLength()),
				column.GetOffsetIndexOffset()+int64(column.GetOffsetIndexLength()))

			switch stats := c.Statistics; {
			case c.NumValues == 0, stats != nil && stats.GetNullCount() == c.NumValues: // no values, or only NULLs
			case stats == nil:
				s.MinByColumn[i] = math.MinInt64
			case stats.MinValue == nil: // an old writer, which sets only the deprecated fields
				s.MinByColumn[i] = min(s.MinByColumn[i], decodeBound(stats.Min))
				s.MaxByColumn[i] = max(s.MaxByColumn[i], decodeBound(stats.Max))
			default:
				s.MinByColumn[i] = min(s.MinByColumn[i], decodeBound(stats.MinValue))
				s.MaxByColumn[i] = max(s.MaxByColumn[i], decodeBound(stats.MaxValue))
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

// UnreferencedBytes returns the size of the gap between the data that the footer describes and the footer itself, or 0
// if the gap is too small to hide another file with rows. A small gap is normal, because many writers repeat a chunk's
// metadata after the chunk.
func (s FooterSummary) UnreferencedBytes() int64 {
	// The footer describes the schema and each row group, so this approximates the metadata of one row group.
	toleratedBytes := s.footerBytes / (s.rowGroupCount + 1)
	if gap := s.footerOffset - s.dataEndOffset; gap > toleratedBytes {
		return gap
	}
	return 0
}
