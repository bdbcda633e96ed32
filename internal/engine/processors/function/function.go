// Package function runs functions of the worker's own binary over batches: what
// a record, a key, a value and an output may be is decided here, as is what a
// panic, an error and a function that does not return become. How keyed values
// are gathered, sorted and merged is decided in package sorted; when, in
// the plan.
package function

import (
	"context"
	"errors"

	"github.com/millrace/millrace/internal/engine/processors/function/sorted"
	"github.com/millrace/millrace/internal/sqlname"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// Key is what values can be emitted under.
type Key = sorted.Key

// Info is what a planner needs to know of a function.
type Info struct {
	// Keyed says that the function combines values by key. Otherwise it only has the phase MAP.
	Keyed bool
	// Batches says that the function gets each batch as a whole.
	Batches bool
	// Columns of the result (of REDUCE, where there is one): the output is
	// ARROW. Nil when the output is lines of text: the output is BYTES.
	Columns []*workpb.Column
	// Record is the fields of the struct that a record is, as columns; nil where a
	// record is text.
	Record []*workpb.Column
}

// Wants is the type in which the function wants a column of text: its own, but for
// fields that take text as it is written, such as codes with zeros in front.
func (i Info) Wants(c *workpb.Column) string {
	for _, field := range i.Record {
		if sqlname.Equal(field.GetName(), c.GetName()) && field.GetType() == "VARCHAR" {
			return "VARCHAR"
		}
	}
	return c.GetType()
}

// Function is a named function. Package worker makes them.
type Function struct {
	name   string
	info   Info
	fault  error // what is wrong with its types
	phases map[workpb.FunctionPhase]phase
}

// phase runs one phase of a function for one attempt.
type phase func(ctx context.Context, e *env) error

// Name is the function's name.
func (f Function) Name() string { return f.name }

// Map makes a function that is called for each record.
func Map[R, O any](name string, f func(record R, emit func(O)) error) Function {
	read, record, faultIn := recordsOf[R]()
	emitter, columns, faultOut := emitterOf[O]()
	return Function{
		name: name, info: Info{Columns: columns, Record: record}, fault: errors.Join(faultIn, faultOut),
		phases: map[workpb.FunctionPhase]phase{
			workpb.FunctionPhase_FUNCTION_PHASE_MAP: func(ctx context.Context, e *env) error {
				emit, results := emitter(ctx, e)
				if err := callEach(ctx, e, read, results, func(record R) error { return f(record, emit) }); err != nil {
					return err
				}
				return results.finish()
			},
		},
	}
}

// Batch makes a function that sees all records of a batch.
func Batch[R, O any](name string, f func(ctx context.Context, batch *Input[R], emit func(O)) error) Function {
	read, record, faultIn := recordsOf[R]()
	emitter, columns, faultOut := emitterOf[O]()
	return Function{
		name: name, info: Info{Batches: true, Columns: columns, Record: record}, fault: errors.Join(faultIn, faultOut),
		phases: map[workpb.FunctionPhase]phase{
			workpb.FunctionPhase_FUNCTION_PHASE_MAP: func(ctx context.Context, e *env) error {
				emit, results := emitter(ctx, e)
				if err := e.permit(ctx); err != nil {
					return err
				}
				input := &Input[R]{ctx: ctx, env: e, read: read}
				if err := errors.Join(called(f(ctx, input, emit)), input.err); err != nil {
					return err
				}
				return results.finish()
			},
		},
	}
}

// Keyed makes a function that emits values under keys.
func Keyed[R any, K Key, V any](name string, f func(record R, emit func(K, V)) error, combine func(a, b V) V) Function {
	read, record, faultIn := recordsOf[R]()
	k := keyed[R, K, V]{read: read, f: f, combine: combine}
	columns, faultOut := k.prepare()
	return Function{
		name: name, info: Info{Keyed: true, Columns: columns, Record: record}, fault: errors.Join(faultIn, faultOut),
		phases: map[workpb.FunctionPhase]phase{
			workpb.FunctionPhase_FUNCTION_PHASE_MAP:     k.run,
			workpb.FunctionPhase_FUNCTION_PHASE_COMBINE: k.merge(false),
			workpb.FunctionPhase_FUNCTION_PHASE_REDUCE:  k.merge(true),
			workpb.FunctionPhase_FUNCTION_PHASE_SCATTER: k.scatter,
			workpb.FunctionPhase_FUNCTION_PHASE_GATHER:  k.gatherRange,
		},
	}
}
