package format

import (
	"fmt"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"
)

// ValidateUntrustedBatch validates untrusted records, so that reading them stays within their buffers. The caller
// releases the result.
func ValidateUntrustedBatch(b arrow.RecordBatch) (_ arrow.RecordBatch, err error) {
	defer recoverMalformed(&err)
	columns := make([]arrow.Array, b.NumCols())
	for i, column := range b.Columns() {
		columns[i] = array.MakeFromData(withNullTypeBuffers(column.Data()))
	}
	b = array.NewRecordBatch(b.Schema(), columns, b.NumRows())
	return b, array.ValidateRecordFull(b)
}

// CheckBufferBounds returns an error if reading a worker's records would go out of their buffers' bounds. Unlike
// ValidateUntrustedBatch, it allows arbitrary bytes in a text column, because Go functions can write such bytes.
func CheckBufferBounds(b arrow.RecordBatch) (err error) {
	defer recoverMalformed(&err)
	for _, column := range b.Columns() {
		d := withNullTypeBuffers(column.Data())
		if d.DataType().ID() == arrow.STRING {
			d = array.NewData(arrow.BinaryTypes.Binary, d.Len(), d.Buffers(), nil, d.NullN(), d.Offset())
		}
		if err := array.ValidateFull(array.MakeFromData(d)); err != nil {
			return fmt.Errorf("malformed Arrow data: %w", err)
		}
	}
	return nil
}

// withNullTypeBuffers adds an empty buffer to columns of Arrow's type Null. Arrow's reader omits that buffer, but
// Arrow's validation requires it.
func withNullTypeBuffers(d arrow.ArrayData) arrow.ArrayData {
	if d.DataType().ID() == arrow.NULL {
		return array.NewData(d.DataType(), d.Len(), []*memory.Buffer{nil}, nil, d.NullN(), d.Offset())
	}
	if len(d.Children()) == 0 {
		return d
	}
	children := make([]arrow.ArrayData, len(d.Children()))
	for i, child := range d.Children() {
		children[i] = withNullTypeBuffers(child)
	}
	return array.NewData(d.DataType(), d.Len(), d.Buffers(), children, d.NullN(), d.Offset())
}
