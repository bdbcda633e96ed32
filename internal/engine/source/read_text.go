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
	"github.com/millrace/millrace/internal/engine/format/textreader"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file reads a split of an uncompressed text file. The coordinator cuts such a file at arbitrary byte offsets, so
// a record belongs to the split in which it starts. A reader therefore skips to the first record start at or after the
// split's start, and reads beyond the split's end to finish its last record. Neighbouring splits find the same
// boundary, which means that every record is read exactly once.

// initialReadBytes is the size of the first read from a file. Most small files fit into it entirely.
const initialReadBytes = 64 << 10

var initialReadBufferPool = sync.Pool{New: func() any { return new([initialReadBytes]byte) }}

func recordTooLongError(f *workpb.Fragment, at, limit int64) error {
	return format.WrapScanError(&textreader.RecordTooLongError{Offset: at, MaxBytes: limit}, f.GetPath())
}

// readUntilFirstRecord reads a file's text from its start until the first record begins. It returns all the text that
// it has read, and the length of the part before the first record. It uses buffer if that is large enough.
func (r *Reader) readUntilFirstRecord(f *workpb.Fragment, in io.Reader, buffer []byte) (text []byte, head int, err error) {
	mustCheckHeader := f.GetAssumed() && r.expectedCSVHeader != nil
	for text = buffer[:0]; ; text = slices.Grow(text, len(text)) {
		n, err := protocol.ReadChunk(in, text[len(text):cap(text)])
		text = text[:len(text)+n]
		last := err == io.EOF
		if err != nil && !last {
			return nil, 0, err
		}

		if r.includesHeader && !mustCheckHeader {
			return text, 0, nil
		}
		if mark := findWideMark(text); mark != nil {
			return nil, 0, mark.undecodedError(f)
		}
		head, _ = r.dialect.ScanHeader(text, last)
		if head >= 0 {
			if mustCheckHeader {
				if err := r.checkAssumedHeader(f, text[:head]); err != nil || r.includesHeader {
					return text, 0, err
				}
			}
			return text, head, nil
		}
		// Give up on a head that is more than twice as long as a record may be.
		if int64(len(text))/2 > r.dialect.MaxRecordBytes {
			return nil, 0, recordTooLongError(f, 0, r.dialect.MaxRecordBytes)
		}
	}
}

// textSplitReader reads the records that start in a byte range of an uncompressed file.
type textSplitReader struct {
	ctx      context.Context
	reader   *Reader
	fragment *workpb.Fragment
	file     File

	offset                int64 // the offset of the next byte to return
	endOffset             int64 // where to stop: first the split's end, then the end of its last record
	isEndAtRecordBoundary bool  // endOffset is already the end of the last record
	knownRecordStart      int64 // the highest offset that is known to be a record start
	isLineTrackingOff     bool  // line ends no longer advance knownRecordStart; see advanceKnownRecordStart

	buffer     *[initialReadBytes]byte // from the pool
	filePrefix []byte                  // the file's first bytes, if they were read
}

// openUncompressedText opens a split of a file whose positions are byte offsets.
func (r *Reader) openUncompressedText(ctx context.Context, s *workpb.Split) (io.ReadCloser, error) {
	f := s.GetSource()
	file, err := r.options.openFragment(ctx, f)
	if err != nil {
		return nil, wrapOpenError(f, err)
	}

	t := &textSplitReader{ctx: ctx, reader: r, fragment: f, file: file, endOffset: min(s.GetTo(), f.GetSizeBytes())}
	if err = r.checkAssumedFormat(ctx, f, file); err == nil {
		err = t.seekToRecord(s.GetFrom())
	}
	// Check the file after the seek, so that the check also covers the head that the seek has read.
	if err = cmp.Or(checkUnchanged(file, f), err); err != nil {
		t.Close()
		return nil, err
	}
	return format.PartText{Reader: t, Closer: t, StartOffset: t.offset + sectionSkippedBytes(f) + r.options.ReportedOffsetShift}, nil
}

// seekToRecord moves to the first record that starts at or after the offset from.
func (t *textSplitReader) seekToRecord(from int64) (err error) {
	r := t.reader
	size := t.fragment.GetSizeBytes()
	t.knownRecordStart = r.options.RecordStarts.nearestStartBefore(r.options.Job, t.fragment, from)
	// Without a cached record start, read the file's head to find the first record.
	if t.knownRecordStart < 0 || from == 0 {
		t.buffer = initialReadBufferPool.Get().(*[initialReadBytes]byte)
		text, head, err := r.readUntilFirstRecord(t.fragment, io.NewSectionReader(t, 0, size), t.buffer[:])
		if err != nil {
			return err
		}
		t.filePrefix = text
		t.knownRecordStart = int64(head)
	}

	t.offset, err = t.findRecordStart(from)
	t.knownRecordStart = t.offset
	t.isEndAtRecordBoundary = t.endOffset == size
	// Tracking line ends saves work only for CSV that has a quote character.
	t.isLineTrackingOff = r.dialect.Format != textreader.CSV || r.dialect.Quote == 0
	return err
}

