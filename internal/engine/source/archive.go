package source

import (
	"archive/tar"
	"archive/zip"
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math"
	"path"
	"slices"
	"strings"
	"unicode/utf8"

	"golang.org/x/text/encoding/charmap"
	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file lists the members of zip and tar files. A zip file has a table of contents at its end, whereas a tar file
// has a header before each member and must be read in order.
//
// Archives are untrusted input, and packages zip and tar silently accept some damaged files, which would lose records.
// The code here therefore also rejects truncated or concatenated archives, names that escape from the archive, and zip
// bombs.

const (
	// An archive may unpack to maxUnpackRatio times its size, or to minUnpackLimitBytes bytes if that is more.
	// Deflate reaches a ratio of 1,000 for zeros, and about 30 for logs.
	maxUnpackRatio, minUnpackLimitBytes = 500, 256 << 20
	// maxZipDirectoryBytes limits a zip file's table of contents, which is held in memory.
	maxZipDirectoryBytes = 256 << 20
	maxMemberNameBytes   = 4096
	tarBlockBytes        = 512
	tarMagicOffset       = 257
	// zipHeaderMagic is the signature that begins each member's header in a zip file. zipHeaderBytes is the offset
	// of the member's name in that header.
	zipHeaderMagic, zipHeaderBytes = "PK\x03\x04", 30
	// zipEndMagic begins a zipEndRecord, which lies within a file's last zipEndSearchBytes.
	zipEndMagic, zipEndSearchBytes = "PK\x05\x06", 65 << 10
)

// IsArchive reports whether a path has the extension of a zip or tar file.
func IsArchive(name string) bool {
	name = strings.ToLower(location.WithoutQuery(name))
	_, plain := jobspec.CutCompressionSuffix(name)
	return path.Ext(plain) == ".tar" || slices.Contains([]string{".zip", ".tgz", ".tbz2", ".txz"}, path.Ext(name))
}

// archiveEntry is an entry of an archive, other than a folder.
type archiveEntry struct {
	name          string // clean and relative
	unpackedBytes int64
	location      *workpb.Member
	isLink        bool
	// unreadableReason is empty if the member can be read. Otherwise it completes the sentence "The member …", as in
	// "is encrypted". An unreadable member fails a job only if the job needs it.
	unreadableReason string
}

// checkReadable returns an error if the member can't be read.
func (a archiveEntry) checkReadable(archive *workpb.Fragment) error {
	switch {
	case a.isLink:
		a.unreadableReason = "is a link, and links are not followed"
	case !utf8.ValidString(a.name):
		a.unreadableReason = "has a name that is not UTF-8 text"
	case a.unreadableReason == "":
		return nil
	}
	return processor.Fatal("%s: its member %.200q %s: unpack the archive first", archive.GetPath(), a.name, a.unreadableReason)
}

// cleanMemberName cleans a member's name. It refuses a name that leads out of the archive.
func cleanMemberName(archive *workpb.Fragment, name string) (string, error) {
	switch {
	case strings.HasPrefix(name, "/") || slices.Contains(strings.Split(name, "/"), ".."):
		return "", processor.Fatal("%s: the name of its member %.200q leads out of the archive: pack it again with relative names", archive.GetPath(), name)
	case len(name) > maxMemberNameBytes:
		return "", processor.Fatal("%s: the name of its member %.200q is above the limit of %d bytes: unpack the archive first", archive.GetPath(), name, maxMemberNameBytes)
	case strings.Contains(name, "\x00") || path.Clean(name) == ".":
		return "", wrapArchiveError(archive, fmt.Errorf("%.200q is not a valid file name", name))
	}
	return path.Clean(name), nil
}

// isMacMetadata reports whether a member only holds the macOS attributes of another member.
func isMacMetadata(name string) bool {
	return strings.HasPrefix(name, "__MACOSX/") || strings.HasPrefix(path.Base(name), "._") || path.Base(name) == ".DS_Store"
}

// maxUnpackedBytes returns how many bytes an archive may unpack to. The size is capped so that the product can't
// overflow.
func maxUnpackedBytes(archive *workpb.Fragment) int64 {
	return max(minUnpackLimitBytes, maxUnpackRatio*min(archive.GetSizeBytes(), 1<<50))
}

func zipBombError(archive *workpb.Fragment) error {
	return processor.Fatal("%s: unpacks to more than %d times its size, like a zip bomb: if you trust it, unpack it first", archive.GetPath(), maxUnpackRatio)
}

// wrapArchiveError converts a decoder's error to a failure that blames the archive. It returns other errors
// unchanged.
func wrapArchiveError(archive *workpb.Fragment, err error) error {
	isSystemError := errors.As(err, new(*fs.PathError)) || errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded)
	switch {
	case err == nil || isSystemError || errors.As(err, new(*processor.Failure)):
		return err
	case errors.Is(err, errZipDirectoryTooLarge), errors.Is(err, tar.ErrFieldTooLong):
		return processor.Fatal("%s: the archive is above a limit (%v): unpack it first", archive.GetPath(), err)
	case errors.Is(err, io.ErrUnexpectedEOF), err == io.EOF:
		return processor.Fatal("%s: the archive ends too early: copy or download it again", archive.GetPath())
	}
	return processor.Fatal("%s: the archive is damaged or cut off (%v): copy or download it again", archive.GetPath(), err)
}

