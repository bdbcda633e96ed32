// Package worker lets a Go program add its own functions to Millrace. [Map], [Keyed] and [Batch]
// each create a [Function], and the program passes these to cli.Main, or to [Run] if it has a
// command line of its own. The engine decides how the functions are run and retried, and how their
// results are merged. Package millracetest runs them in a test.
//
// This package links only the core, which reads and writes local files as text, CSV, JSON, Parquet and
// Arrow, and needs no cgo. For SQL, buckets, Kafka, PostgreSQL, Avro, lake tables or webhooks, a program
// that calls [Run] also imports that driver from worker/drivers. cli.Main has all drivers.
//
// This package and the drivers are part of the public API. The other packages below it are not.
//
// A whole program that counts words:
//
//	package main
//
//	import (
//		"context"
//		"strings"
//
//		"github.com/millrace/millrace/cmd/cli"
//		"github.com/millrace/millrace/worker"
//	)
//
//	func words(_ context.Context, line string, emit func(string, int64)) error {
//		for word := range strings.FieldsSeq(line) {
//			emit(word, 1)
//		}
//		return nil
//	}
//
//	func add(a, b int64) int64 { return a + b }
//
//	func main() { cli.Main(worker.Keyed("words", words, add)) }
//
// # Records
//
// The record type R is one of these:
//   - A string type receives the record's text, without the line ending. Parquet and Arrow records
//     arrive as JSON. Clone a string before retaining it, or it keeps a buffer of about 256 KiB alive.
//   - []byte receives the same text, or the content of a whole file, such as an image. It is valid only until the
//     function returns.
//   - A struct's exported fields are filled from the columns of CSV, text, Parquet or Arrow.
//     JSON lines are decoded as by encoding/json, so a missing key leaves its field zero.
//
// These rules apply to a struct:
//   - A field's column name is its json tag, else its csv tag, else its own name. Case is ignored.
//   - A column without a field is ignored. A field without a column is an error, unless the field
//     is a pointer or its tag has omitempty.
//   - If a value can't be converted to its field's type, the record is bad (see [BadRecord]). NULL can be
//     stored only in a pointer, a string, a slice, a map, an interface or a field whose tag has omitempty or omitzero.
//     Likewise, a JSON null for any other number, boolean or time makes the record bad, at any depth.
//   - Other slices, maps and nested structs are decoded from a list, a STRUCT or a column that contains JSON.
//     The NULL fields of a STRUCT count as absent, so they add no keys to a map.
//   - An interface, such as any, can't receive a VARCHAR column from an earlier stage, because 123 could be
//     a string or a number. Convert the column to the type JSON.
//
// # Outputs
//
// The output type O is a string or a []byte, which is written as a line, or a struct, which is written as a row with
// the fields that encoding/json would write.
//
// A row of a JSON result has the values that json.Marshal gives for a pointer to O, so it can be decoded into O again.
// There are two exceptions: a csv tag names or excludes a field without a json tag, and a field that is NaN or infinite
// becomes null.
//
// Other outputs and queries receive a column for each field. A []byte becomes a BLOB, and a time.Time a TIMESTAMPTZ in
// microseconds. Slices, maps, nested structs and types with a MarshalJSON method become columns of the SQL type JSON,
// unless they can also be encoded as text.
//
// A string that is not valid UTF-8 makes its record bad, unless it is written to CSV or lines and is not nested. O is
// refused at startup if JSON can't represent one of its fields, or if it embeds a type such as time.Time, whose
// MarshalJSON would replace the other fields.
//
// # Cancellation
//
// A function receives the context of its batch. The context ends when the job is cancelled, when the batch exceeds
// --timeout, or when the worker gives up the batch, for example at the deadline of a drain. Pass it to anything that
// may block, and return the resulting error. The batch then ends for the context's reason, not as a failed call.
//
// # Calls
//
// A client can also call a [Map] or [Batch] function directly, with api.Call, and then receives the values or the failure
// of each item. A string or a []byte receives the item unchanged, including any newlines, and a struct is decoded from
// JSON. Outputs are returned in the same way. An error, a [BadRecord] or a panic fails its item at once, without a retry.
// Calls use no slots: for each function, the worker runs as many batches of calls at once as it has slots.
//
// In a call, the context belongs to the worker, because one batch serves several callers. It has neither their values nor
// their deadlines, and ends only when the worker stops, for example shortly after the deadline of a drain. An item whose
// caller has gone is not started, but a running one continues, so give anything that may block a timeout of its own.
//
// # Concurrency
//
// Each batch calls its function from one goroutine. The function may call emit from several goroutines at once, but
// must wait for them before it returns. Several batches run at once, so shared state needs a lock. A panic fails the
// batch, and the error shows the stack.
// However, calling os.Exit or panicking in a goroutine that the function started crashes the worker's process.
// Under cli.Main, the process is restarted, and the job fails after three such crashes.
//
// Under cli.Main, a worker consists of two processes of your program: a supervisor and its child. Any code before
// cli.Main therefore runs in both, and again after each crash. [Run] has no supervisor.
package worker

