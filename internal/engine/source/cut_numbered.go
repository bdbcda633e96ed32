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
	"github.com/millrace/millrace/internal/engine/format/textreader"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// usesRecordNumbers reports whether a file's positions are record numbers rather than byte offsets. This is the case
// for files that can only be read from their start: compressed files, text that is not UTF-8, and binary files without
// blocks. Unless CountOrEstimateRecords has counted the records, the file's size in bytes serves as its number of
// positions. The last position then covers all remaining records.
func (r *Reader) usesRecordNumbers(f *workpb.Fragment) bool {
	return f.GetNumbered() || f.GetUnit().IsBytes() &&
		(jobspec.IsCompressed(f.GetCompression()) || r.usesFormatCodec() || needsTranscoding(r.source))
}

// usesFormatCodec reports whether a format.Codec reads the files.
func (r *Reader) usesFormatCodec() bool {
	row := formats.Lookup(r.input.Format)
	return row.IsDecodedToArrow() && row.SchemaSource == formats.StoredSchema
}

// recordNumberRange returns the range of record numbers that a split covers, for a file whose positions are record
// numbers. The file's last split has no upper limit.
func recordNumberRange(s *workpb.Split) (from, to int64) {
	if s.GetTo() >= s.GetSource().GetExtent() {
		return s.GetFrom(), math.MaxInt64
	}
	return s.GetFrom(), s.GetTo()
}

// openByRecordNumbers opens the text of a split, for a file whose positions are record numbers. Such a file can't be
// entered in the middle, so it is decoded from its start and the records before the split are discarded.
func (r *Reader) openByRecordNumbers(ctx context.Context, s *workpb.Split) (_ io.ReadCloser, err error) {
	f := s.GetSource()
	content, err := openDecompressor(ctx, f, r.options)
	if err != nil {
		return nil, err
	}
	defer func() {
		if err != nil {
			content.Close()
		}
	}()

	// Decode the text, and skip its header.
	if err := r.checkAssumedFormat(ctx, f, content.file); err != nil {
		return nil, err
	}
	in, err := decodeFile(countCompressedBytes(ctx, content), r.source, f)
	if err != nil {
		return nil, err
	}
	if f.GetNumbered() && !r.keepsLineEnds {
		if in, err = textreader.NewLineFeedReader(in, r.dialect.MaxRecordBytes); err != nil {
			return nil, err
		}
	}
	start, head, err := r.readUntilFirstRecord(f, in, make([]byte, 4<<10))
	if err != nil {
		return nil, err
	}
	in = io.MultiReader(bytes.NewReader(start[head:]), in)

	// If the split covers the whole file, there is no need to count records.
	from, to := recordNumberRange(s)
	if from == 0 && to == math.MaxInt64 {
		return format.PartText{Reader: in, Closer: content, StartOffset: int64(head) + sectionSkippedBytes(f)}, nil
	}

	records := newRawRecordReader(r.dialect, cancellableReader{ctx, in})
	skippedBytes, err := records.skipRecords(from)
	if err != nil && err != io.EOF {
		return nil, err
	}
	next := func() ([]byte, error) {
		if from == to {
			return nil, cmp.Or(checkUnchanged(content.file, f), io.EOF)
		}
		text, n, err := records.readRecords(to - from)
		from += n
		return text, err
	}
	startOffset := int64(head) + sectionSkippedBytes(f) + skippedBytes
	return format.PartText{Reader: &chunkReader{nextChunk: next}, Closer: content, StartOffset: startOffset}, nil
}

// chunkReader is an io.Reader that concatenates the chunks that nextChunk returns. It ends when nextChunk returns an
// error and an empty chunk.
type chunkReader struct {
	nextChunk func() ([]byte, error)
	pending   []byte
}

func (c *chunkReader) Read(b []byte) (n int, err error) {
	for len(c.pending) == 0 && err == nil {
		c.pending, err = c.nextChunk()
	}
	n = copy(b, c.pending)
	c.pending = c.pending[n:]
	return n, err
}

// cancellableReader is a reader that fails when its context ends.
type cancellableReader struct {
	ctx context.Context
	in  io.Reader
}

func (c cancellableReader) Read(p []byte) (int, error) {
	if c.ctx.Err() != nil {
		return 0, context.Cause(c.ctx)
	}
	return c.in.Read(p)
}
