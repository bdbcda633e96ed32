// Package function runs Go functions that are compiled into the worker's binary. It decides which types can be a
// record, a key, a value and an output, and how to handle a panic, an error, and a function that doesn't return.
// Package extsort decides how keyed values are aggregated, sorted and merged. The job's plan decides when each of
// these steps runs.
package function

import (
	"context"
	"errors"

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
	// InputColumns lists the fields of the record struct, as columns. It is nil if records are text.
	InputColumns []*workpb.Column
	// InterfaceColumns names those of the InputColumns whose field is an interface, such as any.
	InterfaceColumns []string
	// Signature is equal for two builds of the function that can work on the same job. See computeSignature.
	Signature string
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
}

// phaseFunc runs one phase of a function for one attempt.
type phaseFunc func(ctx context.Context, attempt *attemptState) error

// Name returns the function's name.
func (f Function) Name() string { return f.name }

// Map makes a function that is called for each record.
func Map[R, O any](name string, f func(ctx context.Context, record R, emit func(O)) error) Function {
	readRecords, record, inputErr := newRecordReader[R]()
	emitter, columns, outputErr := newEmitterFactory[O]()
	return Function{
		name: name,
		info: Info{
			ResultColumns: toProtoColumns(columns), InputColumns: record, InterfaceColumns: interfaceColumnNames[R](),
			Signature: computeSignature("map", columns),
		},
		invalidTypesErr: errors.Join(inputErr, outputErr),
		phases: map[workpb.FunctionPhase]phaseFunc{
			workpb.FunctionPhase_FUNCTION_PHASE_MAP: func(ctx context.Context, attempt *attemptState) error {
				emit, results := emitter(ctx, attempt)
				call := func(record R) error { return f(ctx, record, emit) }
				if err := callForEachRecord(ctx, attempt, readRecords, results, call); err != nil {
					return err
				}
				return results.flush()
			},
		},
	}
}

// Batch makes a function that sees all records of a batch.
func Batch[R, O any](name string, f func(ctx context.Context, batch *Input[R], emit func(O)) error) Function {
	readRecords, record, inputErr := newRecordReader[R]()
	emitter, columns, outputErr := newEmitterFactory[O]()
	return Function{
		name: name,
		info: Info{
			TakesWholeBatch: true, ResultColumns: toProtoColumns(columns), InputColumns: record,
			InterfaceColumns: interfaceColumnNames[R](), Signature: computeSignature("batch", columns),
		},
		invalidTypesErr: errors.Join(inputErr, outputErr),
		phases: map[workpb.FunctionPhase]phaseFunc{
			workpb.FunctionPhase_FUNCTION_PHASE_MAP: func(ctx context.Context, attempt *attemptState) error {
				emit, results := emitter(ctx, attempt)
				if err := attempt.awaitCallPermit(ctx); err != nil {
					return err
				}
				input := &Input[R]{ctx: ctx, attempt: attempt, readRecords: readRecords}
				userErr := wrapUserError(f(ctx, input, emit))
				if err := errors.Join(userErr, input.readErr); err != nil {
					return err
				}
				return results.flush()
			},
		},
	}
}

// Keyed makes a function that emits values under keys. combine merges two values of one key, of which a comes earlier
// in the source.
func Keyed[R any, K Key, V any](
	name string, f func(ctx context.Context, record R, emit func(K, V)) error, combine func(a, b V) V,
) Function {
	readRecords, record, inputErr := newRecordReader[R]()
	k := keyedFunction[R, K, V]{readRecords: readRecords, userFunc: f, combine: combine}
	intermediate, columns, outputErr := k.initEncoding()
	return Function{
		name: name,
		info: Info{
			IsKeyed: true, ResultColumns: toProtoColumns(columns), InputColumns: record, InterfaceColumns: interfaceColumnNames[R](),
			Signature: computeSignature("keyed", intermediate, columns),
		},
		invalidTypesErr: errors.Join(inputErr, outputErr),
		phases: map[workpb.FunctionPhase]phaseFunc{
			workpb.FunctionPhase_FUNCTION_PHASE_MAP:     k.mapToSortedStream,
			workpb.FunctionPhase_FUNCTION_PHASE_COMBINE: k.newMergePhase(false),
			workpb.FunctionPhase_FUNCTION_PHASE_REDUCE:  k.newMergePhase(true),
			workpb.FunctionPhase_FUNCTION_PHASE_SCATTER: k.mapToExchange,
			workpb.FunctionPhase_FUNCTION_PHASE_GATHER:  k.reduceKeyRange,
		},
	}
}
