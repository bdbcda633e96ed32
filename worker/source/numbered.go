package source

import (
	"cmp"
	"context"
	"errors"
	"io"
	"math"

	pb "github.com/millrace/millrace/api/millracev1"
)

// numbered says that the positions of a file are the numbers of its records: into what
// is compressed, in another encoding or a stream, there is no other way than from its
// start. It has as many as bytes, and the last stands for all records that follow.
func (r *Reader) numbered(f *pb.Fragment) bool {
	return f.GetUnit() <= pb.Unit_UNIT_BYTES &&
		(f.GetCompression() > pb.Compression_COMPRESSION_NONE || r.format == pb.Format_FORMAT_ARROW || encoded(r.source))
}

// span is the numbers of the records that a split of such a file has.
func span(s *pb.Split) (from, to int64) {
	if s.GetTo() >= s.GetSource().GetExtent() {
		return s.GetFrom(), math.MaxInt64
	}
	return s.GetFrom(), s.GetTo()
}

// piece reads some of the records of a stream.
type piece struct {
	*streamReader
	records *recordReader
	left    int64  // records
	pending []byte // taken from records, and not yet returned
}

func (r *Reader) openNumbered(ctx context.Context, s *pb.Split) (io.ReadCloser, error) {
	stream, err := r.openStream(s.GetSource())
	from, to := span(s)
	if err != nil || from == 0 && to == math.MaxInt64 {
		return stream, err
	}
	p := &piece{streamReader: stream, records: newRecordReader(r.dialect, cancellable{ctx, stream}), left: to - from}
	size, err := p.records.skip(from)
	if err != nil && err != io.EOF {
		return nil, errors.Join(err, p.Close())
	}
	p.start += size
	return p, nil
}

// Read returns the next bytes. At the end it checks that the file is unchanged.
func (p *piece) Read(b []byte) (n int, err error) {
	for len(p.pending) == 0 {
		if p.left == 0 {
			return 0, cmp.Or(verify(p.file, p.fragment), io.EOF)
		}
		var records int64
		if p.pending, records, err = p.records.take(p.left); err != nil {
			return 0, err
		}
		p.left -= records
	}
	n = copy(b, p.pending)
	p.pending = p.pending[n:]
	return n, nil
}

// cancellable is a reader that fails when its context ends.
type cancellable struct {
	ctx context.Context
	in  io.Reader
}

func (c cancellable) Read(p []byte) (int, error) {
	if c.ctx.Err() != nil {
		return 0, context.Cause(c.ctx)
	}
	return c.in.Read(p)
}
