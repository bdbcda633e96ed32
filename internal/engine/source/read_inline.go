package source

import (
	"io"
	"slices"
	"strconv"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// openInlineRecords opens a split of an input that the job's spec defines: inline records, a range, or the combinations
// of lists.
func (r *Reader) openInlineRecords(s *workpb.Split) io.ReadCloser {
	// Each kind of input defines the end of the split, and a function that appends record i to a buffer.
	records := r.source.GetRecords()
	at := int64(0)
	to := min(s.GetTo(), int64(len(records)))
	line := func(b []byte, i int64) []byte { return append(b, records[i]...) }
	if g := r.source.GetRange(); g != nil {
		to = min(s.GetTo(), g.GetTo()-g.GetFrom())
		line = func(b []byte, i int64) []byte { return strconv.AppendInt(b, g.GetFrom()+i, 10) }
	}
	if lists := r.source.GetLists(); len(lists) > 0 {
		to = min(s.GetTo(), jobspec.CountListCombinations(r.source))
		line = func(b []byte, i int64) []byte { return appendCombination(b, lists, i) }
	}

	var text []byte
	if d := r.dialect; !r.includesHeader && (d.SkipLines > 0 || d.Header) { // skip the preamble and the header of CSV
		for size := -1; size < 0 && at < to; at++ {
			text = append(line(text, at), '\n')
			size, _ = d.ScanHeader(text, false)
		}
	}

	at = max(at, s.GetFrom())
	// Generate the lines on demand, because a range may be far too large for memory.
	next := func() ([]byte, error) {
		if at >= to {
			return nil, io.EOF
		}
		const chunkBytes = 32 << 10
		for text = text[:0]; at < to && len(text) < chunkBytes; at++ {
			text = append(line(text, at), '\n')
		}
		return text, nil
	}
	return format.PartText{Reader: &chunkReader{nextChunk: next}, Closer: io.NopCloser(nil), StartOffset: -1}
}

// appendCombination appends the combination of values with the given index, one value from each list. It writes a
// CSV record without a line end. As the index increases, the last list varies fastest.
func appendCombination(to []byte, lists []*pb.ValueList, index int64) []byte {
	values := make([]string, len(lists))
	for i, list := range slices.Backward(lists) {
		n := int64(len(list.GetValues()))
		values[i] = list.GetValues()[index%n]
		index = index / n
	}
	if len(values) == 1 && values[0] == "" {
		return append(to, `""`...) // an empty line would not count as a record
	}
	to = (&textreader.Dialect{Format: textreader.CSV, Delimiter: ",", Quote: '"'}).AppendRecord(to, values)
	return to[:len(to)-1]
}
