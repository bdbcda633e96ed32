package avrofile

import (
	"bufio"
	"bytes"
	"cmp"
	"compress/bzip2"
	"encoding/binary"
	"errors"
	"fmt"
	"io"

	"github.com/klauspost/compress/flate"
	"github.com/mikelolasagasti/xz"
	"github.com/twmb/avro/ocf"

	"github.com/millrace/millrace/internal/engine/format"
)

// SchemaKey is the key under which a file's header has the Avro schema. The header's keys and values become the
// metadata of the records' Arrow schema.
const SchemaKey = "avro.schema"

const (
	magic = "Obj\x01"
	// markerBytes is the size of the marker that follows the header and each block.
	markerBytes = 16
	// maxHeaderBytes limits the size of the keys and values in a file's header. One of these values is the schema.
	maxHeaderBytes = 8 << 20
	// maxBlockBytes limits the size of a block, before and after decompression. It also limits the JSON text of
	// one record.
	maxBlockBytes = 256 << 20
)

var errCutOff = errors.New("it ends too early")

// container reads the blocks of a file. The Avro library's reader is not used, because it converts values to Go
// types, which can't represent all Avro types.
type container struct {
	in         *bufio.Reader
	header     map[string]string
	codec      string
	marker     []byte
	decompress func(block []byte, limit int64) ([]byte, error) // nil before the first block
	err        error                                           // the first error; later reads do nothing
}

// openContainer reads a file's header.
func openContainer(in *bufio.Reader) (*container, error) {
	c := &container{in: in, header: map[string]string{}}
	if start := c.take(int64(len(magic))); c.err == nil && string(start) != magic {
		return nil, errors.New("it doesn't begin like an Avro file")
	}
	room := int64(maxHeaderBytes)
	text := func() string {
		const entryBytes = 64 // about the memory that even an empty text takes in the map
		value := c.sized("its header", room)
		room -= int64(len(value)) + entryBytes
		return string(value)
	}
	for count := c.long(); count != 0; count = c.long() {
		if count < 0 {
			count = -count
			c.long() // skip the size in bytes that follows a negative count
		}
		for ; count != 0 && c.err == nil; count-- {
			key := text()
			c.header[key] = text()
		}
	}
	c.codec = cmp.Or(c.header["avro.codec"], "null")
	c.marker = c.take(markerBytes)
	return c, c.err
}

// next returns the content of the next block, and the number of records in it. After the last block, it returns
// io.EOF.
func (c *container) next() (content []byte, records int64, err error) {
	if start, err := c.in.Peek(len(magic)); len(start) == 0 {
		return nil, 0, err
	} else if string(start) == magic { // as the start of a block, these bytes would be a negative count
		return nil, 0, format.ErrJoined
	}
	records = c.long()
	block := c.sized("a block", maxBlockBytes)
	switch marker := c.take(markerBytes); {
	case c.err != nil:
		return nil, 0, c.err
	case !bytes.Equal(marker, c.marker):
		return nil, 0, errors.New("a block doesn't end with the file's sync marker")
	// Limit the count explicitly. The block's size doesn't limit it, because a record can be zero bytes long.
	case records < 0 || records > maxBlockBytes:
		return nil, 0, fmt.Errorf("a block claims to have %d records", records)
	}
	// Look up the codec here and not in openContainer, so that an unsupported codec is an error only if the blocks
	// are read. A job may just pass the file's path to a program that supports the codec.
	if c.decompress == nil {
		c.decompress, err = decompressorOf(c.codec)
		if err != nil {
			return nil, 0, err
		}
	}
	if content, err = c.decompress(block, maxBlockBytes); err != nil {
		return nil, 0, fmt.Errorf("a block can't be decompressed by %s: %v", c.codec, err)
	}
	return content, records, nil
}

// check records err, unless there was an earlier error.
func (c *container) check(err error) {
	if err == io.EOF || err == io.ErrUnexpectedEOF {
		err = errCutOff
	}
	c.err = cmp.Or(c.err, err)
}

// long reads a value of Avro's type long. It returns 0 if an earlier read has failed.
func (c *container) long() int64 {
	if c.err != nil {
		return 0
	}
	n, err := binary.ReadVarint(c.in)
	c.check(err)
	return n
}

// sized reads a length, and then that many bytes.
func (c *container) sized(what string, limit int64) []byte {
	size := c.long()
	if size < 0 {
		c.check(fmt.Errorf("%s is damaged", what))
	} else if size > limit {
		c.check(fmt.Errorf("%s is above the limit, which is %d MiB for a header and %d MiB for a block", what, maxHeaderBytes>>20, maxBlockBytes>>20))
	}
	return c.take(size)
}

// take reads n bytes. Since n comes from the file and may be wrong, take doesn't allocate n bytes up front, but
// grows its buffer as bytes arrive.
func (c *container) take(n int64) []byte {
	if c.err != nil {
		return nil
	}
	taken := bytes.NewBuffer(make([]byte, 0, min(n, 1<<20)+bytes.MinRead))
	_, err := io.CopyN(taken, c.in, n)
	c.check(err)
	return taken.Bytes()
}

// decompressorOf returns the function that decompresses the blocks of a codec. That function fails if a block's
// content exceeds the given limit.
func decompressorOf(name string) (_ func(block []byte, limit int64) ([]byte, error), err error) {
	var codec ocf.Codec
	switch name {
	case "null":
		return func(block []byte, _ int64) ([]byte, error) { return block, nil }, nil
	case "bzip2":
		return func(block []byte, limit int64) ([]byte, error) {
			return readAll(bzip2.NewReader(bytes.NewReader(block)), limit)
		}, nil
	case "xz":
		z, err := xz.NewReader(nil, xz.DefaultDictMax) // all blocks share this reader, to reuse its dictionary's memory
		return func(block []byte, limit int64) ([]byte, error) {
			if err := z.Reset(bytes.NewReader(block)); err != nil {
				return nil, err
			}
			return readAll(z, limit)
		}, err
	case "deflate":
		z := flate.NewReader(nil) // the Avro library's codec would use the slower standard library
		return func(block []byte, limit int64) ([]byte, error) {
			if err := z.(flate.Resetter).Reset(bytes.NewReader(block), nil); err != nil {
				return nil, err
			}
			return readAll(z, limit)
		}, nil
	case "snappy":
		codec = ocf.SnappyCodec()
	case "zstandard":
		codec, err = ocf.ZstdCodec(nil, nil) // this codec starts no goroutine, so it needs no Close
	default:
		err = fmt.Errorf("its codec %.40q is not supported: write it with deflate, snappy, zstandard, bzip2 or xz", name)
	}
	if err != nil {
		return nil, err
	}
	return codec.(ocf.BoundedDecompressor).DecompressBounded, nil
}

func readAll(from io.Reader, limit int64) ([]byte, error) {
	content, err := io.ReadAll(io.LimitReader(from, limit+1))
	if int64(len(content)) > limit {
		return nil, fmt.Errorf("it has more than %d bytes", limit)
	}
	return content, err
}
