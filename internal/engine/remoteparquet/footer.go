package remoteparquet

import (
	"bytes"
	"container/list"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"sync"

	"golang.org/x/sync/semaphore"

	"github.com/millrace/millrace/internal/engine/processor"
)

// The sizes are in bytes.
const (
	// tailBytes is the size of the first request for a footer. A file of up to smallFile bytes is fetched whole
	// instead.
	tailBytes, smallFile = 64 << 10, 256 << 10
	// maxFooter limits the size of one footer, and the total size of the large footers that are being read at
	// once.
	maxFooter = 128 << 20
	// cachedBytes limits the total size of the footers that a process caches, not counting the latest footer.
	cachedBytes = 64 << 20
)

// A Parquet file begins and ends with the magic bytes. The file's trailer consists of the footer's size, followed
// by the final magic bytes.
const (
	magic        = "PAR1"
	trailerBytes = 8
)

// Footer describes one version of a Parquet file. It never changes.
type Footer struct {
	of identity
	// tail is the file's last bytes, which include the footer.
	tail []byte
	// fields are the footer's top-level fields, still encoded.
	fields []field
	leaves []leaf
	groups []group
	// starts holds the start offsets of all parts of the file, such as chunks, in ascending order. The last offset
	// is the footer's.
	starts  []int64
	summary Summary
}

// identity names a version of an object.
type identity struct {
	url, version string
	size         int64
}

// group describes a row group. Its metadata is kept in encoded form, which takes a fifth of the memory of the
// decoded form.
type group struct {
	firstRow, rows, bytes int64
	encoded               []byte
}

// Rows returns the number of rows in the file, and in each row group.
func (f *Footer) Rows() (all int64, groups []int64) {
	for _, g := range f.groups {
		all += g.rows
		groups = append(groups, g.rows)
	}
	return all, groups
}

// Summary returns the summary of the file's row groups.
func (f *Footer) Summary() Summary { return f.summary }

// Empty returns a Parquet file with the same schema and metadata, and no rows.
func (f *Footer) Empty() []byte { return append([]byte(magic), f.encode(nil, 0)...) }

