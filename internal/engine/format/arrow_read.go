package format

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"math"
	"slices"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/ipc"
	"github.com/apache/arrow-go/v18/arrow/memory"

	"github.com/millrace/millrace/internal/engine/processor"
)

// The Arrow library allocates whatever sizes its input declares, and a failed allocation
// ends the process. The readers here check those sizes first.
const (
	// maxArrowMetadataBytes is the largest message header, footer or decoded schema, in bytes.
	maxArrowMetadataBytes = 64 << 20
	// maxArrowBodyBytes is the largest record batch, in bytes.
	maxArrowBodyBytes = math.MaxInt32
)

const (
	// An Arrow file ends with a trailer: the footer's size, and arrowMagic.
	arrowMagic, arrowTrailerBytes = "ARROW1", 10
	// maxArrowPaddingBytes is how many bytes of alignment and end marker may precede a file's footer.
	maxArrowPaddingBytes = 128
)

var (
	errArrowSize  = errors.New("the Arrow data declares an impossible size, or a record batch over 2 GiB")
	errArrowDepth = fmt.Errorf("its types are nested to more levels than the limit of %d", maxArrowDepth)

	errArrowByteOrder = errors.New("big-endian data with view types or run-end encoding is not supported: write it with plain types")
)

// ReadArrowStream reads an untrusted Arrow IPC stream. It doesn't read past the end of the stream. The caller must
// validate the records with ValidateUntrustedBatch or CheckBufferBounds.
func ReadArrowStream(from io.Reader) (*ipc.Reader, error) {
	return newArrowMessageSource(from).newIPCReader()
}

// newArrowMessageSource returns the messages of an IPC stream, and checks each header before it reads the body.
func newArrowMessageSource(from io.Reader) arrowMessageSource {
	var c arrowMetadataChecker
	return func() (*ipc.Message, error) {
		header, err := c.readHeader(from)
		if err != nil {
			return nil, err
		}
		body, err := readUntrustedSize(from, ipc.NewMessage(header, memory.NewBufferBytes(nil)).BodyLen(), maxArrowBodyBytes)
		if err != nil {
			return nil, err
		}
		return ipc.NewMessage(header, memory.NewBufferBytes(body)), nil
	}
}

// ReadMultiSchemaArrow is like ReadArrowRecords, but a new schema may come before any record batch, as in the output of
// a stream whose columns change.
func ReadMultiSchemaArrow(from io.Reader) processor.Records {
	return func(yield func(arrow.RecordBatch, error) bool) {
		next := newArrowMessageSource(from)
		schema, err := next()
		if err != nil {
			yield(nil, err)
			return
		}

		// Present each schema and its batches to Arrow's reader as a stream of their own. The schema that ends one such
		// stream is saved, and becomes the first message of the next.
		for schema != nil {
			first := schema
			schema = nil
			untilSchema := arrowMessageSource(func() (m *ipc.Message, err error) {
				if first != nil {
					m, first = first, nil
					return m, nil
				}
				m, err = next()
				if err == nil && m.Type() == ipc.MessageSchema {
					schema = m
					return nil, io.EOF
				}
				return m, err
			})
			for batch, err := range untilSchema.records() {
				if !yield(batch, err) || err != nil {
					return
				}
			}
		}
	}
}

// ReadArrowRecords reads the records of an untrusted Arrow IPC stream, and checks their bounds. If the stream has no
// record batch, ReadArrowRecords yields an empty batch, which carries the schema.
func ReadArrowRecords(from io.Reader) processor.Records {
	return func(yield func(arrow.RecordBatch, error) bool) { newArrowMessageSource(from).records()(yield) }
}

// records yields the stream's batches after checking their bounds, or one empty batch if there is none.
func (next arrowMessageSource) records() processor.Records {
	return func(yield func(arrow.RecordBatch, error) bool) {
		stream, err := next.newIPCReader()
		if err != nil {
			yield(nil, err)
			return
		}
		defer stream.Release()

		isEmpty := true
		for ; stream.Next(); isEmpty = false {
			if err := CheckBufferBounds(stream.RecordBatch()); !yield(stream.RecordBatch(), err) || err != nil {
				return
			}
		}
		if isEmpty || stream.Err() != nil {
			yield(processor.NewEmptyBatch(stream.Schema()), stream.Err())
		}
	}
}

// ReadArrowMessages is like ReadArrowStream, but for messages with a different framing. The function next returns
// one message at a time, and io.EOF after the last.
func ReadArrowMessages(next func() (header, body []byte, err error)) (*ipc.Reader, error) {
	var c arrowMetadataChecker
	return arrowMessageSource(func() (_ *ipc.Message, err error) {
		defer recoverMalformed(&err)
		header, body, err := next()
		if err != nil {
			return nil, err
		}
		c.checkMessage(header)
		return ipc.NewMessage(memory.NewBufferBytes(header), memory.NewBufferBytes(body)), nil
	}).newIPCReader()
}

