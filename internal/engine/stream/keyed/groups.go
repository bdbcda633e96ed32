package keyed

import (
	"hash/maphash"
	"maps"
	"slices"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"

	"github.com/millrace/millrace/internal/engine/processor"
)

// Groups holds the rows of groups, in the order in which they were added. A group is "pending" from the time it
// changes until the next Commit. Otherwise it is "written".
//
// A row is encoded as a tag, its key and its other columns. The tag is one byte of the key's hash.
type Groups struct {
	// Visited counts the rows that lookups have scanned.
	Visited int64

	schema           *arrow.Schema
	keys             int
	written, pending windows
	gathered         bool // all rows of pending groups are in pending
	repeats          bool // a pending group has several rows; valid if gathered
}

// NewGroups returns an empty state. The schema's first columns are the key, and Supports must accept them all.
func NewGroups(schema *arrow.Schema, keys int) *Groups {
	return &Groups{schema: schema, keys: keys, written: windows{}, pending: windows{}}
}

// Add adds rows. If pending is true, their groups become pending. The batch has the schema's columns, followed by
// the start of each row's window.
func (g *Groups) Add(batch arrow.RecordBatch, pending bool) {
	to := g.written
	if pending {
		to = g.pending
	}
	columns, last := batch.Columns(), g.schema.NumFields()
	encodeKey, encodeRest := encodeColumns(columns[:g.keys], true), encodeColumns(columns[g.keys:last], false)
	var key, rest, row []byte
	for i, start := range columns[last].(*array.Int64).Int64Values() {
		key, rest = encodeKey(key[:0], i), encodeRest(rest[:0], i)
		hash, w := maphash.Bytes(seed, key), to.open(start)
		row = appendBytes(appendBytes(append(row[:0], byte(hash>>16)), key), rest)
		w.buckets[bucketOf(hash)] = append(w.buckets[bucketOf(hash)], row...)
		w.size.add(1, int64(len(row)))
	}
	g.gathered = false
}

// cutRow returns the parts of a bucket's first row, and the rows after it.
func cutRow(bucket []byte) (key, rest, after []byte) {
	n, key := cutLength(bucket[1:])
	m, rest := cutLength(key[n:])
	return key[:n], rest[:m], rest[m:]
}

// gather moves the earlier rows of pending groups in front of their new rows.
func (g *Groups) gather() {
	if g.gathered {
		return
	}
	g.gathered, g.repeats = true, false
	var keys keySet
	for start, pending := range g.pending {
		written := g.written.open(start)
		for at, bucket := range pending.buckets {
			repeats := keys.reset(bucket)
			found, others, rows := g.divide(written.buckets[at], &keys)
			if g.repeats = g.repeats || repeats || rows > 0; rows > 0 {
				written.buckets[at], pending.buckets[at] = others, append(found, bucket...)
				written.size.add(-rows, -int64(len(found)))
				pending.size.add(rows, int64(len(found)))
			}
		}
	}
}

// divide copies a bucket's rows into two groups: the rows with one of the keys, and all others. If no row has one
// of the keys, it copies nothing and returns nil.
func (g *Groups) divide(bucket []byte, keys *keySet) (found, others []byte, rows int64) {
	uncopied := bucket
	for left := bucket; len(left) > 0; g.Visited++ {
		key, _, after := cutRow(left)
		if keys.has(left[0], key) {
			if rows++; rows == 1 {
				others = slices.Grow(others, len(bucket))
			}
			found = append(found, left[:len(left)-len(after)]...)
			others, uncopied = append(others, uncopied[:len(uncopied)-len(left)]...), after
		}
		left = after
	}
	if rows == 0 {
		return nil, nil, 0
	}
	return found, append(others, uncopied...), rows
}

// keySet is the keys of one bucket.
type keySet struct {
	tagged [256]bool
	keys   [][]byte
}

