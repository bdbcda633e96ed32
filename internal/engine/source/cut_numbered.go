package source

import (
	"bytes"
	"cmp"
	"context"
	"io"
	"math"

	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/format"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// numbered reports whether a file's positions are record numbers rather than byte offsets. This is the case for
// files that can only be read from their start: compressed files, text that is not UTF-8, and binary files without
// blocks. Unless the method Number has counted the records, the file's size in bytes serves as its number of
// positions. The last position then covers all remaining records.
func (r *Reader) numbered(f *workpb.Fragment) bool {
	return f.GetNumbered() || f.GetUnit().IsBytes() &&
		(jobspec.Compresses(f.GetCompression()) || r.hasCodec() || encoded(r.source))
}

// hasCodec reports whether a format.Codec reads the files.
func (r *Reader) hasCodec() bool {
	row := formats.Of(r.input.Format)
	return row.Decoded() && row.Types == formats.Stored
}

// span returns the range of record numbers that a split covers, for a file whose positions are record numbers. The
// file's last split has no upper limit.
func span(s *workpb.Split) (from, to int64) {
	if s.GetTo() >= s.GetSource().GetExtent() {
		return s.GetFrom(), math.MaxInt64
	}
	return s.GetFrom(), s.GetTo()
}

// openNumbered opens the text of a split, for a file whose positions are record numbers.
func (r *Reader) openNumbered(ctx context.Context, s *workpb.Split) (_ io.ReadCloser, err error) {
	f := s.GetSource()
	content, err := openCompressed(ctx, f, r.options)
	if err != nil {
		return nil, err
	}
	defer func() {
		if err != nil {
			content.Close()
		}
	}()
	if err := r.confirmFormat(ctx, f, content.file); err != nil {
		return nil, err
	}
	in, err := Decoded(measured(ctx, content), r.source)
	if err != nil {
		return nil, err
	}
	start, head, err := r.readHead(f, in, make([]byte, 4<<10))
	if err != nil {
		return nil, err
	}
	in = io.MultiReader(bytes.NewReader(start[head:]), in)
	from, to := span(s)
	if from == 0 && to == math.MaxInt64 {
		return format.Text{Reader: in, Closer: content, Start: int64(head) + skipped(f)}, nil
	}
	records := newRecordReader(r.dialect, cancellable{ctx, in})
	passed, err := records.skip(from)
	if err != nil && err != io.EOF {
		return nil, err
	}
	next := func() ([]byte, error) {
		if from == to {
			return nil, cmp.Or(verify(content.file, f), io.EOF)
		}
		text, n, err := records.take(to - from)
		from += n
		return text, err
	}
	return format.Text{Reader: &pieces{next: next}, Closer: content, Start: int64(head) + skipped(f) + passed}, nil
}

// pieces is an io.Reader that concatenates the chunks returned by its function next. It ends when next returns an
// error and an empty chunk.
type pieces struct {
	next    func() ([]byte, error)
	pending []byte
}

func (p *pieces) Read(b []byte) (n int, err error) {
	for len(p.pending) == 0 && err == nil {
		p.pending, err = p.next()
	}
	n = copy(b, p.pending)
	p.pending = p.pending[n:]
	return n, err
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