// ReadArrowFile is like ReadArrowStream, but for Arrow's file format. It also returns the number of rows in each
// record batch.
func ReadArrowFile(from *io.SectionReader) (_ *ipc.FileReader, rows []int64, err error) {
	defer recoverMalformed(&err)
	var trailer [arrowTrailerBytes]byte
	end := from.Size() - arrowTrailerBytes
	_, err = from.ReadAt(trailer[:], end)
	size, isComplete := arrowFooterSize(trailer[:])
	if err != nil || !isComplete {
		return nil, nil, errors.Join(errors.New("not a complete Arrow file"), err)
	}

	footer, err := readUntrustedSize(io.NewSectionReader(from, end-size, size), size, maxArrowMetadataBytes)
	if err != nil {
		return nil, nil, err
	}

	// Check this first, because in joined files the footer's offsets may point to anything.
	if gap := end - size - lastBlockEndOffset(footer); gap > maxArrowPaddingBytes {
		if err := CheckNotConcatenated(from, gap, arrowMagic); err != nil {
			return nil, nil, err
		}
	}

	var c arrowMetadataChecker
	err = c.checkFooter(footer, func(at int64) (*ipc.Message, error) {
		header, err := c.readHeader(io.NewSectionReader(from, at, end-at))
		if err != nil {
			return nil, err
		}
		m := ipc.NewMessage(header, memory.NewBufferBytes(nil))
		if m.Type() == ipc.MessageRecordBatch {
			batch := rootTable(header.Bytes()).childTable(fbMessageHeader)
			rows = append(rows, batch.GetInt64Slot(vtableSlot(fbBatchLength), 0))
		}
		return m, nil
	})
	if err != nil {
		return nil, nil, err
	}

	r, err := ipc.NewFileReader(from, ipc.WithAllocator(boundedAllocator{memory.DefaultAllocator}))
	return r, rows, err
}

// arrowFooterSize returns the size of the footer, if the given bytes end with a file's trailer.
func arrowFooterSize(end []byte) (size int64, isComplete bool) {
	if len(end) < arrowTrailerBytes || !bytes.HasSuffix(end, []byte(arrowMagic)) {
		return 0, false
	}
	return int64(binary.LittleEndian.Uint32(end[len(end)-arrowTrailerBytes:])), true
}

// arrowMessageSource is a function that returns the next checked message of a stream, or io.EOF at the end.
type arrowMessageSource func() (*ipc.Message, error)

func (next arrowMessageSource) newIPCReader() (*ipc.Reader, error) {
	return ipc.NewReaderFromMessageReader(next, ipc.WithAllocator(boundedAllocator{memory.DefaultAllocator}))
}

// Message reads the next message. An error that wraps io.EOF is flattened to its text, because ipc.Reader would
// mistake it for the end of the stream.
func (next arrowMessageSource) Message() (*ipc.Message, error) {
	m, err := next()
	if err != io.EOF && errors.Is(err, io.EOF) {
		return nil, errors.New(err.Error())
	}
	return m, err
}

// Retain does nothing: the garbage collector frees messages.
func (arrowMessageSource) Retain() {}

// Release does nothing.
func (arrowMessageSource) Release() {}

// readHeader reads and checks the metadata of one message.
func (c *arrowMetadataChecker) readHeader(from io.Reader) (_ *memory.Buffer, err error) {
	defer recoverMalformed(&err)
	var size int32
	err = binary.Read(from, binary.LittleEndian, &size)
	if size == -1 { // -1 is the continuation marker of Arrow 0.15 and later
		err = toUnexpectedEOF(binary.Read(from, binary.LittleEndian, &size))
	}
	if err != nil {
		return nil, err
	}
	if size == 0 {
		return nil, io.EOF
	}

	header, err := readUntrustedSize(from, int64(size), maxArrowMetadataBytes)
	if err != nil {
		return nil, err
	}
	c.checkMessage(header)
	return memory.NewBufferBytes(header), nil
}

// readUntrustedSize reads size bytes. It doesn't trust size: the buffer grows only as bytes arrive.
func readUntrustedSize(from io.Reader, size, limit int64) (data []byte, err error) {
	if size < 0 || size > limit {
		return nil, errArrowSize
	}
	// Start with 1 MiB, and then grow eightfold, so that a false size can't allocate much more than the real data.
	for have := 0; have < int(size) && err == nil; have = len(data) {
		more := min(int(size)-have, max(7*have, 1<<20))
		data = slices.Grow(data, more)[:have+more]
		_, err = io.ReadFull(from, data[have:])
	}
	return data, toUnexpectedEOF(err)
}

func toUnexpectedEOF(err error) error {
	if err == io.EOF {
		return io.ErrUnexpectedEOF
	}
	return err
}

// boundedAllocator limits the size that a compressed buffer may declare.
type boundedAllocator struct{ memory.Allocator }

// Allocate panics if the size exceeds the limit. Arrow's readers turn that panic into an error.
func (a boundedAllocator) Allocate(size int) []byte {
	if size > maxArrowBodyBytes {
		panic(errArrowSize)
	}
	return a.Allocator.Allocate(size)
}

// recoverMalformed turns a panic caused by malformed Arrow data into an error.
func recoverMalformed(err *error) {
	if p := recover(); p == errArrowSize || p == errArrowDepth || p == errArrowByteOrder { // valid data can exceed these limits
		*err = p.(error)
	} else if p != nil {
		*err = fmt.Errorf("malformed Arrow data: %v", p)
	}
}