// findRecordStart returns the first record start at or after a cut.
func (t *textSplitReader) findRecordStart(cut int64) (int64, error) {
	if cut <= t.knownRecordStart {
		return t.knownRecordStart, nil
	}
	r := t.reader
	start, err := t.scanForRecordStart(cut)
	if err != nil {
		return 0, format.WrapScanError(err, t.fragment.GetPath())
	}
	r.options.RecordStarts.add(r.options.Job, t.fragment, cut, start)
	return start, nil
}

// scanForRecordStart scans the file for the first record start at or after a cut. With quoted values, the scan may read
// far beyond the batch. So a host of `run --ssh` asks the user's machine to do the scan.
func (t *textSplitReader) scanForRecordStart(cut int64) (int64, error) {
	f := t.fragment
	d := t.reader.dialect
	roots := t.reader.options.Roots
	mayReadFar := d.Format == textreader.CSV && d.Quote != 0 && cut-t.knownRecordStart > sshFetchMarginBytes/2
	if mayReadFar && isOnSSHClient(f, roots) && t.reader.options.preopenedFile == nil {
		// The user's machine works with offsets in the whole file, so add the bytes that the fragment's section
		// skips.
		start, err := roots.Origin().FindRecordStart(
			t.ctx, sshClientObject(f), d, t.knownRecordStart+sectionSkippedBytes(f), cut+sectionSkippedBytes(f),
		)
		if err == nil { // after an error, the local search below reports the cause
			return start - sectionSkippedBytes(f), nil
		}
	}
	return d.FindRecordStart(t, f.GetSizeBytes(), t.knownRecordStart, cut)
}

// ReadAt fills p from the file, or fails.
func (t *textSplitReader) ReadAt(p []byte, at int64) (int, error) {
	if err := t.ctx.Err(); err != nil {
		return 0, err
	}
	n, err := t.file.ReadAt(p, at)
	switch {
	case n == len(p):
		return n, nil
	case err == io.EOF:
		return n, inputChangedError(t.fragment, "is shorter than when it was planned")
	}
	return n, err
}

// Read returns the next bytes. At the end it checks that the file is unchanged.
func (t *textSplitReader) Read(p []byte) (n int, err error) {
	// On reaching the split's end, extend it once to the end of the record that crosses it.
	if t.offset >= t.endOffset && !t.isEndAtRecordBoundary {
		end, err := t.findRecordStart(t.endOffset)
		if err != nil {
			return 0, err
		}
		t.endOffset = end
		t.isEndAtRecordBoundary = true
	}

	if t.offset >= t.endOffset {
		// If the whole file was read as its head, openUncompressedText has already checked it.
		if int64(len(t.filePrefix)) == t.fragment.GetSizeBytes() {
			return 0, io.EOF
		}
		return 0, cmp.Or(checkUnchanged(t.file, t.fragment), io.EOF)
	}

	p = p[:min(int64(len(p)), t.endOffset-t.offset)]
	if t.offset < int64(len(t.filePrefix)) {
		n = copy(p, t.filePrefix[t.offset:])
	} else if n, err = t.ReadAt(p, t.offset); err != nil {
		return 0, err
	}
	if !t.isEndAtRecordBoundary && !t.isLineTrackingOff {
		t.advanceKnownRecordStart(p[:n])
	}
	t.offset += int64(n)
	return n, nil
}

// advanceKnownRecordStart advances t.knownRecordStart to the last line start in text, as long as the split has had no
// quote. Until then, every line start is a record start. This avoids a long search for quotes when the split's end is
// reached.
func (t *textSplitReader) advanceKnownRecordStart(text []byte) {
	d := t.reader.dialect
	if i := bytes.IndexByte(text, d.Quote); i >= 0 {
		text = text[:i]
		t.isLineTrackingOff = true
	}
	if i := bytes.LastIndexByte(text, d.Newline()); i >= 0 {
		t.knownRecordStart = t.offset + int64(i) + 1
	}
}

// Close closes the file.
func (t *textSplitReader) Close() error {
	if t.buffer != nil {
		initialReadBufferPool.Put(t.buffer)
	}
	t.buffer = nil
	t.filePrefix = nil
	return t.file.Close()
}
