package function

import (
	"bytes"
	"errors"
	"fmt"
	"reflect"
	"runtime/debug"
	"sync"
	"unsafe"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/strictjson"
	"github.com/millrace/millrace/internal/contract/callspec"
	"github.com/millrace/millrace/internal/contract/redact"
	"github.com/millrace/millrace/internal/engine/processor"
)

// itemCodec converts the items of calls to a function's records, and its outputs to values. Structs follow the same rules
// as JSON records and JSON results in a job. All its errors are of the type *processor.Failure. It is safe for
// concurrent use.
type itemCodec[R, O any] struct {
	functionName                string
	itemEncoding, valueEncoding pb.ValueEncoding
	decodeJSON                  func([]byte) (R, error)
	rowEncoders                 sync.Pool // of *jsonRowEncoder
}

func newItemCodec[R, O any](functionName string) *itemCodec[R, O] {
	c := &itemCodec[R, O]{
		functionName:  functionName,
		itemEncoding:  callspec.EncodingOf(reflect.TypeFor[R]()),
		valueEncoding: callspec.EncodingOf(reflect.TypeFor[O]()),
	}
	c.rowEncoders.New = func() any { return newJSONRowEncoder(reflect.TypeFor[O](), nil, nil) }
	if c.itemEncoding != callspec.JSON {
		return c
	}

	c.decodeJSON = newJSONRecordDecoder[R]()
	if err := checkDecodableFromJSON(reflect.TypeFor[R]()); err != nil {
		c.decodeJSON = func([]byte) (record R, _ error) { return record, err }
	}
	return c
}

// decodeItem returns the record for an item. A string or a []byte shares the memory of data.
func (c *itemCodec[R, O]) decodeItem(data []byte, encoding pb.ValueEncoding) (record R, err error) {
	data, err = callspec.Convert(data, encoding, c.itemEncoding)
	if err != nil {
		return record, c.newFailure("can't read the item", err)
	}
	if c.itemEncoding != callspec.JSON {
		return *(*R)(unsafe.Pointer(&data)), nil // a string header has the same layout as the start of a slice header
	}

	if err := strictjson.CheckDecodable(data); err != nil {
		return record, c.newFailure("can't read the item", err)
	}

	defer c.recoverPanic(&err) // of an UnmarshalJSON method
	record, err = c.decodeJSON(data)
	if err != nil {
		return record, c.newFailure("can't read the item", err)
	}
	return record, nil
}

// encodeValue returns the bytes of an output. They are a copy, because the function may reuse its memory.
func (c *itemCodec[R, O]) encodeValue(value O) (_ []byte, err error) {
	if c.valueEncoding != callspec.JSON {
		return []byte(*(*string)(unsafe.Pointer(&value))), nil
	}

	defer c.recoverPanic(&err) // of a MarshalJSON method
	encoder := c.rowEncoders.Get().(*jsonRowEncoder)
	defer c.rowEncoders.Put(encoder)
	text, err := encoder.encodeRow(unsafe.Pointer(new(value)))
	if err != nil {
		return nil, c.newFailure("emitted a value that can't be encoded", err)
	}
	return bytes.Clone(text), nil
}

// callUserCode calls f, and turns its error or panic into a failure.
func (c *itemCodec[R, O]) callUserCode(f func() error) (err error) {
	defer c.recoverPanic(&err)
	switch err := f(); {
	case err == nil:
		return nil
	case errors.As(err, new(*BadRecord)):
		return c.newFailure("rejected the item", err)
	default:
		return c.newFailure("failed", err)
	}
}

// recoverPanic must be deferred. It stores a panic in *err, with its stack.
func (c *itemCodec[R, O]) recoverPanic(err *error) {
	if v := recover(); v != nil {
		failure := c.newFailure("panicked", v)
		failure.Detail.Detail = string(debug.Stack())
		*err = failure
	}
}

func (c *itemCodec[R, O]) newFailure(how string, cause any) *processor.Failure {
	return processor.Fatal("function %s %s: %s", c.functionName, how, redact.ProcessEnvSecrets().RedactExactMatches(fmt.Sprint(cause)))
}

// newFailedOutcome returns the outcome for an error of an itemCodec.
func newFailedOutcome(err error) *pb.CallOutcome {
	return &pb.CallOutcome{Failure: err.(*processor.Failure).Detail}
}
