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
// entered in the middle, so it is decoded from its start, or from a record that the reader's DecodedCache has, and the
// records before the split are discarded.
func (r *Reader) openByRecordNumbers(ctx context.Context, s *workpb.Split) (io.ReadCloser, error) {
	f := s.GetSource()
	from, to := recordNumberRange(s)
	isWholeFile := from == 0 && to == math.MaxInt64
	open := r.openDecodedText
	if r.decodedCache != nil && !isWholeFile {
		open = r.openCachedText
	}
	in, err := open(ctx, s)
	if err != nil {
		return nil, err
	}

	// If the split covers the whole file, there is no need to count records.
	if isWholeFile {
		return format.PartText{Reader: in.Reader, Closer: in.Closer, StartOffset: in.start.offset + sectionSkippedBytes(f)}, nil
	}

	records := newRawRecordReader(r.dialect, cancellableReader{ctx, in})
	skippedBytes, err := records.skipRecords(from - in.start.number)
	if err != nil && err != io.EOF {
		in.Close()
		return nil, err
	}
	start := recordStart{number: from, offset: in.start.offset + skippedBytes}
	if in.rememberStart != nil && start != in.start {
		in.rememberStart(start)
	}

	next := func() ([]byte, error) {
		if from == to {
			return nil, cmp.Or(checkUnchanged(in.file, f), io.EOF)
		}
		text, n, err := records.readRecords(to - from)
		from += n
		return text, err
	}
	startOffset := start.offset + sectionSkippedBytes(f)
	return format.PartText{Reader: &chunkReader{nextChunk: next}, Closer: in.Closer, StartOffset: startOffset}, nil
}

// decodedText is a file's text as UTF-8, from the start of a record onwards.
type decodedText struct {
	io.Reader
	io.Closer
	file          File
	start         recordStart
	rememberStart func(recordStart) // caches another start for later splits; nil if there is no cache
}

// openDecodedText opens the text of a split's file at the file's first record.
func (r *Reader) openDecodedText(ctx context.Context, s *workpb.Split) (_ *decodedText, err error) {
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

	if err := r.checkAssumedFormat(ctx, f, content.file); err != nil {
		return nil, err
	}
	in, err := r.normalizeText(countCompressedBytes(ctx, content), f)
	if err != nil {
		return nil, err
	}
	text := &decodedText{Reader: in, Closer: content, file: content.file}
	return text, r.skipHeader(f, text)
}

// normalizeText converts a file's decompressed content to UTF-8, and its line ends to line feeds where that is allowed.
func (r *Reader) normalizeText(content io.Reader, f *workpb.Fragment) (io.Reader, error) {
	in, err := decodeFile(content, r.source, f)
	if err != nil || !f.GetNumbered() || r.keepsLineEnds {
		return in, err
	}
	return textreader.NewLineFeedReader(in, r.dialect.MaxRecordBytes)
}

// skipHeader advances a text from the start of its file to the first record.
func (r *Reader) skipHeader(f *workpb.Fragment, text *decodedText) error {
	start, head, err := r.readUntilFirstRecord(f, text.Reader, make([]byte, 4<<10))
	if err != nil {
		return err
	}
	text.Reader = io.MultiReader(bytes.NewReader(start[head:]), text.Reader)
	text.start = recordStart{offset: int64(head)}
	return nil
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
