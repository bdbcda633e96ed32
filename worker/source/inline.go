package source

import (
	"io"
	"strconv"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/reader"
)

// inlineReader writes the records of a job, or the integers of its range, as
// lines.
type inlineReader struct {
	next, to int64
	line     func(b []byte, i int64) []byte
	buf      []byte
	pending  []byte
}

func (r *Reader) openInline(s *pb.Split) *inlineReader {
	in := &inlineReader{to: s.GetTo()}
	if g := r.source.GetRange(); g != nil {
		in.to = min(in.to, g.GetTo()-g.GetFrom())
		in.line = func(b []byte, i int64) []byte { return strconv.AppendInt(b, g.GetFrom()+i, 10) }
	} else {
		records := r.source.GetRecords()
		in.to = min(in.to, int64(len(records)))
		in.line = func(b []byte, i int64) []byte { return append(b, records[i]...) }
	}
	if !r.raw {
		in.passHead(r.dialect)
	}
	in.next = max(in.next, s.GetFrom())
	return in
}

// passHead skips the preamble and the header of CSV.
func (in *inlineReader) passHead(d *reader.Dialect) {
	if d.Skip == 0 && !d.Header {
		return
	}
	var head []byte
	for size := -1; size < 0 && in.next < in.to; in.next++ {
		head = append(in.line(head, in.next), '\n')
		size, _ = d.Head(head, false)
	}
}

// Start is unknown: the records lie in no file.
func (in *inlineReader) Start() int64 { return -1 }

// Read reads on.
func (in *inlineReader) Read(p []byte) (int, error) {
	const enough = 32 << 10
	if len(in.pending) == 0 {
		in.buf = in.buf[:0]
		for in.next < in.to && len(in.buf) < enough {
			in.buf = append(in.line(in.buf, in.next), '\n')
			in.next++
		}
		in.pending = in.buf
	}
	if len(in.pending) == 0 {
		return 0, io.EOF
	}
	n := copy(p, in.pending)
	in.pending = in.pending[n:]
	return n, nil
}

// Close ends the reading.
func (in *inlineReader) Close() error { return nil }
