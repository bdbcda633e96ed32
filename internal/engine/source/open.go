package source

import (
	"bufio"
	"cmp"
	"compress/bzip2"
	"context"
	"errors"
	"io"
	"io/fs"
	"strconv"
	"sync"

	"github.com/klauspost/compress/gzip"
	"github.com/klauspost/compress/zstd"
	"github.com/mikelolasagasti/xz"
	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source/fileid"
	bookmarkpb "github.com/millrace/millrace/internal/gen/bookmarkv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file opens a fragment's file and decompresses it. A plan refers to the size and time that each file had when it
// was listed, so a file is checked for changes when it is opened, at its end, and before any content is reported as
// corrupt. A file that was replaced in the meantime is thus never mistaken for a damaged one.

// openIfUnchanged opens a fragment's file. It fails if the file has changed since planning.
func openIfUnchanged(ctx context.Context, f *workpb.Fragment, o Options) (File, error) {
	file, err := o.openFragment(ctx, f)
	if err != nil {
		return nil, wrapOpenError(f, err)
	}
	if err := checkUnchanged(file, f); err != nil {
		file.Close()
		return nil, err
	}
	return file, nil
}

// wrapOpenError converts an error about a missing or forbidden file to a failure of class INPUT_MISSING. It returns
// other errors, including nil, unchanged.
func wrapOpenError(f *workpb.Fragment, err error) error {
	switch {
	case isOutsideDataRoots(err):
		return processor.InputMissing("%v", err)
	case errors.Is(err, fs.ErrNotExist) && f.GetLake() != nil:
		return processor.InputMissing("%s is no longer there, as after a vacuum of its table: read the table's current version in a new job; "+
			"with --incremental, run once with --overwrite, which deletes the earlier output and reads the whole table", f.GetPath()).WithNoteKind(note.InputChanged)
	case errors.Is(err, fs.ErrNotExist):
		return inputChangedError(f, note.FileIsGone)
	case errors.Is(err, fs.ErrPermission):
		return processor.InputMissing("%v", unreadablePathError(f.GetPath(), err))
	}
	return err
}

// growingFileAdvice ends the error about a text file that has become larger, but wasn't allowed to grow.
var growingFileAdvice = "; if it is still being written, use --incremental, because other jobs let a file grow only if it " +
	"ended with a complete line and is among the " + strconv.Itoa(maxGrowingFiles) + " newest"

// checkUnchanged fails if the size or the time of a file has changed since it was listed.
func checkUnchanged(file File, f *workpb.Fragment) error {
	info, err := file.Stat()
	if err != nil {
		return wrapOpenError(f, err)
	}
	switch {
	case f.GetLake() != nil && info.Size() != f.GetSizeBytes():
		return corruptTableError(f, "it has %d bytes, and not %d", info.Size(), f.GetSizeBytes())
	// Compare only the size, because a Delta or Iceberg log has no exact modification time.
	case f.GetLake() != nil:
	case info.Size() > f.GetSizeBytes() && f.GetUnit() == workpb.Unit_UNIT_BYTES && !IsRemoteObject(f) && mayBePlainText(f):
		return processor.FailWithNote(pb.OutcomeClass_OUTCOME_CLASS_INPUT_MISSING, note.InputChanged.New(
			"file", f.GetPath(), "change", "has changed since it was planned", "detail", growingFileAdvice))
	case info.Size() != f.GetSizeBytes():
		return FileChangedError(f)
	case info.ModTime().UnixNano() != f.GetModifiedUnixNanos() && !isComparedCopy(file, info, f):
		return FileChangedError(f)
	}
	return nil
}

// isComparedCopy reports whether a file with another time than planned is this host's copy of the planned file. The
// fingerprint omits the middle of a large file, so the copy must also be older than the comparison.
func isComparedCopy(file File, info fs.FileInfo, f *workpb.Fragment) bool {
	compared := f.GetCopy()
	if compared == nil || info.Size() != physicalEndOffset(f) || info.ModTime().UnixNano() >= compared.GetComparedUnixNanos() {
		return false
	}
	matches, _ := fileid.MatchesFingerprint(file, &bookmarkpb.Fingerprint{Bytes: info.Size(), Ends: compared.GetEnds()})
	return matches
}

// FileChangedError returns the failure for a file that is no longer as it was listed.
func FileChangedError(f *workpb.Fragment) error {
	return inputChangedError(f, "has changed since it was planned")
}

// WithCurrentStats returns a copy of a fragment that has the file's current size, time and version. For a file of a
// Delta or Iceberg table, only the size is filled in.
func WithCurrentStats(ctx context.Context, f *workpb.Fragment, in *dataroots.Roots) (*workpb.Fragment, error) {
	now, err := statFragment(ctx, f, in)
	if now.GetLake() != nil {
		now.ModifiedUnixNanos = 0
		now.Version = ""
	}
	return now, err
}

// statFragment returns a copy of a fragment with its file's current size, and its current time or version.
func statFragment(ctx context.Context, f *workpb.Fragment, in *dataroots.Roots) (*workpb.Fragment, error) {
	now := proto.CloneOf(f)
	// For a member, require that its archive is unchanged. Otherwise the member may have moved within the archive.
	if archive := ContainingFile(f); archive != f {
		current, err := statFragment(ctx, archive, in)
		if err == nil && !proto.Equal(current, archive) {
			err = FileChangedError(archive)
		}
		return now, err
	}

	if isOnSSHClient(f, in) {
		o, err := in.Origin().Stat(ctx, f.GetPath())
		now.SizeBytes = o.Size
		now.ModifiedUnixNanos = o.ModifiedAt.UnixNano()
		return now, err
	}

	if !IsRemoteObject(f) {
		info, err := in.Stat(f.GetPath())
		if err == nil {
			now.SizeBytes = info.Size()
			now.ModifiedUnixNanos = info.ModTime().UnixNano()
		}
		return now, RecordIOError(ctx, err)
	}

	b, key, err := in.Bucket(f.GetPath())
	if err != nil {
		return nil, err
	}
	o, err := b.Stat(ctx, key)
	now.SizeBytes = o.Size
	now.Version = o.Version
	return now, err
}

func inputChangedError(f *workpb.Fragment, text string) error {
	return processor.FailWithNote(pb.OutcomeClass_OUTCOME_CLASS_INPUT_MISSING, note.InputChanged.New("file", f.GetPath(), "change", text))
}

// decompressor reads the content of a file, and turns decompression errors into failures.
type decompressor struct {
	fragment       *workpb.Fragment
	file           File
	compressedData *io.SectionReader // the file's raw, compressed bytes
	content        io.Reader
	releaseDecoder func() // returns the decoder to its pool
	contentOffset  int64  // the offset of the next decompressed byte
}

// openDecompressor opens a file and decompresses its content. An uncompressed file is read as it is.
func openDecompressor(ctx context.Context, f *workpb.Fragment, o Options) (*decompressor, error) {
	file, err := openIfUnchanged(ctx, f, o)
	if err != nil {
		return nil, err
	}
	return newDecompressor(file, f)
}

// newDecompressor is like openDecompressor for an open file, which the result closes.
func newDecompressor(file File, f *workpb.Fragment) (_ *decompressor, err error) {
	raw := newSectionReader(file, f.GetSizeBytes())
	d := &decompressor{fragment: f, file: file, compressedData: raw, content: raw, releaseDecoder: func() {}}
	switch f.GetCompression() {
	case pb.Compression_COMPRESSION_GZIP:
		err = d.initGzip(raw)
	case pb.Compression_COMPRESSION_ZSTD:
		err = d.initZstd(raw)
	case pb.Compression_COMPRESSION_BZIP2:
		d.content = bzip2.NewReader(bufio.NewReaderSize(raw, 64<<10))
	case pb.Compression_COMPRESSION_XZ:
		err = d.initXZ(raw)
	}
	if err != nil && err != io.EOF {
		err = d.wrapReadError(err) // this must precede Close, because it needs the open file
		d.Close()
		return nil, err
	}

	// Limit the content before a section skips a part of it, so that the skipped bytes count too.
	if f.GetMember() != nil && jobspec.IsCompressed(f.GetCompression()) {
		d.content = &limitedMemberReader{content: d.content, remainingBytes: maxUnpackedBytes(ContainingFile(f))}
	}
	if sectionSkippedBytes(f) > 0 && jobspec.IsCompressed(f.GetCompression()) {
		d.content = newSectionSkippingReader(d.content, f.GetSection())
	}
	return d, nil
}

// DecompressIfCompressed returns a reader of an open file's decompressed content, if start, the file's first bytes, shows
// that it is compressed. Otherwise it returns nil. Closing the reader leaves the file open.
func DecompressIfCompressed(file File, f *workpb.Fragment, start []byte) (io.ReadCloser, error) {
	c := detectCompression(start)
	if c == pb.Compression_COMPRESSION_NONE {
		return nil, nil
	}
	f = proto.CloneOf(f)
	f.Compression = c
	d, err := newDecompressor(borrowedFile{file}, f)
	if err != nil {
		return nil, err
	}
	return d, nil
}

// borrowedFile is a file that somebody else closes.
type borrowedFile struct{ File }

func (borrowedFile) Close() error { return nil }

var (
	gzipReaderPool  = sync.Pool{New: func() any { return new(gzip.Reader) }}
	zstdDecoderPool sync.Pool
	bufioReaderPool = sync.Pool{New: func() any { return bufio.NewReaderSize(nil, 64<<10) }}
)

func (d *decompressor) initGzip(raw io.Reader) error {
	if d.fragment.GetSizeBytes() == 0 { // an empty file has no content
		return nil
	}

	z := gzipReaderPool.Get().(*gzip.Reader)
	b := bufioReaderPool.Get().(*bufio.Reader)
	b.Reset(raw)
	d.releaseDecoder = func() {
		b.Reset(nil)
		gzipReaderPool.Put(z)
		bufioReaderPool.Put(b)
	}

	m := multiStreamGzipReader{z, b}
	d.content = m
	return m.startNextStream()
}

// multiStreamGzipReader reads a gzip file that may consist of several concatenated streams, which gzip calls members.
// Like zcat, it ignores the zero padding that a tape or a block device adds.
type multiStreamGzipReader struct {
	gzipReader     *gzip.Reader
	compressedData *bufio.Reader // the inflater's fast loop needs this type, and is not used for a wrapper of it
}

// startNextStream starts reading the next gzip member.
func (m multiStreamGzipReader) startNextStream() error {
	err := m.gzipReader.Reset(m.compressedData)
	m.gzipReader.Multistream(false)
	if err == io.EOF {
		return io.ErrUnexpectedEOF
	}
	return err
}

// Read returns the next bytes of content.
func (m multiStreamGzipReader) Read(p []byte) (int, error) {
	for {
		n, err := m.gzipReader.Read(p)
		if err != io.EOF {
			return n, err
		}

		// One stream has ended. Skip any zero padding, and start the next stream if more data follows.
		c := byte(0)
		for err = nil; c == 0 && err == nil; {
			c, err = m.compressedData.ReadByte()
		}
		if err == nil {
			err = cmp.Or(m.compressedData.UnreadByte(), m.startNextStream())
		}
		if n > 0 || err != nil {
			return n, err
		}
	}
}

func (d *decompressor) initZstd(raw io.Reader) error {
	z, _ := zstdDecoderPool.Get().(*zstd.Decoder)
	if z == nil {
		var err error
		if z, err = zstd.NewReader(nil, zstd.WithDecoderConcurrency(1), zstd.WithDecoderLowmem(true)); err != nil {
			return err
		}
	}

	d.content = z
	d.releaseDecoder = func() {
		if z.Reset(nil) == nil {
			zstdDecoderPool.Put(z)
		}
	}
	return z.Reset(raw)
}

// maxXZDictionaryBytes limits the memory that the header of an xz block may ask for. xz -9 asks for 64 MiB.
const maxXZDictionaryBytes = 256 << 20

func (d *decompressor) initXZ(raw io.Reader) (err error) {
	if d.fragment.GetSizeBytes() > 0 { // an empty file has no content
		d.content, err = xz.NewReader(bufio.NewReaderSize(raw, 64<<10), maxXZDictionaryBytes)
	}
	return err
}

// Read returns the next bytes. At the end it checks that the file is unchanged.
func (d *decompressor) Read(p []byte) (int, error) {
	n, err := d.content.Read(p)
	d.contentOffset += int64(n)
	if err == io.EOF {
		err = cmp.Or(checkUnchanged(d.file, d.fragment), err)
	} else if err != nil {
		err = d.wrapReadError(err)
	}
	return n, err
}

// wrapReadError converts a decoder's error to a failure. It blames the content only after ruling out cancellation, an
// outage, a changed file and the decoder's limits.
func (d *decompressor) wrapReadError(err error) error {
	if errors.Is(err, context.Canceled) {
		return err
	}
	if failure, ok := errors.AsType[*processor.Failure](err); ok && failure.Class == pb.OutcomeClass_OUTCOME_CLASS_UNAVAILABLE {
		return failure
	}
	if changed := checkUnchanged(d.file, d.fragment); changed != nil {
		return changed
	}

	if errors.Is(err, errMemberTooLarge) {
		return zipBombError(ContainingFile(d.fragment))
	}
	if errors.Is(err, xz.ErrMemlimit) {
		return processor.Fatal("%s: its xz data needs a dictionary of over %d MiB: use a pipe, as in xz -dc FILE | millrace run … -",
			d.fragment.GetPath(), maxXZDictionaryBytes>>20)
	}
	if errors.Is(err, xz.ErrOptions) || errors.Is(err, xz.ErrUnsupportedCheck) {
		return processor.Fatal("%s: its xz data uses a filter or a check that is not supported: use a pipe, as in xz -dc FILE | millrace run … -",
			d.fragment.GetPath())
	}
	if errors.Is(err, zstd.ErrWindowSizeExceeded) || errors.Is(err, zstd.ErrUnknownDictionary) {
		return processor.Fatal("%s: its zstd data needs a dictionary, or a window above the limit of %d MiB: "+
			"use a pipe, as in zstd -dc --long=31 FILE | millrace run … -", d.fragment.GetPath(), zstd.MaxWindowSize>>20)
	}

	what := "is corrupt"
	if errors.Is(err, io.ErrUnexpectedEOF) {
		what = "ends too early"
	}
	hint := ""
	if d.contentOffset == 0 && !IsArchive(d.fragment.GetPath()) {
		hint = "; if the file is not compressed, rename it or use --input-compression none"
	}
	kind := "plain"
	if c := d.fragment.GetCompression(); jobspec.IsCompressed(c) {
		kind = jobspec.EnumShortName(c)
	}
	return processor.Fatal("%s: its %s data %s after %d bytes of content: %v%s", d.fragment.GetPath(), kind, what, d.contentOffset, err, hint)
}

// Close closes the file.
func (d *decompressor) Close() error {
	d.releaseDecoder()
	d.releaseDecoder = func() {}
	return d.file.Close()
}
