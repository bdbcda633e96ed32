package remoteparquet

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"math"
	"sync"

	"github.com/hashicorp/golang-lru/simplelru"
	"golang.org/x/sync/semaphore"

	"github.com/millrace/millrace/internal/engine/processor"
)

// This file fetches and caches footers. A Parquet file has this layout:
//
//	"PAR1" | column chunks and indexes | footer | footer size (4 bytes) | "PAR1"
//
// The footer's size is unknown until the end of the file has been read, so the first request fetches a tail that is
// long enough for most footers, and a second one fetches the remainder if necessary. The tail is kept, because it may
// also contain chunks that would otherwise need a request of their own.

// The sizes are in bytes.
const (
	// initialTailBytes is the size of the first request for a footer. A file of up to maxWholeFetchBytes bytes is
	// fetched whole instead.
	initialTailBytes, maxWholeFetchBytes = 64 << 10, 256 << 10
	// maxFooterBytes limits the size of one footer, and the total size of the large footers that are being read at
	// once.
	maxFooterBytes = 128 << 20
	// maxFooterCacheBytes limits the total size of the footers that a process caches, not counting the latest footer.
	maxFooterCacheBytes = 64 << 20
)

// A Parquet file begins and ends with the magic bytes. The file's trailer consists of the footer's size, followed
// by the final magic bytes.
const (
	magic        = "PAR1"
	trailerBytes = 8
)

// Footer describes one version of a Parquet file. It never changes.
type Footer struct {
	object objectVersion
	// fileTail is the file's last bytes, which include the footer.
	fileTail []byte
	// thriftFields are the footer's top-level fields, still encoded.
	thriftFields []thriftField
	leafColumns  []leafColumn
	rowGroups    []encodedRowGroup
	// sectionOffsets holds the start offsets of all sections of the file, such as chunks, in ascending order. The last
	// offset is the footer's.
	sectionOffsets []int64
	summary        FooterSummary
}

// objectVersion names a version of an object.
type objectVersion struct {
	url, version string
	size         int64
}

// encodedRowGroup describes a row group. Its metadata is kept in encoded form, which takes a fifth of the memory of the
// decoded form.
type encodedRowGroup struct {
	firstRow, rowCount, sizeBytes int64
	encodedMetadata               []byte
}

// RowCounts returns the number of rows in the file, and in each row group.
func (f *Footer) RowCounts() (all int64, groups []int64) {
	for _, g := range f.rowGroups {
		all += g.rowCount
		groups = append(groups, g.rowCount)
	}
	return all, groups
}

// Summary returns the summary of the file's row groups.
func (f *Footer) Summary() FooterSummary { return f.summary }

// SchemaOnlyFile returns a Parquet file with the same schema and metadata, and no rows.
func (f *Footer) SchemaOnlyFile() []byte {
	return append([]byte(magic), f.encodeWithRowGroups(nil, 0)...)
}

// ReadSchemaOnlyFile returns a Parquet file with no rows, and with the same schema and metadata as the given local
// file. Unlike ReadFooter, it doesn't check or cache the row groups.
func ReadSchemaOnlyFile(file io.ReaderAt, size int64) ([]byte, error) {
	f := &Footer{object: objectVersion{size: size}, fileTail: make([]byte, trailerBytes)}
	if n, err := file.ReadAt(f.fileTail, size-trailerBytes); n < trailerBytes {
		return nil, err
	}
	length, err := f.encodedSize()
	if err != nil {
		return nil, err
	}

	encoded := make([]byte, length)
	if _, err := file.ReadAt(encoded, size-trailerBytes-length); err != nil {
		return nil, err
	}
	if _, err := f.splitFields(newThriftCodec(encoded)); err != nil {
		return nil, err
	}
	return f.SchemaOnlyFile(), nil
}

// copyByteRange writes a range of the file to a writer. It requests the bytes that are not already in f.fileTail.
func (f *Footer) copyByteRange(ctx context.Context, o processor.RemoteObject, s span, to io.Writer) error {
	tailStart := o.Size - int64(len(f.fileTail))
	if s.from < tailStart {
		if err := o.CopyRange(ctx, s.from, min(s.to, tailStart)-s.from, to); err != nil {
			return err
		}
	}

	_, err := to.Write(f.fileTail[max(s.from-tailStart, 0):max(s.to-tailStart, 0)])
	return err
}

// extendTail fetches more bytes, so that f.fileTail has the given size.
func (f *Footer) extendTail(ctx context.Context, o processor.RemoteObject, size int64) error {
	tail := bytes.NewBuffer(make([]byte, 0, size+bytes.MinRead))
	err := f.copyByteRange(ctx, o, span{o.Size - size, o.Size}, tail)
	f.fileTail = tail.Bytes()
	return err
}

// largeFooterLimiter limits the total size of the large footers that are being read. A footer is large if it needs a
// second request.
var largeFooterLimiter = semaphore.NewWeighted(maxFooterBytes)