// forEachMember calls visit for each member of an archive, in the stored order. It also sets archive.Compression.
func (o Options) forEachMember(ctx context.Context, archive *workpb.Fragment, visit func(archiveEntry) error) error {
	if strings.ToLower(location.Ext(archive.GetPath())) == ".zip" {
		return o.forEachZipMember(ctx, archive, visit)
	}

	t, err := o.openTar(ctx, archive)
	if err != nil {
		return err
	}
	defer t.Close()
	archive.Compression = t.content.fragment.GetCompression()

	for {
		a, err := t.nextMember()
		if err == io.EOF {
			return nil
		} else if err != nil {
			return err
		}
		if err := visit(a); err != nil {
			return err
		}
	}
}

// zipDirectoryReader wraps a zip file, and lets package zip read only the table of contents.
type zipDirectoryReader struct {
	File
	remainingBytes int64 // the bytes that may still be read
	lastReadOffset int64 // the offset of the latest read, even if it was refused
}

var errZipDirectoryTooLarge = fmt.Errorf("its table of contents has more than %d bytes", maxZipDirectoryBytes)

func (d *zipDirectoryReader) ReadAt(p []byte, at int64) (int, error) {
	d.lastReadOffset = at
	d.remainingBytes -= int64(len(p))
	if d.remainingBytes < 0 {
		return 0, errZipDirectoryTooLarge
	}
	return d.File.ReadAt(p, at)
}

// findHeaderOffset returns the offset of a member's local header. Package zip has no accessor for this offset, but
// reads the header when asked for the member's data offset. A real read would cost one request per member, so
// zipDirectoryReader records the offset of the read and then refuses it.
func (d *zipDirectoryReader) findHeaderOffset(f *zip.File) int64 {
	d.remainingBytes = 0
	_, _ = f.DataOffset()
	return d.lastReadOffset
}

// checkLayout makes two checks that package zip omits: members must not overlap, and the table of contents must
// belong to this file. Package zip uses the last table of contents that it finds. In a truncated archive, that
// table may belong to a nested zip file.
func (d *zipDirectoryReader) checkLayout(archive *workpb.Fragment, files []*zip.File) error {
	size := archive.GetSizeBytes()
	memberRanges := []byteRange{{size, size}} // this empty range at the file's end catches members that extend beyond it
	for _, f := range files {
		// Check an empty member's checksum here, because the member is never read.
		if f.UncompressedSize64 == 0 && f.CRC32 != 0 {
			return wrapArchiveError(archive, fmt.Errorf("the member %.200q has a wrong size or checksum", f.Name))
		}
		at := d.findHeaderOffset(f)
		memberRanges = append(memberRanges, byteRange{at, at + zipHeaderBytes + int64(min(f.CompressedSize64, uint64(size)))})
	}

	slices.SortFunc(memberRanges, func(a, b byteRange) int { return cmp.Compare(a.from, b.from) })
	for i, member := range memberRanges[1:] {
		if member.from < memberRanges[i].to {
			return processor.Fatal("%s: its members overlap or lie outside it, as in a zip bomb or a split archive: if you trust it, unpack it first", archive.GetPath())
		}
	}

	if err := d.checkLeadingData(archive, memberRanges[0].from); err != nil {
		return err
	}
	return d.checkTrailingData(archive, memberRanges)
}

// checkLeadingData refuses zip data before the first member that the table of contents lists.
func (d *zipDirectoryReader) checkLeadingData(archive *workpb.Fragment, firstMember int64) error {
	if firstMember == 0 {
		return nil
	}
	// Data before the first member is fine if it isn't zip data: a self-extracting archive begins with a program.
	if isMember, err := d.hasHeaderAt(0); !isMember {
		return wrapArchiveError(archive, err)
	}
	return processor.Fatal("%s: its table of contents lacks its first member, as if it were cut off, or several were joined by cat: "+
		"copy it again, or give them as separate files", archive.GetPath())
}

