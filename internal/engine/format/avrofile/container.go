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

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/engine/format"
)

// This file reads Avro's object container format. A file has a header followed by blocks:
//
//	header: magic, a map of metadata (including the schema and the codec), sync marker
//	block:  record count, size in bytes, compressed records, sync marker
//
// The file is untrusted, so every count and size in it is checked against a limit before it is used.

var magic = formats.Lookup(pb.Format_FORMAT_AVRO).MagicBytes

const (
	// syncMarkerBytes is the size of the marker that follows the header and each block.
	syncMarkerBytes = 16
	// maxHeaderBytes limits the size of the keys and values in a file's header. One of these values is the schema.
	maxHeaderBytes = 8 << 20
	// maxBlockBytes limits the size of a block, before and after decompression. It also limits the JSON text of
	// one record.
	maxBlockBytes = 256 << 20
)

var errTruncatedFile = errors.New("it ends too early")

// containerReader reads the blocks of a file. The Avro library's reader is not used, because it converts values to Go
// types, which can't represent all Avro types.
type containerReader struct {
	in               *bufio.Reader
	headerMetadata   map[string]string
	compressionCodec string
	syncMarker       []byte
	decompress       func(block []byte, limit int64) ([]byte, error) // nil before the first block
	err              error                                           // the first error; later reads do nothing
}

// openContainer reads a file's header.
func openContainer(in *bufio.Reader) (*containerReader, error) {
	c := &containerReader{in: in, headerMetadata: map[string]string{}}
	if start := c.readN(int64(len(magic))); c.err == nil && string(start) != magic {
		return nil, errors.New("it doesn't begin like an Avro file")
	}

	remainingBytes := int64(maxHeaderBytes)
	readText := func() string {
		const entryBytes = 64 // about the memory that even an empty text takes in the map
		value := c.readLengthPrefixed("its header", remainingBytes)
		remainingBytes -= int64(len(value)) + entryBytes
		return string(value)
	}

	// The metadata is an Avro map: runs of entries that each begin with their count, ended by a count of 0.
	for count := c.readLong(); count != 0; count = c.readLong() {
		if count < 0 {
			count = -count
			c.readLong() // skip the size in bytes that follows a negative count
		}
		for ; count != 0 && c.err == nil; count-- {
			key := readText()
			c.headerMetadata[key] = readText()
		}
	}

	c.compressionCodec = cmp.Or(c.headerMetadata["avro.codec"], "null")
	c.syncMarker = c.readN(syncMarkerBytes)
	return c, c.err
}

// readBlock returns the content of the next block, and the number of records in it. After the last block, it returns
// io.EOF.
func (c *containerReader) readBlock() (content []byte, records int64, err error) {
	if start, err := c.in.Peek(len(magic)); len(start) == 0 {
		return nil, 0, err
	} else if string(start) == magic { // as the start of a block, these bytes would be a negative count
		return nil, 0, format.ErrConcatenatedFiles
	}

	records = c.readLong()
	block := c.readLengthPrefixed("a block", maxBlockBytes)
	switch marker := c.readN(syncMarkerBytes); {
	case c.err != nil:
		return nil, 0, c.err
	case !bytes.Equal(marker, c.syncMarker):
		return nil, 0, errors.New("a block doesn't end with the file's sync marker")
	// Limit the count explicitly. The block's size doesn't limit it, because a record can be zero bytes long.
	case records < 0 || records > maxBlockBytes:
		return nil, 0, fmt.Errorf("a block claims to have %d records", records)
	}

	// Look up the codec here and not in openContainer, so that an unsupported codec is an error only if the blocks
	// are read. A job may just pass the file's path to a program that supports the codec.
	if c.decompress == nil {
		c.decompress, err = newDecompressor(c.compressionCodec)
		if err != nil {
			return nil, 0, err
		}
	}

	if content, err = c.decompress(block, maxBlockBytes); err != nil {
		return nil, 0, fmt.Errorf("a block can't be decompressed by %s: %v", c.compressionCodec, err)
	}
	return content, records, nil
}

// recordError records err, unless there was an earlier error.
func (c *containerReader) recordError(err error) {
	if err == io.EOF || err == io.ErrUnexpectedEOF {
		err = errTruncatedFile
	}
	c.err = cmp.Or(c.err, err)
}

// readLong reads a value of Avro's type long. It returns 0 if an earlier read has failed.
func (c *containerReader) readLong() int64 {
	if c.err != nil {
		return 0
	}
	n, err := binary.ReadVarint(c.in)
	c.recordError(err)
	return n
}

// readLengthPrefixed reads a length, and then that many bytes.
func (c *containerReader) readLengthPrefixed(what string, limit int64) []byte {
	size := c.readLong()
	if size < 0 {
		c.recordError(fmt.Errorf("%s is damaged", what))
	} else if size > limit {
		c.recordError(fmt.Errorf("%s is above the limit, which is %d MiB for a header and %d MiB for a block", what, maxHeaderBytes>>20, maxBlockBytes>>20))
	}
	return c.readN(size)
}

// readN reads n bytes. Since n comes from the file and may be wrong, readN doesn't allocate n bytes up front, but
// grows its buffer as bytes arrive.
func (c *containerReader) readN(n int64) []byte {
	if c.err != nil {
		return nil
	}
	taken := bytes.NewBuffer(make([]byte, 0, min(n, 1<<20)+bytes.MinRead))
	_, err := io.CopyN(taken, c.in, n)
	c.recordError(err)
	return taken.Bytes()
}

// newDecompressor returns the function that decompresses the blocks of a codec. That function fails if a block's
// content exceeds the given limit.
func newDecompressor(name string) (_ func(block []byte, limit int64) ([]byte, error), err error) {
	var codec ocf.Codec
	switch name {
	case "null":
		return func(block []byte, _ int64) ([]byte, error) { return block, nil }, nil
	case "bzip2":
		return func(block []byte, limit int64) ([]byte, error) {
			return readAllLimited(bzip2.NewReader(bytes.NewReader(block)), limit)
		}, nil
	case "xz":
		z, err := xz.NewReader(nil, xz.DefaultDictMax) // all blocks share this reader, to reuse its dictionary's memory
		return func(block []byte, limit int64) ([]byte, error) {
			if err := z.Reset(bytes.NewReader(block)); err != nil {
				return nil, err
			}
			return readAllLimited(z, limit)
		}, err
	case "deflate":
		z := flate.NewReader(nil) // the Avro library's codec would use the slower standard library
		return func(block []byte, limit int64) ([]byte, error) {
			if err := z.(flate.Resetter).Reset(bytes.NewReader(block), nil); err != nil {
				return nil, err
			}
			return readAllLimited(z, limit)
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

func readAllLimited(from io.Reader, limit int64) ([]byte, error) {
	content, err := io.ReadAll(io.LimitReader(from, limit+1))
	if int64(len(content)) > limit {
		return nil, fmt.Errorf("it has more than %d bytes", limit)
	}
	return content, err
}
