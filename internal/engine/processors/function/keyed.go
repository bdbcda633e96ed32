package function

import (
	"context"
	"errors"
	"fmt"
	"reflect"
	"strings"
	"sync"
	"unsafe"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/function/sorted"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// keyed is a function that emits values under keys.
type keyed[R any, K Key, V any] struct {
	read    reader[R]
	f       func(ctx context.Context, record R, emit func(K, V)) error
	combine func(a, b V) V

	codec sorted.Codec[V]
	form  *sorted.Form[V] // the columns of the final result
	idle  sync.Pool       // idle sorted.Gather values, kept to reuse their memory
}

// prepare determines how keys and values are converted to columns, and returns the result's columns.
func (k *keyed[R, K, V]) prepare() ([]*workpb.Column, error) {
	v, err := valuesOf[V]()
	if err != nil {
		return nil, err
	}
	keyType, keys := keyColumn[K]()
	k.codec = v.codec
	k.form = &sorted.Form[V]{Key: arrow.Field{Name: "key", Type: keyType}, Keys: keys, Fields: v.fields, Columns: v.result}
	columns := []*workpb.Column{{Name: "key", Type: format.TypeName(keyType)}}
	for _, c := range v.columns {
		if c.GetName() == "key" {
			return nil, fmt.Errorf("a field of the value has the column key, which is the key's: give it another name in a tag")
		}
		columns = append(columns, c)
	}
	return columns, nil
}

func (k *keyed[R, K, V]) options(e *env) sorted.Options[V] {
	return sorted.Options[V]{
		Codec: k.codec, Combine: k.combine,
		MemoryBytes: e.MemoryBytes, TempDir: e.TempDir, Threads: e.Threads,
	}
}

// run calls the function for each record, and writes the emitted keys and values as a sorted stream.
func (k *keyed[R, K, V]) run(ctx context.Context, e *env) error {
	return k.mapTo(ctx, e, e.out.WriteRecords)
}

func (k *keyed[R, K, V]) mapTo(ctx context.Context, e *env, write func(arrow.RecordBatch) error) error {
	g := k.gather(k.options(e))
	defer k.recycle(g)
	r := &keyedResults[K, V]{ctx: ctx, write: write, gather: g, add: emitTo[K](g)}
	hold := r.hold
	err := callEach(ctx, e, k.read, r, func(record R) error {
		r.before = g.Added()
		if !e.careful {
			return k.f(ctx, record, r.add)
		}
		err := k.f(ctx, record, hold)
		// Keep the held values, so that a bad record's values fail the job as they do in an ordinary call.
		// Otherwise the outcome would depend on timing.
		if _, isBad := errors.AsType[*BadRecord](err); isBad {
			must(r.keep())
		}
		return err
	})
	if err != nil {
		return err
	}
	return r.finish()
}

// keyedResults gathers emitted values by key. A value can't be taken back once it is combined with other values.
// So if a call must be undoable (see carefulCalls), its values are held back until it ends.
type keyedResults[K Key, V any] struct {
	ctx    context.Context
	write  func(arrow.RecordBatch) error
	gather *sorted.Gather[V]
	add    func(K, V)
	before int64 // the number of values gathered before the current call
	keys   []K
	values []V
}

// heldValues limits how many values of one call are held.
const heldValues = 1 << 16

func (r *keyedResults[K, V]) hold(key K, value V) {
	// Copy a string key, because it may point into a buffer that the function reuses.
	if reflect.TypeFor[K]().Kind() == reflect.String {
		text := (*string)(unsafe.Pointer(&key))
		*text = strings.Clone(*text)
	}
	r.keys = append(r.keys, key)
	r.values = append(r.values, value)
	if len(r.keys) == heldValues {
		must(r.keep())
	}
}

func (r *keyedResults[K, V]) keep() error {
	for i, key := range r.keys {
		r.add(key, r.values[i])
	}
	r.keys = r.keys[:0]
	r.values = r.values[:0]
	return r.gather.Err()
}

func (r *keyedResults[K, V]) drop() bool {
	r.keys = r.keys[:0]
	r.values = r.values[:0]
	return r.gather.Added() == r.before
}

func (r *keyedResults[K, V]) finish() error {
	return r.gather.Finish(r.ctx, r.write)
}

// gather returns an empty Gather. The caller recycles it.
func (k *keyed[R, K, V]) gather(o sorted.Options[V]) *sorted.Gather[V] {
	g, ok := k.idle.Get().(*sorted.Gather[V])
	if !ok {
		return sorted.NewGather(o)
	}
	g.Begin(o)
	return g
}

func (k *keyed[R, K, V]) recycle(g *sorted.Gather[V]) {
	g.Close()
	k.idle.Put(g)
}

// noResult returns an empty batch with the result's columns.
func (k *keyed[R, K, V]) noResult() arrow.RecordBatch {
	return processor.None(arrow.NewSchema(append([]arrow.Field{k.form.Key}, k.form.Fields...), nil))
}

// merge returns the phase that merges sorted streams. If reduce is set, the phase writes the final result.
// Otherwise it writes another sorted stream.
func (k *keyed[R, K, V]) merge(reduce bool) phase {
	return func(ctx context.Context, e *env) error {
		o := k.options(e)
		if reduce {
			o.Form = k.form
		}
		var inputs []processor.Records
		for _, part := range e.in.Parts {
			if part.Records == nil {
				return processor.Fatal("function %s can merge only sorted outputs", e.name)
			}
			inputs = append(inputs, e.counted(part.Records(ctx), part.Bytes))
		}
		wrote := false
		err := sorted.Merge(ctx, inputs, o, func(batch arrow.RecordBatch) error {
			wrote = true
			return e.out.WriteRecords(batch)
		})
		if err != nil || wrote || !reduce {
			return err
		}
		return e.out.WriteRecords(k.noResult())
	}
}

// counted wraps records so that they are counted as they are read.
func (e *env) counted(records processor.Records, size int64) processor.Records {
	return func(yield func(arrow.RecordBatch, error) bool) {
		for batch, err := range records {
			if err == nil {
				e.Read(batch.NumRows(), 0)
			}
			if !yield(batch, err) {
				return
			}
		}
		e.Read(0, size)
	}
}