// checkTrailingData rejects data that follows the archive whose members occupy memberRanges, which must be sorted.
// Package zip ignores data after the last end record. In addition, if archives of equal size were concatenated, it
// reads only the first one's table of contents.
func (d *zipDirectoryReader) checkTrailingData(archive *workpb.Fragment, memberRanges []byteRange) error {
	tailStart := max(archive.GetSizeBytes()-zipEndSearchBytes, 0)
	tail, err := io.ReadAll(io.NewSectionReader(d.File, tailStart, archive.GetSizeBytes()-tailStart))
	at := bytes.LastIndex(tail, []byte(zipEndMagic))
	var end zipEndRecord
	size, decodeErr := binary.Decode(tail[max(at, 0):], binary.LittleEndian, &end)
	if err != nil || at < 0 || decodeErr != nil {
		return wrapArchiveError(archive, err)
	}

	rest := tail[min(at+size+int(end.CommentBytes), len(tail)):]
	if !format.IsPadding(rest) {
		return trailingDataError(archive)
	}

	// The end record's offsets are relative to the start of its own archive, which lets us compute that start. If a
	// member header lies there that the table of contents doesn't list, a second archive was appended.
	start := tailStart + int64(at) - int64(end.DirectoryBytes) - int64(end.DirectoryOffset)
	if start <= memberRanges[0].from || slices.ContainsFunc(memberRanges, func(p byteRange) bool { return p.from == start }) {
		return nil
	}
	if isMember, err := d.hasHeaderAt(start); !isMember {
		return wrapArchiveError(archive, err)
	}
	return trailingDataError(archive)
}

// hasHeaderAt reports whether a member's header begins at an offset.
func (d *zipDirectoryReader) hasHeaderAt(offset int64) (bool, error) {
	magic := make([]byte, len(zipHeaderMagic))
	_, err := d.File.ReadAt(magic, offset)
	return string(magic) == zipHeaderMagic, err
}

// zipEndRecord is the record that ends a zip file, without its comment.
type zipEndRecord struct {
	_                               [12]byte
	DirectoryBytes, DirectoryOffset uint32
	CommentBytes                    uint16
}

func trailingDataError(archive *workpb.Fragment) error {
	return processor.Fatal("%s: has data after the archive's end, as if several were joined by cat: give them as separate files", archive.GetPath())
}

