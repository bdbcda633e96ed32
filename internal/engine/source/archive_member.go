package source

import (
	"bufio"
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"io/fs"
	"sync"
	"time"

	"github.com/klauspost/compress/flate"

	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// memberFile is an opened member of an archive. It offers random access in one of three ways:
//   - An uncompressed member is read as a byte range of the archive.
//   - A deflated zip member is decompressed on the fly, as long as it is read in order.
//   - Any other read, including every read from a compressed tar file, is served from an unpackedCopy.
//
// A zip member's checksum is verified only when the member is read in order from its start to its end.
type memberFile struct {
	ctx      context.Context
	options  Options
	fragment *workpb.Fragment
	archive  File

	lock             sync.Mutex
	rawData          *io.SectionReader // the member's raw bytes in the archive; nil before the first read
	inflater         io.Reader         // nil, or a decompressor that is positioned at checksummedBytes
	checksummedBytes int64             // how many leading bytes have been added to the checksum
	checksum         uint32
	tempCopy         *unpackedCopy // nil before it is needed
	err              error         // the error of the first failed read
}

// openMember opens a member without reading. The context must last until the file is closed.
func openMember(ctx context.Context, f *workpb.Fragment, o Options) (File, error) {
	// Refuse a nested archive. Only a forged plan can have one, and only one level of archive paths is verified.
	if ContainingFile(f).GetMember() != nil {
		return nil, processor.Fatal("%s: an archive in an archive can't be read", f.GetPath())
	}
	archive, err := openIfUnchanged(ctx, ContainingFile(f), o)
	if err != nil {
		return nil, err
	}
	return &memberFile{ctx: ctx, options: o, fragment: f, archive: archive}, nil
}

// ReadAt reads unpacked bytes. After a failure, all reads fail.
func (m *memberFile) ReadAt(p []byte, at int64) (int, error) {
	m.lock.Lock()
	defer m.lock.Unlock()
	if at < 0 {
		return 0, fs.ErrInvalid
	}

	n := int(max(min(int64(len(p)), m.fragment.GetSizeBytes()-at), 0))
	if n > 0 && m.err == nil {
		if err := m.readFullAt(p[:n], at); err != nil {
			m.err = cmp.Or(checkUnchanged(m.archive, ContainingFile(m.fragment)), wrapArchiveError(m.fragment, err))
		}
	}

	switch {
	case m.err != nil:
		return 0, m.err
	case n < len(p):
		return n, io.EOF
	}
	return n, nil
}

// checkUncompressedMemberCRC verifies the checksum of an uncompressed member of a zip file, by reading the member in
// order. It does nothing for other files. A deflated member is verified when it is unpacked.
func checkUncompressedMemberCRC(in File, f *workpb.Fragment) (err error) {
	if member := f.GetMember(); member != nil && member.Crc32 != nil && member.GetDeflatedBytes() == 0 {
		_, err = io.Copy(io.Discard, newSectionReader(in, f.GetSizeBytes()))
	}
	return err
}

// readFullAt fills p completely with the unpacked bytes at the given offset.
func (m *memberFile) readFullAt(p []byte, at int64) (err error) {
	member := m.fragment.GetMember()
	isInOrder := m.tempCopy == nil && (at == 0 || at == m.checksummedBytes)
	needsCopy := jobspec.IsCompressed(member.GetArchive().GetCompression()) || member.GetDeflatedBytes() > 0 && !isInOrder
	if needsCopy {
		return m.readFromTempCopy(p, at)
	}

	if m.rawData == nil {
		if err := m.locateRawData(); err != nil {
			return err
		}
	}
	if at == 0 { // start a new sequential pass
		m.inflater = nil
		m.checksummedBytes = 0
		m.checksum = 0
	}

	if member.GetDeflatedBytes() == 0 {
		_, err = io.ReadFull(io.NewSectionReader(m.rawData, at, int64(len(p))), p)
	} else {
		if m.inflater == nil {
			bufferBytes := int(min(m.rawData.Size(), initialReadBytes))
			m.inflater = flate.NewReader(bufio.NewReaderSize(newSectionReader(m.rawData, m.rawData.Size()), bufferBytes))
		}
		_, err = io.ReadFull(m.inflater, p)
	}

	// Extend the checksum only if this read continues where the checksummed bytes end.
	if err != nil || member.Crc32 == nil || at != m.checksummedBytes {
		return err
	}
	m.checksummedBytes = at + int64(len(p))
	m.checksum = crc32.Update(m.checksum, crc32.IEEETable, p)
	if m.checksummedBytes == m.fragment.GetSizeBytes() && m.checksum != member.GetCrc32() {
		return errors.New("the member has a wrong checksum")
	}
	return nil
}

// locateRawData finds where the member's data begins in the archive. In a zip file the data follows a header of
// variable length, which must therefore be read.
func (m *memberFile) locateRawData() error {
	const typicalHeaderBytes = 1 << 10
	member := m.fragment.GetMember()
	from := member.GetOffset()
	size := cmp.Or(member.GetDeflatedBytes(), m.fragment.GetSizeBytes())
	if from < 0 || size < 0 {
		return errors.New("the member has an invalid offset or size")
	}

	if member.Crc32 != nil { // only zip members have a checksum
		m.limitPrefetch(from + typicalHeaderBytes + size)
		header := make([]byte, zipHeaderBytes)
		if _, err := io.ReadFull(io.NewSectionReader(m.archive, from, zipHeaderBytes), header); err != nil {
			return err
		}
		if string(header[:4]) != zipHeaderMagic {
			return errors.New("the member has no header, as in a part of a split archive")
		}
		nameBytes := binary.LittleEndian.Uint16(header[26:])
		extraBytes := binary.LittleEndian.Uint16(header[28:])
		from += zipHeaderBytes + int64(nameBytes) + int64(extraBytes)
	}

	m.limitPrefetch(from + size)
	m.rawData = io.NewSectionReader(m.archive, from, size)
	return nil
}

// limitPrefetch limits prefetching from a remote archive to the bytes before end, so that later members aren't
// downloaded.
func (m *memberFile) limitPrefetch(end int64) {
	if object, ok := m.archive.(*objectFile); ok {
		object.lock.Lock()
		defer object.lock.Unlock()
		object.noPrefetchTailBytes = max(object.object.Size-end, 0)
	}
}

func (m *memberFile) readFromTempCopy(p []byte, at int64) (err error) {
	f := m.fragment
	member := m.fragment.GetMember()
	key := unpackedCopyKey{version: m.options.memberCacheVersion(f), path: f.GetPath(), byteRange: byteRange{0, f.GetSizeBytes()}}
	if member.GetDeflatedBytes() == 0 { // all members of a tar file share one unpacked copy of the whole file
		archive := ContainingFile(f)
		listed := byteRange{member.GetListedFrom(), member.GetListedTo()}
		key = unpackedCopyKey{m.options.memberCacheVersion(archive), archive.GetPath(), listed}
		at += member.GetOffset() - key.from
	}

	if m.tempCopy == nil {
		m.tempCopy, err = acquireUnpackedCopy(m.ctx, key, m.options, m.openDecompressed)
		if err != nil {
			return err
		}
	}
	_, err = m.tempCopy.file.ReadAt(p, at)
	return err
}

// openDecompressed opens the decompressed content from which readFromTempCopy makes its copy.
func (m *memberFile) openDecompressed() (io.ReadCloser, error) {
	if m.fragment.GetMember().GetDeflatedBytes() == 0 {
		return openDecompressor(m.ctx, ContainingFile(m.fragment), m.options)
	}
	inOrder := &memberFile{ctx: m.ctx, options: m.options, fragment: m.fragment, archive: m.archive}
	return io.NopCloser(newSectionReader(inOrder, m.fragment.GetSizeBytes())), nil
}

// Stat describes the member as it was at planning. It fails if the archive has changed, or if a read has failed.
func (m *memberFile) Stat() (fs.FileInfo, error) {
	m.lock.Lock()
	defer m.lock.Unlock()
	f := m.fragment
	info := &dataroots.FileInfo{Path: f.GetPath(), SizeBytes: f.GetSizeBytes(), ModifiedAt: time.Unix(0, f.GetModifiedUnixNanos())}
	return info, cmp.Or(m.err, checkUnchanged(m.archive, ContainingFile(f)))
}

// Close closes the archive.
func (m *memberFile) Close() error {
	m.lock.Lock()
	defer m.lock.Unlock()
	if m.tempCopy != nil {
		m.tempCopy.release()
	}
	m.tempCopy = nil
	m.err = fs.ErrClosed
	return m.archive.Close()
}

// limitedMemberReader reads the content of a member that is itself a compressed file, such as a.zip/b.gz. The archive's
// table of contents has only the size of b.gz, so the archive's limit is applied while the content is read.
type limitedMemberReader struct {
	content        io.Reader
	remainingBytes int64 // the bytes that may still be read; negative once the limit is passed
}

var errMemberTooLarge = errors.New("the decompressed member exceeds the size limit for its archive")

// Read returns the next bytes. Once the limit is passed, all reads fail.
func (l *limitedMemberReader) Read(p []byte) (int, error) {
	n, err := l.content.Read(p)
	l.remainingBytes -= int64(n)
	if l.remainingBytes < 0 {
		return 0, errMemberTooLarge
	}
	return n, err
}

// memberCacheVersion returns a cache key that changes whenever the content of a member or an archive changes. For an
// uploaded file, the key differs from job to job, because the file's path and time come from the client and can't
// be trusted.
func (o Options) memberCacheVersion(f *workpb.Fragment) string {
	return fmt.Sprint(FileVersion(ContainingFile(f)), " ", ContainingFile(f).GetCompression(), " ", f.GetMember().GetOffset(), " ", o.Uploads.InputFolder())
}

// memberAsObject wraps an archive member as a processor.RemoteObject. Package remoteparquet uses the object to copy the
// parts of a Parquet file that DuckDB needs.
func (o Options) memberAsObject(f *workpb.Fragment) processor.RemoteObject {
	return processor.RemoteObject{
		URL: f.GetPath(), Version: o.memberCacheVersion(f), Size: f.GetSizeBytes(),
		CopyRange: func(ctx context.Context, offset, length int64, to io.Writer) error {
			file, err := openIfUnchanged(ctx, f, o)
			if err != nil {
				return err
			}
			defer file.Close()
			_, err = io.CopyN(to, io.NewSectionReader(file, offset, length), length)
			return cmp.Or(checkUnchanged(file, f), err)
		},
	}
}
