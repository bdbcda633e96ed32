// Package extsort aggregates values by key. It keeps them in a hash table up to a memory limit, spills sorted
// runs to disk beyond that limit, and passes sorted Arrow streams between batches. The caller decides how values
// are combined and encoded.
//
// A sorted stream has a binary column named key, which is strictly increasing, followed by the columns of
// the Codec. Integer keys are encoded so that their bytes sort in numeric order.
package extsort

import "github.com/apache/arrow-go/v18/arrow"

const (
	// maxBatchRows and maxBatchBytes limit a record batch. A merge holds two or three batches per input.
	maxBatchRows  = 32 << 10
	maxBatchBytes = 2 << 20
	// maxMergeFanIn is the maximum number of streams in one merge. If there are more, they are first merged to disk in
	// groups.
	maxMergeFanIn = 64
)

// Codec turns values into columns and back.
type Codec[V any] struct {
	// Fields are the columns' names and types.
	Fields []arrow.Field
	// Encode converts values to columns. The columns may share memory with the values.
	Encode func(values []V) ([]arrow.Array, error)
	// Decode decodes columns. The values may share the columns' memory if V is immutable.
	Decode func(columns []arrow.Array) ([]V, error)
	// EstimateHeapBytes estimates the size in bytes of the memory that a value points to. It is nil if V contains no
	// pointers.
	EstimateHeapBytes func(value V) int
}

// Options configures an Aggregator or a Merge.
type Options[V any] struct {
	// Codec converts the values to columns and back.
	Codec Codec[V]
	// Combine combines two values of one key. a comes earlier in the source than b.
	Combine func(a, b V) V
	// MemoryBytes is the approximate memory limit.
	MemoryBytes int64
	// TempDir returns the folder for spilled runs.
	TempDir func() (string, error)
	// Threads is the parallelism of a merge; 0 means 1. Each key is combined by one goroutine.
	Threads int
	// ResultLayout describes the output's columns. If it is nil, the output is a sorted stream.
	ResultLayout *ResultLayout[V]
}

// ResultLayout describes the columns of an output that is not a sorted stream.
type ResultLayout[V any] struct {
	// KeyField is the key's column, and ValueFields are the value's columns.
	KeyField    arrow.Field
	ValueFields []arrow.Field
	// EncodeKeys builds the key column. Key i is data[offsets[i]:offsets[i+1]]. The column may share memory with the
	// arguments.
	EncodeKeys func(count int, offsets []int32, data []byte) arrow.Array
	// EncodeValues converts values to columns. The columns may share memory with the values.
	EncodeValues func(values []V) ([]arrow.Array, error)
}

// withoutResultLayout returns a copy of the options in which the output is a sorted stream.
func (o Options[V]) withoutResultLayout() Options[V] {
	o.ResultLayout = nil
	return o
}