// forEachZipMember implements forEachMember for a zip file.
func (o Options) forEachZipMember(ctx context.Context, archive *workpb.Fragment, visit func(archiveEntry) error) error {
	file, err := openIfUnchanged(ctx, archive, o)
	if err != nil {
		return err
	}
	defer file.Close()

	directory := &zipDirectoryReader{File: file, remainingBytes: maxZipDirectoryBytes}
	z, err := zip.NewReader(directory, archive.GetSizeBytes())
	if err != nil && !errors.Is(err, zip.ErrInsecurePath) {
		return cmp.Or(checkUnchanged(file, archive), wrapArchiveError(archive, err))
	}

	if err := directory.checkLayout(archive, z.File); err != nil {
		return err
	}

	for _, f := range z.File {
		name := strings.ReplaceAll(f.Name, `\`, "/") // some Windows programs write backslashes
		if !utf8.ValidString(name) {                 // a name that isn't UTF-8 is in zip's default encoding
			name, _ = charmap.CodePage437.NewDecoder().String(name)
		}
		if f.Mode().IsDir() || strings.HasSuffix(name, "/") {
			continue
		}

		a := newZipEntry(f)
		a.location.Offset = directory.findHeaderOffset(f)
		a.name, err = cleanMemberName(archive, name)
		if err != nil {
			return err
		}
		if err := visit(a); err != nil {
			return err
		}
	}
	return nil
}

func newZipEntry(f *zip.File) archiveEntry {
	const encrypted, maxBytes = 1, 1 << 61 // maxBytes keeps sums of sizes from overflowing
	a := archiveEntry{
		unpackedBytes: int64(min(f.UncompressedSize64, maxBytes)),
		location:      &workpb.Member{Crc32: new(f.CRC32)},
		isLink:        f.Mode()&fs.ModeSymlink != 0,
	}
	switch {
	case f.Flags&encrypted != 0:
		a.unreadableReason = "is encrypted"
	case f.Method == zip.Deflate:
		a.location.DeflatedBytes = int64(min(f.CompressedSize64, maxBytes))
	case f.Method != zip.Store:
		method := map[uint16]string{9: "Deflate64", 12: "bzip2", 14: "LZMA", 93: "zstd", 95: "xz"}[f.Method]
		a.unreadableReason = "is compressed by " + cmp.Or(method, fmt.Sprint("method ", f.Method)) + ", and only deflate is read"
	}
	return a
}

// tarFile reads the members of a tar file in order. Read returns the content of the current member.
type tarFile struct {
	*tar.Reader
	file            File
	content         *tarContent
	archive         *workpb.Fragment
	memberEndOffset int64 // the offset at which the current member's content ends
}

// tarContent is the decompressed content of a tar file.
type tarContent struct {
	*decompressor
	ctx               context.Context
	trailingZeroCount int // the number of consecutive zero bytes that were read last
}

func (c *tarContent) Read(p []byte) (int, error) {
	n, err := cancellableReader{c.ctx, c.decompressor}.Read(p)
	zeros := n - len(bytes.TrimRight(p[:n], "\x00"))
	if zeros == n {
		zeros += c.trailingZeroCount
	}
	c.trailingZeroCount = zeros
	return n, err
}

// Seek lets package tar skip the members of an uncompressed file. If Seek fails, package tar reads through them
// instead.
func (c *tarContent) Seek(offset int64, whence int) (_ int64, err error) {
	if jobspec.IsCompressed(c.fragment.GetCompression()) {
		return 0, errors.ErrUnsupported
	}
	c.contentOffset, err = c.compressedData.Seek(offset, whence)
	return c.contentOffset, err
}

// openTar opens a tar file. It detects the file's compression from its first bytes.
func (o Options) openTar(ctx context.Context, archive *workpb.Fragment) (*tarFile, error) {
	file, err := openIfUnchanged(ctx, archive, o)
	if err != nil {
		return nil, err
	}

	start := make([]byte, tarBlockBytes)
	n, _ := file.ReadAt(start, 0) // ignore the error: the next read reports it
	detected := proto.CloneOf(archive)
	// Check for a plain tar header too, because the first member's name may look like a compression's magic bytes.
	detected.Compression = detectCompression(start[:n])
	if hasMagicBytes(start, tarMagicOffset, "ustar") {
		detected.Compression = pb.Compression_COMPRESSION_NONE
	}

	o.preopenedFile = nopCloserFile{file}
	unpacked, err := openDecompressor(ctx, detected, o)
	if err != nil {
		file.Close()
		return nil, err
	}

	content := &tarContent{decompressor: unpacked, ctx: ctx}
	return &tarFile{Reader: tar.NewReader(content), file: file, content: content, archive: archive}, nil
}

// nextMember advances to the next member. It returns io.EOF after the last member.
func (t *tarFile) nextMember() (a archiveEntry, err error) {
	for {
		h, err := t.Next()
		switch {
		case err == io.EOF:
			return a, cmp.Or(t.checkTrailer(), io.EOF)
		case errors.Is(err, tar.ErrHeader) && t.content.contentOffset <= tarBlockBytes:
			return a, processor.Fatal("%s: is not a tar file", t.archive.GetPath())
		case err != nil && !errors.Is(err, tar.ErrInsecurePath):
			return a, wrapArchiveError(t.archive, err)
		}

		a = archiveEntry{
			location: &workpb.Member{Offset: t.content.contentOffset},
			isLink:   h.Typeflag == tar.TypeLink || h.Typeflag == tar.TypeSymlink,
		}
		switch isSparse := h.PAXRecords["GNU.sparse.major"] != "" || h.PAXRecords["GNU.sparse.size"] != ""; {
		// Fail at once on a sparse file. Its stored size is unknown, so the archive's end couldn't be checked.
		case isSparse || h.Typeflag == tar.TypeGNUSparse:
			return a, archiveEntry{name: h.Name, unreadableReason: "is a sparse file"}.checkReadable(t.archive)
		case h.Typeflag == tar.TypeReg:
			a.unpackedBytes = h.Size
		default:
			a.unreadableReason = "is neither a file nor a folder"
		}

		t.memberEndOffset = t.content.contentOffset + min(a.unpackedBytes, math.MaxInt64/2)
		if t.memberEndOffset > maxUnpackedBytes(t.archive) {
			return a, zipBombError(t.archive)
		}
		if h.Typeflag != tar.TypeDir && h.Typeflag != tar.TypeXGlobalHeader {
			a.name, err = cleanMemberName(t.archive, h.Name)
			return a, err
		}
	}
}

// checkTrailer makes two checks that package tar omits: zeros must mark the archive's end, and nothing else may
// follow. It also makes the decompressor verify its checksum.
func (t *tarFile) checkTrailer() error {
	rest := make([]byte, 32<<10)
	for t.content.contentOffset <= maxUnpackedBytes(t.archive) {
		n, err := t.content.Read(rest)
		// Zeros at the end of the last member's content don't count as the trailer.
		paddingBytes := min(t.content.contentOffset-t.memberEndOffset, int64(t.content.trailingZeroCount))
		switch {
		case slices.ContainsFunc(rest[:n], func(c byte) bool { return c != 0 }):
			return trailingDataError(t.archive)
		case err == io.EOF && paddingBytes >= tarBlockBytes:
			return nil
		case err != nil:
			return wrapArchiveError(t.archive, err)
		}
	}
	return zipBombError(t.archive)
}

// Close closes the file.
func (t *tarFile) Close() error { return errors.Join(t.content.Close(), t.file.Close()) }