// reset fills the set with the keys of a bucket, and reports whether any key occurs twice.
func (s *keySet) reset(bucket []byte) (repeats bool) {
	*s = keySet{keys: s.keys[:0]}
	for len(bucket) > 0 {
		key, _, after := cutRow(bucket)
		if s.has(bucket[0], key) {
			repeats = true
		} else {
			s.tagged[bucket[0]], s.keys = true, append(s.keys, key)
		}
		bucket = after
	}
	return repeats
}

func (s *keySet) has(tag byte, key []byte) bool {
	return s.tagged[tag] && slices.ContainsFunc(s.keys, func(k []byte) bool { return string(k) == string(key) })
}

// PendingRows counts the rows of the pending groups, and reports whether one group has several.
func (g *Groups) PendingRows() (rows int64, repeats bool) {
	g.gather()
	return g.pending.size().Rows, g.repeats
}

// Pending returns a snapshot of the pending groups in the windows that start at or before last.
func (g *Groups) Pending(last int64) processor.Records {
	g.gather()
	return g.snapshot(g.pending, last)
}

// Written returns a snapshot of the groups that are not pending.
func (g *Groups) Written() processor.Records {
	g.gather()
	return g.snapshot(g.written, Forever)
}

// Combine replaces the rows of the pending groups with the result of combine, which must have the columns that Add
// expects. After an error, the state is incomplete.
func (g *Groups) Combine(combine func(processor.Records) processor.Records) error {
	rows := g.Pending(Forever)
	clear(g.pending)
	for batch, err := range combine(rows) {
		if err != nil {
			return err
		}
		g.Add(batch, true)
	}
	g.gathered, g.repeats = true, false
	return nil
}

// Commit marks all groups as written.
func (g *Groups) Commit() {
	for start, pending := range g.pending {
		written := g.written.open(start)
		for at, bucket := range pending.buckets {
			written.buckets[at] = append(written.buckets[at], bucket...)
		}
		written.size.add(pending.size.Rows, pending.size.Bytes)
	}
	clear(g.pending)
}

// TouchAll makes all groups pending.
func (g *Groups) TouchAll() {
	g.Commit()
	g.written, g.pending, g.gathered = g.pending, g.written, false
}

// Starts returns the starts of the windows before a time, in any order. A start may occur twice.
func (g *Groups) Starts(before int64) []int64 {
	return append(g.written.starts(before), g.pending.starts(before)...)
}

// Drop removes the windows that start before a time.
func (g *Groups) Drop(before int64) {
	g.written.drop(before)
	g.pending.drop(before)
}

// Size returns the size of all groups.
func (g *Groups) Size() Size {
	sum, pending := g.written.size(), g.pending.size()
	sum.add(pending.Rows, pending.Bytes)
	return sum
}

// batchBytes is the encoded size at which a batch ends.
const batchBytes = 256 << 10

// snapshot returns the present rows, in at least one batch. Another goroutine may read them while the groups change.
func (g *Groups) snapshot(of windows, last int64) processor.Records {
	var buckets [][]byte
	for _, start := range slices.Sorted(maps.Keys(of)) {
		if start <= last {
			buckets = slices.AppendSeq(buckets, maps.Values(of[start].buckets))
		}
	}
	return func(yield func(arrow.RecordBatch, error) bool) {
		decoders, size := newDecoders(g.schema.Fields()), 0
		for _, bucket := range buckets {
			for len(bucket) > 0 {
				key, rest, after := cutRow(bucket)
				for _, d := range decoders[:g.keys] {
					key = d.decode(key)
				}
				for _, d := range decoders[g.keys:] {
					rest = d.decode(rest)
				}
				if size, bucket = size+len(bucket)-len(after), after; size < batchBytes {
					continue
				}
				if size = 0; !yield(g.batch(decoders), nil) {
					return
				}
			}
		}
		yield(g.batch(decoders), nil)
	}
}

func (g *Groups) batch(decoders []*decoder) arrow.RecordBatch {
	columns := make([]arrow.Array, len(decoders))
	for i, d := range decoders {
		columns[i] = array.MakeFromData(d.finish())
	}
	return array.NewRecordBatch(g.schema, columns, int64(columns[0].Len()))
}