// Empty returns a Parquet file with no rows, and with the same schema and metadata as the given local file. Unlike
// ReadFooter, it doesn't check or cache the row groups.
func Empty(file io.ReaderAt, size int64) ([]byte, error) {
	f := &Footer{of: identity{size: size}, tail: make([]byte, trailerBytes)}
	if n, err := file.ReadAt(f.tail, size-trailerBytes); n < trailerBytes {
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
	if _, err := f.splitFields(newCodec(encoded)); err != nil {
		return nil, err
	}
	return f.Empty(), nil
}

// copy writes a range of the file to a writer. It requests the bytes that are not already in f.tail.
func (f *Footer) copy(ctx context.Context, o processor.Object, s span, to io.Writer) error {
	tailStart := o.Size - int64(len(f.tail))
	if s.from < tailStart {
		if err := o.Copy(ctx, s.from, min(s.to, tailStart)-s.from, to); err != nil {
			return err
		}
	}
	_, err := to.Write(f.tail[max(s.from-tailStart, 0):max(s.to-tailStart, 0)])
	return err
}

// extendTail fetches more bytes, so that f.tail has the given size.
func (f *Footer) extendTail(ctx context.Context, o processor.Object, size int64) error {
	tail := bytes.NewBuffer(make([]byte, 0, size+bytes.MinRead))
	err := f.copy(ctx, o, span{o.Size - size, o.Size}, tail)
	f.tail = tail.Bytes()
	return err
}

// largeFooters limits the total size of the large footers that are being read. A footer is large if it needs a
// second request.
var largeFooters = semaphore.NewWeighted(maxFooter)

// ReadFooter returns an object's footer, from the process's cache or with at most two requests. An invalid footer
// causes a failure of class FATAL.
func ReadFooter(ctx context.Context, o processor.Object) (*Footer, error) {
	f := &Footer{of: identity{o.URL, o.Version, o.Size}}
	if known := footers.get(f.of); known != nil {
		return known, nil
	}
	if err := f.read(ctx, o); err != nil {
		return nil, err
	}
	footers.put(f)
	return f, nil
}

// Check returns an error if a Parquet file's footer would make a reader run out of memory. The name is used only
// in the error message.
func Check(ctx context.Context, name string, file *io.SectionReader) error {
	f := &Footer{of: identity{url: name, size: file.Size()}}
	return f.read(ctx, processor.Object{Size: file.Size(), Copy: func(_ context.Context, offset, length int64, to io.Writer) error {
		_, err := io.CopyN(to, io.NewSectionReader(file, offset, length), length)
		return err
	}})
}

// read reads and checks the footer.
func (f *Footer) read(ctx context.Context, o processor.Object) error {
	first := o.Size
	if first > smallFile {
		first = tailBytes
	}
	if err := f.extendTail(ctx, o, max(first, 0)); err != nil {
		return err
	}
	size, err := f.encodedSize()
	if err != nil {
		return f.invalid(err)
	}
	if size+trailerBytes > first {
		if err := largeFooters.Acquire(ctx, size); err != nil {
			return err
		}
		defer largeFooters.Release(size)
		if err := f.extendTail(ctx, o, size+trailerBytes); err != nil {
			return err
		}
	}
	if err := f.decode(f.tail[int64(len(f.tail))-trailerBytes-size:][:size]); err != nil {
		return f.invalid(err)
	}
	return nil
}

// encodedSize returns the size of the encoded footer, as stated in the trailer.
func (f *Footer) encodedSize() (int64, error) {
	if bytes.HasSuffix(f.tail, []byte("PARE")) {
		return 0, errEncrypted
	}
	if len(f.tail) < trailerBytes || !bytes.HasSuffix(f.tail, []byte(magic)) {
		return 0, errors.New("it doesn't end with " + magic + ", so it is incomplete or has another format")
	}
	switch size := int64(binary.LittleEndian.Uint32(f.tail[len(f.tail)-trailerBytes:])); {
	case size > f.of.size-trailerBytes-int64(len(magic)):
		return 0, errors.New("its footer is larger than the file")
	case size > maxFooter:
		return 0, fmt.Errorf("its footer has more than %d MiB: write smaller files, or larger row groups", maxFooter>>20)
	default:
		return size, nil
	}
}

func (f *Footer) invalid(err error) error {
	return processor.Fatal("%s: can't be read as Parquet: %v", f.of.url, err)
}

// memory estimates the bytes that a footer takes.
func (f *Footer) memory() int {
	return 1<<10 + cap(f.tail) + 8*cap(f.starts) + 64*(cap(f.leaves)+cap(f.groups))
}

// footerCache is an LRU cache of footers.
type footerCache struct {
	lock   sync.Mutex
	byUse  list.List // of *Footer; the latest is in front
	places map[identity]*list.Element
	bytes  int
}

var footers = footerCache{places: map[identity]*list.Element{}}

func (c *footerCache) get(of identity) *Footer {
	c.lock.Lock()
	defer c.lock.Unlock()
	place := c.places[of]
	if place == nil {
		return nil
	}
	c.byUse.MoveToFront(place)
	return place.Value.(*Footer)
}

func (c *footerCache) put(f *Footer) {
	c.lock.Lock()
	defer c.lock.Unlock()
	if f.of.version == "" || c.places[f.of] != nil {
		return
	}
	for c.bytes > cachedBytes {
		oldest := c.byUse.Remove(c.byUse.Back()).(*Footer)
		c.bytes -= oldest.memory()
		delete(c.places, oldest.of)
	}
	c.places[f.of] = c.byUse.PushFront(f)
	c.bytes += f.memory()
}
