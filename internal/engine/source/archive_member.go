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
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/roots"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// memberFile is an opened member of an archive. An uncompressed member is read as a range of the archive. A
// deflated member is unpacked on the fly as long as it is read in order. All other reads go to an unpackedCopy.
type memberFile struct {
	ctx      context.Context
	options  Options
	fragment *workpb.Fragment
	archive  File

	lock     sync.Mutex
	stored   *io.SectionReader // the member's raw bytes in the archive; nil before the first read
	inflater io.Reader         // nil, or a decompressor that is positioned at the offset m.checked
	checked  int64             // how many leading bytes have been added to the checksum
	sum      uint32
	copy     *unpackedCopy // nil before it is needed
	err      error         // the error of the first failed read
}

// openMember opens a member without reading. The context must last until the file is closed.
func openMember(ctx context.Context, f *workpb.Fragment, o Options) (File, error) {
	// Refuse a nested archive. Only a forged plan can have one, and only one level of archive paths is verified.
	if Stored(f).GetMember() != nil {
		return nil, processor.Fatal("%s: an archive in an archive can't be read", f.GetPath())
	}
	archive, err := openChecked(ctx, Stored(f), o)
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
		if err := m.fill(p[:n], at); err != nil {
			m.err = cmp.Or(verify(m.archive, Stored(m.fragment)), brokenArchive(m.fragment, err))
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

// checkStoredMember verifies the checksum of an uncompressed member of a zip file, by reading the member in order. It
// does nothing for other files. A deflated member is verified when it is unpacked.
func checkStoredMember(in File, f *workpb.Fragment) (err error) {
	if place := f.GetMember(); place != nil && place.Crc32 != nil && place.GetDeflatedBytes() == 0 {
		_, err = io.Copy(io.Discard, section(in, f.GetSizeBytes()))
	}
	return err
}

// fill fills p completely with the unpacked bytes at the given offset.
func (m *memberFile) fill(p []byte, at int64) (err error) {
	place := m.fragment.GetMember()
	isInOrder := m.copy == nil && (at == 0 || at == m.checked)
	if jobspec.Compresses(place.GetArchive().GetCompression()) || place.GetDeflatedBytes() > 0 && !isInOrder {
		return m.fillFromCopy(p, at)
	}
	if m.stored == nil {
		if err := m.locate(); err != nil {
			return err
		}
	}
	if at == 0 {
		m.inflater = nil
		m.checked = 0
		m.sum = 0
	}
	if place.GetDeflatedBytes() == 0 {
		_, err = io.ReadFull(io.NewSectionReader(m.stored, at, int64(len(p))), p)
	} else {
		if m.inflater == nil {
			m.inflater = flate.NewReader(bufio.NewReaderSize(section(m.stored, m.stored.Size()), int(min(m.stored.Size(), headSize))))
		}
		_, err = io.ReadFull(m.inflater, p)
	}
	if err != nil || place.Crc32 == nil || at != m.checked {
		return err
	}
	m.checked = at + int64(len(p))
	m.sum = crc32.Update(m.sum, crc32.IEEETable, p)
	if m.checked == m.fragment.GetSizeBytes() && m.sum != place.GetCrc32() {
		return errors.New("the member has a wrong checksum")
	}
	return nil
}

// locate finds where the member's data begins in the archive. In a zip file the data follows a header of variable
// length, so locate must read that header.
func (m *memberFile) locate() error {
	const usualRest = 1 << 10
	place := m.fragment.GetMember()
	from := place.GetOffset()
	size := cmp.Or(place.GetDeflatedBytes(), m.fragment.GetSizeBytes())
	if from < 0 || size < 0 {
		return errors.New("the member has no valid place")
	}
	if place.Crc32 != nil {
		m.fetchUpTo(from + usualRest + size)
		header := make([]byte, zipHeaderBytes)
		if _, err := io.ReadFull(io.NewSectionReader(m.archive, from, zipHeaderBytes), header); err != nil {
			return err
		}
		if string(header[:4]) != zipHeaderMark {
			return errors.New("the member has no header, as in a part of a split archive")
		}
		nameBytes := binary.LittleEndian.Uint16(header[26:])
		extraBytes := binary.LittleEndian.Uint16(header[28:])
		from += zipHeaderBytes + int64(nameBytes) + int64(extraBytes)
	}
	m.fetchUpTo(from + size)
	m.stored = io.NewSectionReader(m.archive, from, size)
	return nil
}

// fetchUpTo limits prefetching from a remote archive to the bytes before end, so that later members aren't
// downloaded.
func (m *memberFile) fetchUpTo(end int64) {
	if object, ok := m.archive.(*objectFile); ok {
		object.lock.Lock()
		defer object.lock.Unlock()
		object.unneeded = max(object.object.Size-end, 0)
	}
}

func (m *memberFile) fillFromCopy(p []byte, at int64) (err error) {
	f := m.fragment
	place := m.fragment.GetMember()
	key := copyKey{version: m.options.memberVersion(f), path: f.GetPath(), byteRange: byteRange{0, f.GetSizeBytes()}}
	if place.GetDeflatedBytes() == 0 { // all members of a tar file share one unpacked copy of the whole file
		key = copyKey{m.options.memberVersion(Stored(f)), Stored(f).GetPath(), byteRange{place.GetListedFrom(), place.GetListedTo()}}
		at += place.GetOffset() - key.from
	}
	if m.copy == nil {
		m.copy, err = takeCopy(m.ctx, key, m.options, m.unpack)
		if err != nil {
			return err
		}
	}
	_, err = m.copy.file.ReadAt(p, at)
	return err
}

// unpack opens the decompressed content from which fillFromCopy makes its copy.
func (m *memberFile) unpack() (io.ReadCloser, error) {
	if m.fragment.GetMember().GetDeflatedBytes() == 0 {
		return openCompressed(m.ctx, Stored(m.fragment), m.options)
	}
	inOrder := &memberFile{ctx: m.ctx, options: m.options, fragment: m.fragment, archive: m.archive}
	return io.NopCloser(section(inOrder, m.fragment.GetSizeBytes())), nil
}

// Stat describes the member as it was at planning. It fails if the archive has changed, or if a read has failed.
func (m *memberFile) Stat() (fs.FileInfo, error) {
	m.lock.Lock()
	defer m.lock.Unlock()
	f := m.fragment
	info := &roots.Info{Path: f.GetPath(), Bytes: f.GetSizeBytes(), Modified: time.Unix(0, f.GetModifiedUnixNanos())}
	return info, cmp.Or(m.err, verify(m.archive, Stored(f)))
}

// Close closes the archive.
func (m *memberFile) Close() error {
	m.lock.Lock()
	defer m.lock.Unlock()
	if m.copy != nil {
		m.copy.release()
	}
	m.copy = nil
	m.err = fs.ErrClosed
	return m.archive.Close()
}

// limitedMember reads the content of a member that is itself a compressed file, such as a.zip/b.gz. The archive's
// table of contents has only the size of b.gz, so the archive's limit is applied while the content is read.
type limitedMember struct {
	content io.Reader
	left    int64 // the bytes that may still be read; negative once the limit is passed
}

var errMemberTooLarge = errors.New("the member passes its archive's limit")

// Read returns the next bytes. Once the limit is passed, all reads fail.
func (l *limitedMember) Read(p []byte) (int, error) {
	n, err := l.content.Read(p)
	l.left -= int64(n)
	if l.left < 0 {
		return 0, errMemberTooLarge
	}
	return n, err
}

// memberVersion returns a cache key that changes whenever the content of a member or an archive changes. For an
// uploaded file, the key differs from job to job, because the file's path and time come from the client and can't
// be trusted.
func (o Options) memberVersion(f *workpb.Fragment) string {
	return fmt.Sprint(VersionOf(Stored(f)), " ", Stored(f).GetCompression(), " ", f.GetMember().GetOffset(), " ", o.Uploads.Folder())
}

// memberObject wraps an archive member as a processor.Object. Package remoteparquet uses the object to copy the parts of
// a Parquet file that DuckDB needs.
func (o Options) memberObject(f *workpb.Fragment) processor.Object {
	return processor.Object{
		URL: f.GetPath(), Version: o.memberVersion(f), Size: f.GetSizeBytes(),
		Copy: func(ctx context.Context, offset, length int64, to io.Writer) error {
			file, err := openChecked(ctx, f, o)
			if err != nil {
				return err
			}
			defer file.Close()
			_, err = io.CopyN(to, io.NewSectionReader(file, offset, length), length)
			return cmp.Or(verify(file, f), err)
		},
	}
}
