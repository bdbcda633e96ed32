package source

import (
	"bufio"
	"cmp"
	"compress/bzip2"
	"context"
	"errors"
	"io"
	"io/fs"
	"sync"

	"github.com/klauspost/compress/gzip"
	"github.com/klauspost/compress/zstd"
	"github.com/mikelolasagasti/xz"
	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/roots"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// openChecked opens a fragment's file. It fails if the file has changed since planning.
func openChecked(ctx context.Context, f *workpb.Fragment, o Options) (File, error) {
	file, err := o.open(ctx, f)
	if err != nil {
		return nil, openError(f, err)
	}
	if err := verify(file, f); err != nil {
		file.Close()
		return nil, err
	}
	return file, nil
}

func openError(f *workpb.Fragment, err error) error {
	switch {
	case isOutside(err):
		return processor.InputMissing("%v", err)
	case errors.Is(err, fs.ErrNotExist) && f.GetLake() != nil:
		return processor.InputMissing("%s is no longer there, as after a vacuum of its table: read the table's current version in a new job; "+
			"with --incremental, run once with --overwrite, which deletes the earlier output and reads the whole table", f.GetPath()).WithKind(note.InputChanged)
	case errors.Is(err, fs.ErrNotExist):
		return gone(f, "is no longer there")
	case errors.Is(err, fs.ErrPermission):
		return processor.InputMissing("%v", unreadable(f.GetPath(), err))
	}
	return err
}

// verify fails if the size or the time of a file has changed since it was listed.
func verify(file File, f *workpb.Fragment) error {
	info, err := file.Stat()
	if err != nil {
		return openError(f, err)
	}
	switch {
	case f.GetLake() != nil && info.Size() != f.GetSizeBytes():
		return damaged(f, "it has %d bytes, and not %d", info.Size(), f.GetSizeBytes())
	// Compare only the size, because a Delta or Iceberg log has no exact modification time.
	case f.GetLake() != nil:
	case info.Size() != f.GetSizeBytes() || info.ModTime().UnixNano() != f.GetModifiedUnixNanos():
		return Changed(f)
	}
	return nil
}

// Changed returns the failure for a file that is no longer as it was listed.
func Changed(f *workpb.Fragment) error { return gone(f, "has changed since it was planned") }

// Current returns a copy of a fragment that has the file's current size, time and version. For a file of a Delta
// or Iceberg table, only the size is filled in.
func Current(ctx context.Context, f *workpb.Fragment, in *roots.Roots) (*workpb.Fragment, error) {
	now, err := stat(ctx, f, in)
	if now.GetLake() != nil {
		now.ModifiedUnixNanos = 0
		now.Version = ""
	}
	return now, err
}

func stat(ctx context.Context, f *workpb.Fragment, in *roots.Roots) (*workpb.Fragment, error) {
	now := proto.CloneOf(f)
	// For a member, require that its archive is unchanged. Otherwise the member may have moved within the archive.
	if archive := Stored(f); archive != f {
		current, err := stat(ctx, archive, in)
		if err == nil && !proto.Equal(current, archive) {
			err = Changed(archive)
		}
		return now, err
	}
	if atOrigin(f, in) {
		o, err := in.Origin().Stat(ctx, f.GetPath())
		now.SizeBytes = o.Size
		now.ModifiedUnixNanos = o.Modified.UnixNano()
		return now, err
	}
	if !IsObject(f) {
		info, err := in.Stat(f.GetPath())
		if err == nil {
			now.SizeBytes = info.Size()
			now.ModifiedUnixNanos = info.ModTime().UnixNano()
		}
		return now, ReportIOError(ctx, err)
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

func gone(f *workpb.Fragment, text string) error {
	return processor.FailWith(pb.OutcomeClass_OUTCOME_CLASS_INPUT_MISSING, note.InputChanged.New("file", f.GetPath(), "change", text))
}

// decompressor reads the content of a file, and turns decompression errors into failures.
type decompressor struct {
	fragment *workpb.Fragment
	file     File
	raw      *io.SectionReader // the file's raw, compressed bytes
	in       io.Reader
	release  func() // returns the decoder to its pool
	offset   int64  // the offset of the next decompressed byte
}

// openCompressed opens a file and decompresses its content. An uncompressed file is read as it is.
func openCompressed(ctx context.Context, f *workpb.Fragment, o Options) (*decompressor, error) {
	file, err := openChecked(ctx, f, o)
	if err != nil {
		return nil, err
	}
	raw := section(file, f.GetSizeBytes())
	d := &decompressor{fragment: f, file: file, raw: raw, in: raw, release: func() {}}
	switch f.GetCompression() {
	case pb.Compression_COMPRESSION_GZIP:
		err = d.gzip(raw)
	case pb.Compression_COMPRESSION_ZSTD:
		err = d.zstd(raw)
	case pb.Compression_COMPRESSION_BZIP2:
		d.in = bzip2.NewReader(bufio.NewReaderSize(raw, 64<<10))
	case pb.Compression_COMPRESSION_XZ:
		err = d.xz(raw)
	}
	if err != nil && err != io.EOF {
		err = d.failed(err) // call failed before Close, because it needs the open file
		d.Close()
		return nil, err
	}
	// Limit the content before a section skips a part of it, so that the skipped bytes count too.
	if f.GetMember() != nil && jobspec.Compresses(f.GetCompression()) {
		d.in = &limitedMember{content: d.in, left: unpackLimit(Stored(f))}
	}
	if skipped(f) > 0 && jobspec.Compresses(f.GetCompression()) {
		d.in = skipping(d.in, f.GetSection())
	}
	return d, nil
}

// Unpack returns a reader of a local file's decompressed content, if start, the file's first bytes, shows that it
// is compressed. Otherwise it returns nil.
func Unpack(f *workpb.Fragment, start []byte, o Options) (io.ReadCloser, error) {
	c := compressionOf(start)
	if c == pb.Compression_COMPRESSION_NONE {
		return nil, nil
	}
	f = proto.CloneOf(f)
	f.Compression = c
	return openCompressed(context.Background(), f, o)
}

var (
	gzips = sync.Pool{New: func() any { return new(gzip.Reader) }}
	zstds sync.Pool
	reads = sync.Pool{New: func() any { return bufio.NewReaderSize(nil, 64<<10) }}
)

func (d *decompressor) gzip(raw io.Reader) error {
	if d.fragment.GetSizeBytes() == 0 { // an empty file has no content
		return nil
	}
	z := gzips.Get().(*gzip.Reader)
	b := reads.Get().(*bufio.Reader)
	b.Reset(raw)
	d.release = func() {
		b.Reset(nil)
		gzips.Put(z)
		reads.Put(b)
	}
	m := members{z, b}
	d.in = m
	return m.next()
}

// members reads a gzip file that may consist of several concatenated streams, which gzip calls members. Like zcat,
// it ignores the zero padding that a tape or a block device adds.
type members struct {
	z   *gzip.Reader
	raw *bufio.Reader // the inflater's fast loop needs this type, and is not used for a wrapper of it
}

// next starts reading the next gzip member.
func (m members) next() error {
	err := m.z.Reset(m.raw)
	m.z.Multistream(false)
	if err == io.EOF {
		return io.ErrUnexpectedEOF
	}
	return err
}

// Read returns the next bytes of content.
func (m members) Read(p []byte) (int, error) {
	for {
		n, err := m.z.Read(p)
		if err != io.EOF {
			return n, err
		}
		c := byte(0)
		for err = nil; c == 0 && err == nil; {
			c, err = m.raw.ReadByte()
		}
		if err == nil {
			err = cmp.Or(m.raw.UnreadByte(), m.next())
		}
		if n > 0 || err != nil {
			return n, err
		}
	}
}

func (d *decompressor) zstd(raw io.Reader) error {
	z, _ := zstds.Get().(*zstd.Decoder)
	if z == nil {
		var err error
		if z, err = zstd.NewReader(nil, zstd.WithDecoderConcurrency(1), zstd.WithDecoderLowmem(true)); err != nil {
			return err
		}
	}
	d.in = z
	d.release = func() {
		if z.Reset(nil) == nil {
			zstds.Put(z)
		}
	}
	return z.Reset(raw)
}

// maxXZDictionary limits the memory that the header of an xz block may ask for. xz -9 asks for 64 MiB.
const maxXZDictionary = 256 << 20

func (d *decompressor) xz(raw io.Reader) (err error) {
	if d.fragment.GetSizeBytes() > 0 { // an empty file has no content
		d.in, err = xz.NewReader(bufio.NewReaderSize(raw, 64<<10), maxXZDictionary)
	}
	return err
}

// Read returns the next bytes. At the end it checks that the file is unchanged.
func (d *decompressor) Read(p []byte) (int, error) {
	n, err := d.in.Read(p)
	d.offset += int64(n)
	if err == io.EOF {
		err = cmp.Or(verify(d.file, d.fragment), err)
	} else if err != nil {
		err = d.failed(err)
	}
	return n, err
}

func (d *decompressor) failed(err error) error {
	if errors.Is(err, context.Canceled) {
		return err
	}
	if failure, ok := errors.AsType[*processor.Failure](err); ok && failure.Class == pb.OutcomeClass_OUTCOME_CLASS_UNAVAILABLE {
		return failure
	}
	if changed := verify(d.file, d.fragment); changed != nil {
		return changed
	}
	if errors.Is(err, errMemberTooLarge) {
		return tooLarge(Stored(d.fragment))
	}
	if errors.Is(err, xz.ErrMemlimit) {
		return processor.Fatal("%s: its xz data needs a dictionary of over %d MiB: use a pipe, as in xz -dc FILE | millrace run … -",
			d.fragment.GetPath(), maxXZDictionary>>20)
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
	if d.offset == 0 && !IsArchive(d.fragment.GetPath()) {
		hint = "; if the file is not compressed, rename it or use --input-compression none"
	}
	kind := "plain"
	if c := d.fragment.GetCompression(); jobspec.Compresses(c) {
		kind = jobspec.ShortName(c)
	}
	return processor.Fatal("%s: its %s data %s after %d bytes of content: %v%s", d.fragment.GetPath(), kind, what, d.offset, err, hint)
}

// Close closes the file.
func (d *decompressor) Close() error {
	d.release()
	d.release = func() {}
	return d.file.Close()
}
