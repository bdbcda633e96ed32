// Package function runs Go functions that are compiled into the worker's binary. It decides which types can be a
// record, a key, a value and an output, how their values become columns or JSON, and how to handle a panic, an error,
// and a function that doesn't return.
// Package extsort decides how keyed values are aggregated, sorted and merged. The job's plan decides when each of
// these steps runs.
package function

import (
	"cmp"
	"context"
	"errors"
	"reflect"

	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/engine/processors/function/extsort"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Key is the constraint for the types of keys under which values are emitted.
type Key = extsort.Key

// Info describes a function to the planner.
type Info struct {
	// IsKeyed says that the function combines values by key. Otherwise it only has the phase MAP.
	IsKeyed bool
	// TakesWholeBatch says that the function gets each batch as a whole.
	TakesWholeBatch bool
	// ResultColumns are the columns of the result. For a keyed function, the result is the output of the REDUCE phase.
	// If they are set, the output format is ARROW. If they are nil, the format is BYTES, which means lines of text.
	ResultColumns []*workpb.Column
	// NeedsJSONRows says that ResultColumns can't express what encoding/json writes for a result. JSONRowKeys then
	// describes that JSON, unless it is nil because a method chooses the keys.
	NeedsJSONRows bool
	JSONRowKeys   []*workpb.Column
	// TakesBytes says that the record type is []byte.
	TakesBytes bool
	// InputColumns lists the fields of the record struct, as columns. It is nil if records are text.
	InputColumns []*workpb.Column
	// InterfaceColumns names those of the InputColumns whose field is an interface, such as any.
	InterfaceColumns []string
	// Signature is equal for two builds of the function that can work on the same job. See computeSignature.
	Signature string
	// Flat describes the variant of the function that writes flatStructColumns. It is nil if there is no such variant
	// with other columns.
	Flat *Info
}

// ReadTypeForColumn returns the type in which a column of a text file should be read for this function. That is
// normally the column's own type. But if the matching field of the record struct is a string or is decoded from JSON,
// the column is read as text, so that a code such as 007 keeps its leading zeros.
func (i Info) ReadTypeForColumn(c *workpb.Column) string {
	for _, field := range i.InputColumns {
		if sqlname.Equal(field.GetName(), c.GetName()) && (field.GetType() == "VARCHAR" || field.GetType() == "JSON") {
			return "VARCHAR"
		}
	}
	return c.GetType()
}

// Function is a named function. Package worker creates these values.
type Function struct {
	name            string
	info            Info
	invalidTypesErr error // why the function's types are invalid, or nil
	phases          map[workpb.FunctionPhase]phaseFunc
	flat            *Function // see Info.Flat
	// newBundleRunner prepares the function for calls. It is nil for a keyed function, which can't be called.
	newBundleRunner func(tempDir string) bundleRunner
}

// phaseFunc runs one phase of a function for one attempt.
type phaseFunc func(ctx context.Context, attempt *attemptState) error

// Name returns the function's name.
func (f Function) Name() string { return f.name }

// Map makes a function that is called for each record.
func Map[R, O any](name string, f func(ctx context.Context, record R, emit func(O)) error) Function {
	mapper := newUnkeyedFunction(name, false, func(ctx context.Context, attempt *attemptState, read recordReader[R], e *emitter[O]) error {
		emit := e.emit
		return callForEachRecord(ctx, attempt, read, e, func(record R) error { return e.callOutcome(f(ctx, record, emit)) })
	})
	mapper.newBundleRunner = func(string) bundleRunner { return mapCallable[R, O]{newItemCodec[R, O](name), f}.runBundle }
	return mapper
}

// Batch makes a function that sees all records of a batch.
func Batch[R, O any](name string, f func(ctx context.Context, batch *Input[R], emit func(O)) error) Function {
	function := newUnkeyedFunction(name, true, func(ctx context.Context, attempt *attemptState, read recordReader[R], e *emitter[O]) error {
		if err := attempt.awaitCallPermit(ctx); err != nil {
			return err
		}
		input := &Input[R]{ctx: ctx, attempt: attempt, readRecords: read}
		userErr := wrapUserError(f(ctx, input, e.emit))
		return cmp.Or(e.writeErr, errors.Join(userErr, input.readErr))
	})
	function.newBundleRunner = func(tempDir string) bundleRunner {
		return (&batchCallable[R, O]{itemCodec: newItemCodec[R, O](name), userFunc: f, tempDir: tempDir}).runBundle
	}
	return function
}

// newUnkeyedFunction makes a function whose only phase calls run, and then writes the remaining values.
func newUnkeyedFunction[R, O any](
	name string, takesWholeBatch bool, run func(context.Context, *attemptState, recordReader[R], *emitter[O]) error,
) Function {
	kind := "map"
	if takesWholeBatch {
		kind = "batch"
	}
	read, record, inputErr := newRecordReader[R]()
	withColumns := func(columns []fieldColumn) Function {
		info := describeRecords[R](record)
		info.TakesWholeBatch = takesWholeBatch
		info.ResultColumns = toProtoColumns(columns)
		info.Signature = computeSignature(kind, columns)
		return Function{name: name, info: info, phases: map[workpb.FunctionPhase]phaseFunc{
			workpb.FunctionPhase_FUNCTION_PHASE_MAP: func(ctx context.Context, attempt *attemptState) error {
				e := newEmitter[O](ctx, attempt, columns)
				if err := run(ctx, attempt, read, e); err != nil {
					return err
				}
				return e.flush()
			},
		}}
	}

	t := reflect.TypeFor[O]()
	columns, outputErr := resultColumns(t)
	f := withColumns(columns)
	f.invalidTypesErr = errors.Join(inputErr, outputErr)
	if columns == nil {
		return f
	}

	f.info.NeedsJSONRows = needsJSONRows(t)
	f.info.JSONRowKeys = describeJSONRows(t)
	if flat := flatStructColumns(t); flat != nil && computeSignature(kind, flat) != f.info.Signature {
		f.flat = new(withColumns(flat))
		f.info.Flat = &f.flat.info
	}
	return f
}

// describeRecords returns the part of a function's Info that depends on its record type, which has the given columns.
func describeRecords[R any](columns []fieldColumn) Info {
	info := Info{InputColumns: toProtoColumns(columns), TakesBytes: reflect.TypeFor[R]() == reflect.TypeFor[[]byte]()}
	for _, c := range columns {
		if c.goType.Kind() == reflect.Interface {
			info.InterfaceColumns = append(info.InterfaceColumns, c.name)
		}
	}
	return info
}

// Keyed makes a function that emits values under keys. combine merges two values of one key, of which a comes earlier
// in the source.
func Keyed[R any, K Key, V any](
	name string, f func(ctx context.Context, record R, emit func(K, V)) error, combine func(a, b V) V,
) Function {
	readRecords, record, inputErr := newRecordReader[R]()
	k := keyedFunction[R, K, V]{readRecords: readRecords, userFunc: f, combine: combine}
	if err := errors.Join(inputErr, k.initEncoding()); err != nil {
		return Function{name: name, invalidTypesErr: err}
	}

	info := describeRecords[R](record)
	info.IsKeyed = true
	info.ResultColumns = toProtoColumns(k.result.columns)
	info.NeedsJSONRows = needsJSONRows(k.result.rowType)
	info.JSONRowKeys = describeJSONRows(k.result.rowType)
	info.Signature = computeSignature("keyed", k.intermediateColumns, k.result.columns)
	return Function{name: name, info: info, phases: map[workpb.FunctionPhase]phaseFunc{
		workpb.FunctionPhase_FUNCTION_PHASE_MAP:     k.mapToSortedStream,
		workpb.FunctionPhase_FUNCTION_PHASE_COMBINE: k.newMergePhase(false),
		workpb.FunctionPhase_FUNCTION_PHASE_REDUCE:  k.newMergePhase(true),
		workpb.FunctionPhase_FUNCTION_PHASE_SCATTER: k.mapToExchange,
		workpb.FunctionPhase_FUNCTION_PHASE_GATHER:  k.reduceKeyRange,
	}}
}
