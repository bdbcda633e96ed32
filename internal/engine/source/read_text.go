package source

import (
	"bytes"
	"cmp"
	"context"
	"io"
	"slices"
	"sync"

	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/reader"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// headSize is the size of the first read from a file. Most small files fit into it entirely.
const headSize = 64 << 10

var heads = sync.Pool{New: func() any { return new([headSize]byte) }}

var bom = []byte(reader.BOM)

// isUTF16 reports whether a text begins with the byte order mark of UTF-16.
func isUTF16(b []byte) bool {
	return len(b) >= 2 && (b[0] == 0xff && b[1] == 0xfe || b[0] == 0xfe && b[1] == 0xff)
}

// isBareUTF16 recognizes Latin text in UTF-16 without a byte order mark: every other byte is zero.
func isBareUTF16(b []byte) bool {
	const least, most = 8, 64
	b = b[:min(len(b)&^1, most)]
	if len(b) < least {
		return false
	}
	var zero [2]int
	for i, c := range b {
		if c == 0 {
			zero[i%2]++
		}
	}
	return zero[0] == 0 && zero[1] == len(b)/2 || zero[1] == 0 && zero[0] == len(b)/2
}

func utf16Error(path string) error {
	return processor.Fatal("%s: is UTF-16 text: set the job's source.encoding to utf-16, or convert it to UTF-8 (iconv -f UTF-16 -t UTF-8)", path)
}

func tooLong(f *workpb.Fragment, at, limit int64) error {
	return format.ScanFailure(&reader.TooLong{Offset: at, Limit: limit}, f.GetPath())
}

// readHead reads a file's text from its start until the first record begins. It returns all the text that it has
// read, and the length of the part before the first record. It uses buffer if that is large enough.
func (r *Reader) readHead(f *workpb.Fragment, in io.Reader, buffer []byte) (text []byte, head int, err error) {
	confirms := f.GetAssumed() && r.assumedHeader != nil
	for text = buffer[:0]; ; text = slices.Grow(text, len(text)) {
		n, err := protocol.ReadChunk(in, text[len(text):cap(text)])
		text = text[:len(text)+n]
		last := err == io.EOF
		if err != nil && !last {
			return nil, 0, err
		}
		if r.raw && !confirms {
			return text, 0, nil
		}
		if isUTF16(text) {
			return nil, 0, utf16Error(f.GetPath())
		}
		head, _ = r.dialect.Head(text, last)
		if head >= 0 {
			if confirms {
				if err := r.confirmHeader(f, text[:head]); err != nil || r.raw {
					return text, 0, err
				}
			}
			return text, head, nil
		}
		if int64(len(text))/2 > r.dialect.MaxRecord {
			return nil, 0, tooLong(f, 0, r.dialect.MaxRecord)
		}
	}
}

// textReader reads the records that start in a byte range of an uncompressed file.
type textReader struct {
	ctx      context.Context
	reader   *Reader
	fragment *workpb.Fragment
	file     File

	at     int64 // the offset of the next byte to return
	to     int64 // where to stop: first the split's end, then the end of its last record
	exact  bool  // the field to is already the end of the last record
	known  int64 // the highest offset that is known to be a record start
	quoted bool  // a line end may be inside quotes, so it doesn't prove a record start

	buffer *[headSize]byte // from the pool
	head   []byte          // the file's first bytes, if they were read
}

func (r *Reader) openText(ctx context.Context, s *workpb.Split) (io.ReadCloser, error) {
	f := s.GetSource()
	file, err := r.options.open(ctx, f)
	if err != nil {
		return nil, openError(f, err)
	}
	t := &textReader{ctx: ctx, reader: r, fragment: f, file: file, to: min(s.GetTo(), f.GetSizeBytes())}
	if err = r.confirmFormat(ctx, f, file); err == nil {
		err = t.seek(s.GetFrom())
	}
	// Check the file after the seek, so that the check also covers the head that the seek has read.
	if err = cmp.Or(verify(file, f), err); err != nil {
		t.Close()
		return nil, err
	}
	return format.Text{Reader: t, Closer: t, Start: t.at + skipped(f) + r.options.Shift}, nil
}

// seek moves to the first record that starts at or after the offset from.
func (t *textReader) seek(from int64) (err error) {
	r := t.reader
	size := t.fragment.GetSizeBytes()
	t.known = r.options.Starts.before(r.options.Job, t.fragment, from)
	if t.known < 0 || from == 0 {
		t.buffer = heads.Get().(*[headSize]byte)
		text, head, err := r.readHead(t.fragment, io.NewSectionReader(t, 0, size), t.buffer[:])
		if err != nil {
			return err
		}
		t.head = text
		t.known = int64(head)
	}
	t.at, err = t.recordAt(from)
	t.known = t.at
	t.exact = t.to == size
	// Setting quoted turns passLines off. That shortcut is needed only for CSV that has a quote character.
	t.quoted = r.dialect.Format != reader.CSV || r.dialect.Quote == 0
	return err
}

// recordAt returns the first record start at or after a cut.
func (t *textReader) recordAt(cut int64) (int64, error) {
	if cut <= t.known {
		return t.known, nil
	}
	r := t.reader
	start, err := t.prove(cut)
	if err != nil {
		return 0, format.ScanFailure(err, t.fragment.GetPath())
	}
	r.options.Starts.add(r.options.Job, t.fragment, cut, start)
	return start, nil
}

// prove scans the file for the first record start at or after a cut. With quoted values, the scan may read far
// beyond the batch. So a host of `run --ssh` asks the user's machine to do the scan.
func (t *textReader) prove(cut int64) (int64, error) {
	f := t.fragment
	d := t.reader.dialect
	roots := t.reader.options.Roots
	mayReadFar := d.Format == reader.CSV && d.Quote != 0 && cut-t.known > originMargin/2
	if mayReadFar && atOrigin(f, roots) && t.reader.options.opened == nil {
		// The user's machine works with offsets in the whole file, so add the bytes that the fragment's section
		// skips.
		start, err := roots.Origin().FindRecord(t.ctx, originFile(f), d, t.known+skipped(f), cut+skipped(f))
		if err == nil { // after an error, the local search below reports the cause
			return start - skipped(f), nil
		}
	}
	return d.Start(t, f.GetSizeBytes(), t.known, cut)
}

// ReadAt fills p from the file, or fails.
func (t *textReader) ReadAt(p []byte, at int64) (int, error) {
	if err := t.ctx.Err(); err != nil {
		return 0, err
	}
	n, err := t.file.ReadAt(p, at)
	switch {
	case n == len(p):
		return n, nil
	case err == io.EOF:
		return n, gone(t.fragment, "is shorter than when it was planned")
	}
	return n, err
}

// Read returns the next bytes. At the end it checks that the file is unchanged.
func (t *textReader) Read(p []byte) (n int, err error) {
	if t.at >= t.to && !t.exact {
		end, err := t.recordAt(t.to)
		if err != nil {
			return 0, err
		}
		t.to = end
		t.exact = true
	}
	// The whole file was read as its head, and openText has verified it, so no further check is needed.
	if t.at >= t.to && int64(len(t.head)) == t.fragment.GetSizeBytes() {
		return 0, io.EOF
	} else if t.at >= t.to {
		return 0, cmp.Or(verify(t.file, t.fragment), io.EOF)
	}
	p = p[:min(int64(len(p)), t.to-t.at)]
	if t.at < int64(len(t.head)) {
		n = copy(p, t.head[t.at:])
	} else if n, err = t.ReadAt(p, t.at); err != nil {
		return 0, err
	}
	if !t.exact && !t.quoted {
		t.passLines(p[:n])
	}
	t.at += int64(n)
	return n, nil
}

// passLines advances t.known to the last line start in text, as long as the split has had no quote. Until then,
// every line start is a record start. This avoids a long search for quotes when the split's end is reached.
func (t *textReader) passLines(text []byte) {
	d := t.reader.dialect
	if i := bytes.IndexByte(text, d.Quote); i >= 0 {
		text = text[:i]
		t.quoted = true
	}
	if i := bytes.LastIndexByte(text, d.Newline()); i >= 0 {
		t.known = t.at + int64(i) + 1
	}
}

// Close closes the file.
func (t *textReader) Close() error {
	if t.buffer != nil {
		heads.Put(t.buffer)
	}
	t.buffer = nil
	t.head = nil
	return t.file.Close()
}
