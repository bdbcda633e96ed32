package source

import (
	"cmp"
	"context"
	"errors"
	"io"
	"io/fs"
	"math"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/source/fileid"
	bookmarkpb "github.com/millrace/millrace/internal/gen/bookmarkv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A section is the part of a growing file that a job reads. A fragment with a section opens as a virtual file that
// has only the file's head (such as a CSV header) and the records that no earlier run has read. A prefix is a section
// that skips nothing (see read_prefix.go). The virtual file never grows, so sampling, cutting and all steps can treat it
// like any other file. Only the reported offsets of records include the skipped bytes.

// AllowAppends returns a copy of a file's fragment that can still be read after data is appended to the file.
func AllowAppends(f *workpb.Fragment) *workpb.Fragment {
	f = proto.CloneOf(f)
	f.SizeBytes = physicalEndOffset(f)
	f.Section = &workpb.Section{}
	return f
}

func sectionSkippedBytes(f *workpb.Fragment) int64 { return f.GetSection().GetSkipped() }

// physicalEndOffset returns the offset at which a fragment ends in its real file.
func physicalEndOffset(f *workpb.Fragment) int64 {
	if jobspec.IsCompressed(f.GetCompression()) {
		return f.GetSizeBytes()
	}
	return f.GetSizeBytes() + sectionSkippedBytes(f)
}

// withSkippedBytesIncluded returns a version of f that begins at the start of the file, and so includes the records
// that f's section skips.
func withSkippedBytesIncluded(f *workpb.Fragment) *workpb.Fragment {
	if sectionSkippedBytes(f) == 0 {
		return f
	}
	all := proto.CloneOf(f)
	all.SizeBytes = physicalEndOffset(f)
	all.Section = &workpb.Section{Ends: f.GetSection().GetEnds()}
	return all
}

// sectionFile presents a section of an uncompressed file as a virtual file.
type sectionFile struct {
	File
	fragment *workpb.Fragment
}

// ReadAt reads from the head as it is, and shifts every later offset past the skipped bytes.
func (s sectionFile) ReadAt(p []byte, at int64) (n int, err error) {
	if inHead := min(s.fragment.GetSection().GetHead()-at, int64(len(p))); inHead > 0 {
		if n, err = s.File.ReadAt(p[:inHead], at); err != nil || n == len(p) {
			return n, err
		}
	}
	more, err := s.File.ReadAt(p[n:], at+int64(n)+sectionSkippedBytes(s.fragment))
	return n + more, err
}

// Stat describes the file as it was planned. It fails if the file has changed in any way other than by growing.
func (s sectionFile) Stat() (fs.FileInfo, error) {
	info, err := s.File.Stat()
	if err != nil {
		return nil, err
	}

	f := s.fragment
	planned := &dataroots.FileInfo{Path: f.GetPath(), SizeBytes: f.GetSizeBytes(), ModifiedAt: time.Unix(0, f.GetModifiedUnixNanos())}
	isIntact := info.Size() >= physicalEndOffset(f)
	// If the size or time has changed and the plan has a fingerprint, use it to distinguish an append from a rewrite.
	if ends := f.GetSection().GetEnds(); ends != 0 && (info.Size() > physicalEndOffset(f) || !info.ModTime().Equal(planned.ModifiedAt)) {
		if isComparedCopy(s.File, info, f) {
			return planned, nil
		}
		// The fingerprint doesn't cover the middle of the file, so a new time at the same size may hide an edit.
		if f.GetSection().GetPrefix() && !protocol.HasGrown(s.File, f.GetSizeBytes(), f.GetModifiedUnixNanos()) {
			return nil, FileChangedError(f)
		}
		isIntact, err = fileid.MatchesFingerprint(s.File, &bookmarkpb.Fingerprint{Bytes: physicalEndOffset(f), Ends: ends})
	}
	if !isIntact {
		return nil, cmp.Or(err, FileChangedError(f))
	}
	return planned, nil
}

// newSectionSkippingReader applies a section to a compressed file's decompressed content. The returned reader yields
// the head, and then everything after the skipped bytes.
func newSectionSkippingReader(content io.Reader, s *workpb.Section) io.Reader {
	skip := &chunkReader{nextChunk: func() ([]byte, error) {
		_, err := io.CopyN(io.Discard, content, s.GetSkipped())
		return nil, cmp.Or(err, io.EOF)
	}}
	return io.MultiReader(io.LimitReader(content, s.GetHead()), skip, content)
}

// UnreadRange describes where the records that haven't been read yet lie in a text file. Its offsets count decompressed
// bytes.
type UnreadRange struct {
	// FirstRecordOffset is the offset of the file's first record.
	FirstRecordOffset int64
	From, To          int64
}

// ErrRecordGrown means that a record has become longer since it was read.
var ErrRecordGrown = errors.New("the last record that was read has grown")

// FindUnreadRange locates the records that follow the bytes already read from a text file. The argument readBytes is
// the number of those bytes. Sniff must have been called for the file. If finished is false, the file may still grow,
// so an incomplete last record is left out.
func (r *Reader) FindUnreadRange(ctx context.Context, f *workpb.Fragment, readBytes int64, finished bool) (u UnreadRange, err error) {
	if r.dialectErr != nil {
		return u, r.dialectErr
	}

	file, size, err := r.openDecompressedContent(ctx, f)
	if err != nil {
		return u, err
	}
	defer file.Close()

	start, head, err := r.readUntilFirstRecord(f, newSectionReader(file, size), make([]byte, sniffBytes))
	if err != nil {
		return u, err
	}

	// The header is incomplete and may still grow, so there are no records to read yet.
	if whole, _ := r.dialect.ScanHeader(start, false); whole < 0 && !finished {
		return UnreadRange{From: readBytes, To: readBytes}, nil
	}

	u = UnreadRange{FirstRecordOffset: int64(head), From: int64(head), To: size}
	if readBytes > 0 {
		u.From, err = r.nextRecordStart(file, u, readBytes)
		if err != nil {
			return u, format.WrapScanError(err, f.GetPath())
		}
	}
	if !finished {
		u.To, err = r.lastCompleteRecordEnd(file, u)
	}
	return u, format.WrapScanError(err, f.GetPath())
}

// openDecompressedContent opens a file's decompressed content, and returns its size.
func (r *Reader) openDecompressedContent(ctx context.Context, f *workpb.Fragment) (fileid.OpenedFile, int64, error) {
	if !jobspec.IsCompressed(f.GetCompression()) {
		file, err := openIfUnchanged(ctx, f, r.options)
		return file, f.GetSizeBytes(), err
	}
	file := &decompressingReaderAt{ctx: ctx, fragment: f, options: r.options}
	size, err := io.Copy(io.Discard, cancellableReader{ctx, newSectionReader(file, math.MaxInt64)})
	if err != nil {
		file.Close()
	}
	return file, size, err
}

// nextRecordStart returns the start of the first record at or after the offset readBytes. Only a line end may lie
// between that offset and the record. Otherwise the error is ErrRecordGrown.
func (r *Reader) nextRecordStart(file io.ReaderAt, all UnreadRange, readBytes int64) (int64, error) {
	next, err := r.dialect.FindRecordStart(file, all.To, all.From, readBytes)
	if err != nil || next == readBytes {
		return next, err
	}

	between, err := io.ReadAll(io.NewSectionReader(file, readBytes, min(next-readBytes, sniffBytes)))
	if err == nil && len(textreader.TrimLineEnd(between)) > 0 {
		err = ErrRecordGrown
	}
	return next, err
}

// lastCompleteRecordEnd returns the end of the last record that can't change if the file grows.
func (r *Reader) lastCompleteRecordEnd(file io.ReaderAt, u UnreadRange) (int64, error) {
	// Search for a record start in ever larger windows at the end of the file, and scan forward from that start.
	for window := int64(initialReadBytes); window/4 <= max(r.dialect.MaxRecordBytes, initialReadBytes); window *= 4 {
		at, err := r.dialect.FindRecordStart(file, u.To, u.From, u.To-window)
		if err != nil {
			return 0, err
		}
		if at < u.To || at == u.From {
			text, err := io.ReadAll(io.NewSectionReader(file, at, u.To-at))
			size, _ := r.dialect.CompleteRecords(text, false)
			return at + int64(size), err
		}
	}
	return u.To, nil // the last record is too long; include it, and let the steps handle it
}
