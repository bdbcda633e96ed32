package source

import (
	"io"
	"strconv"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/format"
)

// openInline opens a split of a job's own records, or of the integers of its range, as lines.
func (r *Reader) openInline(s *pb.Split) io.ReadCloser {
	records := r.source.GetRecords()
	at, to := int64(0), min(s.GetTo(), int64(len(records)))
	line := func(b []byte, i int64) []byte { return append(b, records[i]...) }
	if g := r.source.GetRange(); g != nil {
		to = min(s.GetTo(), g.GetTo()-g.GetFrom())
		line = func(b []byte, i int64) []byte { return strconv.AppendInt(b, g.GetFrom()+i, 10) }
	}
	var text []byte
	if d := r.dialect; !r.raw && (d.Skip > 0 || d.Header) { // skip the preamble and the header of CSV
		for size := -1; size < 0 && at < to; at++ {
			text = append(line(text, at), '\n')
			size, _ = d.Head(text, false)
		}
	}
	at = max(at, s.GetFrom())
	next := func() ([]byte, error) {
		if at >= to {
			return nil, io.EOF
		}
		const pieceBytes = 32 << 10
		for text = text[:0]; at < to && len(text) < pieceBytes; at++ {
			text = append(line(text, at), '\n')
		}
		return text, nil
	}
	return format.Text{Reader: &pieces{next: next}, Closer: io.NopCloser(nil), Start: -1}
}