// ReadFooter returns an object's footer, from the process's cache or with at most two requests. An invalid footer
// causes a failure of class FATAL.
func ReadFooter(ctx context.Context, o processor.RemoteObject) (*Footer, error) {
	f := &Footer{object: objectVersion{o.URL, o.Version, o.Size}}
	if known := cachedFooters.get(f.object); known != nil {
		return known, nil
	}
	if err := f.fetchAndDecode(ctx, o); err != nil {
		return nil, err
	}
	cachedFooters.put(f)
	return f, nil
}

// CheckFooter returns an error if a Parquet file's footer would make a reader run out of memory. The name is used only
// in the error message.
func CheckFooter(ctx context.Context, name string, file *io.SectionReader) error {
	f := &Footer{object: objectVersion{url: name, size: file.Size()}}
	copyRange := func(_ context.Context, offset, length int64, to io.Writer) error {
		_, err := io.CopyN(to, io.NewSectionReader(file, offset, length), length)
		return err
	}
	return f.fetchAndDecode(ctx, processor.RemoteObject{Size: file.Size(), CopyRange: copyRange})
}

// fetchAndDecode reads and checks the footer.
func (f *Footer) fetchAndDecode(ctx context.Context, o processor.RemoteObject) error {
	firstRequestBytes := o.Size
	if firstRequestBytes > maxWholeFetchBytes {
		firstRequestBytes = initialTailBytes
	}
	if err := f.extendTail(ctx, o, max(firstRequestBytes, 0)); err != nil {
		return err
	}

	size, err := f.encodedSize()
	if err != nil {
		return f.invalidFileError(err)
	}
	if size+trailerBytes > firstRequestBytes {
		if err := largeFooterLimiter.Acquire(ctx, size); err != nil {
			return err
		}
		defer largeFooterLimiter.Release(size)
		if err := f.extendTail(ctx, o, size+trailerBytes); err != nil {
			return err
		}
	}

	footerStart := int64(len(f.fileTail)) - trailerBytes - size
	if err := f.decode(f.fileTail[footerStart:][:size]); err != nil {
		return f.invalidFileError(err)
	}
	return nil
}

// encodedSize returns the size of the encoded footer, as stated in the trailer.
func (f *Footer) encodedSize() (int64, error) {
	if bytes.HasSuffix(f.fileTail, []byte("PARE")) { // the magic bytes of a file with an encrypted footer
		return 0, errEncrypted
	}
	if len(f.fileTail) < trailerBytes || !bytes.HasSuffix(f.fileTail, []byte(magic)) {
		return 0, errors.New("it doesn't end with " + magic + ", so it is incomplete or has another format")
	}

	switch size := int64(binary.LittleEndian.Uint32(f.fileTail[len(f.fileTail)-trailerBytes:])); {
	case size > f.object.size-trailerBytes-int64(len(magic)):
		return 0, errors.New("its footer is larger than the file")
	case size > maxFooterBytes:
		return 0, fmt.Errorf("its footer has more than %d MiB: write smaller files, or larger row groups", maxFooterBytes>>20)
	default:
		return size, nil
	}
}

func (f *Footer) invalidFileError(err error) error {
	return processor.Fatal("%s: can't be read as Parquet: %v", f.object.url, err)
}

// estimateMemoryBytes estimates the memory that a footer occupies: 1 KiB of fixed overhead, the tail, 8 bytes for each
// offset, and about 64 for each leaf and row group. The encoded metadata is not counted, because it points into the
// tail.
func (f *Footer) estimateMemoryBytes() int {
	return 1<<10 + cap(f.fileTail) + 8*cap(f.sectionOffsets) + 64*(cap(f.leafColumns)+cap(f.rowGroups))
}

// footerCache is an LRU cache of footers that is limited by their total size.
type footerCache struct {
	lock       sync.Mutex
	footers    *simplelru.LRU // from objectVersion to *Footer
	totalBytes int
}

var cachedFooters = func() *footerCache {
	footers, _ := simplelru.NewLRU(math.MaxInt, nil) // it fails only for a size below 1
	return &footerCache{footers: footers}
}()

func (c *footerCache) get(object objectVersion) *Footer {
	c.lock.Lock()
	defer c.lock.Unlock()
	cached, _ := c.footers.Get(object)
	footer, _ := cached.(*Footer)
	return footer
}

// put caches a footer, unless its object has no version by which a change could be detected. It evicts before it
// inserts, so that even a footer larger than the limit stays until the next one arrives.
func (c *footerCache) put(f *Footer) {
	c.lock.Lock()
	defer c.lock.Unlock()
	if f.object.version == "" || c.footers.Contains(f.object) {
		return
	}

	for c.totalBytes > maxFooterCacheBytes {
		_, oldest, _ := c.footers.RemoveOldest()
		c.totalBytes -= oldest.(*Footer).estimateMemoryBytes()
	}
	c.footers.Add(f.object, f)
	c.totalBytes += f.estimateMemoryBytes()
}