import (
	"context"

	"github.com/millrace/millrace/internal/engine/processors/function"
)

// Function is a Go function together with the name by which jobs and calls refer to it. The method Name returns that name. Pass
// the Function to cli.Main or [Run], which report an error at startup if its record, key, value or output type is
// not supported.
type Function = function.Function

// BadRecord is the error that a function returns for a record that it can't use. Its only field is
// the string Reason:
//
//	return &worker.BadRecord{Reason: "the amount is negative"}
//
// The record is sent to the dead letters if the job allows that (--max-bad), and fails the job otherwise. Any
// other error fails the attempt.
//
// Return a BadRecord before you call emit for that record. If you have already emitted values, the job fails,
// unless they came from a [Map] function and are still buffered, in which case they are discarded.
type BadRecord = function.BadRecord

// Map creates a function that is called for each record, and emits any number of outputs. The
// result keeps the order of the input.
func Map[R, O any](name string, f func(ctx context.Context, record R, emit func(O)) error) Function {
	return function.Map(name, f)
}

// Key lists the types that [Keyed] accepts as keys.
type Key interface {
	~string | ~int | ~int8 | ~int16 | ~int32 | ~int64 | ~uint | ~uint8 | ~uint16 | ~uint32 | ~uint64
}

// Keyed creates a function that emits values under keys, and combines the values of each key. The
// result has one row per key, sorted by key. Its columns are key and value, or key and the fields of
// V if V is a struct. Only jobs can use such a function, not calls.
//
// Values are encoded when they travel between workers, so V must be one of two kinds of type:
//
//   - Plain data: booleans, numbers and strings, and slices, arrays, maps, pointers and structs of these.
//     Map keys must be strings or integers, and struct fields must be exported and not embedded. No part
//     may have a method that encodes or decodes it as JSON, text or bytes. This excludes a [time.Time]
//     field, so store the result of its UnixNano method instead.
//   - A type with MarshalBinary and UnmarshalBinary, which may contain anything. If it has several fields,
//     it must not embed a type with an encoding method, because an inherited method drops the other fields.
//
// Strings keep their bytes on the way. If a key or a value has invalid UTF-8 that the result can't hold, as in any
// slice, map or nested struct, the record for which it was emitted is bad.
//
// The function combine must be associative. Its left argument comes from earlier in the input. It
// may change and return either argument. Several goroutines may call it at once, for different keys.
func Keyed[R any, K Key, V any](
	name string, f func(ctx context.Context, record R, emit func(K, V)) error, combine func(a, b V) V,
) Function {
	return function.Keyed(name, f, combine)
}

// Batch creates a function that is called once per batch, and reads the batch's records itself.
//
// To serve calls, the function must emit exactly one value for each record, in the order of the records, because a batch
// contains the items of several callers. If the function fails, it is called again with each half of the batch, until the
// bad item is alone. If it ever emits another number of values, the worker passes it one item at a time from then on, and
// fails an item that doesn't get exactly one value. However, the worker can't notice a function that reorders its values.
func Batch[R, O any](name string, f func(ctx context.Context, batch *Input[R], emit func(O)) error) Function {
	return function.Batch(name, func(ctx context.Context, batch *function.Input[R], emit func(O)) error {
		return f(ctx, &Input[R]{input: batch}, emit)
	})
}

// Table returns the records of one of the job's named tables (--table). The type T follows the same rules as a
// function's record type. A worker reads the table's files once, and each call returns a new slice.
func Table[T, R any](batch *Input[R], name string) ([]T, error) {
	return function.ReadSideTable[T](batch.input, name)
}
