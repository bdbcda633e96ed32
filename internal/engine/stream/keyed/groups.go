package keyed

import (
	"hash/maphash"
	"maps"
	"slices"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"

	"github.com/millrace/millrace/internal/engine/processor"
)

// Groups holds rows grouped by key. The rows of a group stay in the order in which they were added. A group is
// "pending" from the time it changes until the next Commit. Otherwise it is "written".
//
// A row is encoded as a tag, its key and its other columns. The tag is one byte of the key's hash.
type Groups struct {
	// Visited counts the rows that lookups have scanned.
	Visited int64

	schema           *arrow.Schema
	keys             int
	written, pending windows
	gathered         bool // gather has moved all rows of the pending groups into the pending field
	repeats          bool // some pending group has several rows; valid only if gathered is true
}

// NewGroups returns an empty Groups. The argument keys is the number of leading columns that form the key. The
// whole schema must pass Supports.
func NewGroups(schema *arrow.Schema, keys int) *Groups {
	return &Groups{schema: schema, keys: keys, written: windows{}, pending: windows{}}
}

// Add adds a batch of rows. If pending is true, their groups become pending. The batch must have the schema's
// columns, followed by a column with the start of each row's window.
func (g *Groups) Add(batch arrow.RecordBatch, pending bool) {
	to := g.written
	if pending {
		to = g.pending
	}
	columns := batch.Columns()
	last := g.schema.NumFields()
	encodeKey := encodeColumns(columns[:g.keys], true)
	encodeRest := encodeColumns(columns[g.keys:last], false)
	var key, rest, row []byte
	for i, start := range columns[last].(*array.Int64).Int64Values() {
		key = encodeKey(key[:0], i)
		rest = encodeRest(rest[:0], i)
		hash := maphash.Bytes(seed, key)
		w := to.open(start)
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

// gather collects all rows of each pending group in g.pending, with the previously written rows first.
func (g *Groups) gather() {
	if g.gathered {
		return
	}
	g.gathered = true
	g.repeats = false
	var keys keySet
	for start, pending := range g.pending {
		written := g.written.open(start)
		for at, bucket := range pending.buckets {
			repeats := keys.reset(bucket)
			found, others, rows := g.divide(written.buckets[at], &keys)
			g.repeats = g.repeats || repeats || rows > 0
			if rows > 0 {
				written.buckets[at] = others
				pending.buckets[at] = append(found, bucket...)
				written.size.add(-rows, -int64(len(found)))
				pending.size.add(rows, int64(len(found)))
			}
		}
	}
}

// divide splits a bucket's rows into two new slices: found has the rows whose key is in the set, and others has
// the rest. If no row matches, it copies nothing and returns nil.
func (g *Groups) divide(bucket []byte, keys *keySet) (found, others []byte, rows int64) {
	uncopied := bucket
	for left := bucket; len(left) > 0; g.Visited++ {
		key, _, after := cutRow(left)
		if keys.has(left[0], key) {
			rows++
			if rows == 1 {
				others = slices.Grow(others, len(bucket))
			}
			found = append(found, left[:len(left)-len(after)]...)
			others = append(others, uncopied[:len(uncopied)-len(left)]...)
			uncopied = after
		}
		left = after
	}
	if rows == 0 {
		return nil, nil, 0
	}
	return found, append(others, uncopied...), rows
}

// keySet holds the distinct keys of one bucket.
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
			s.tagged[bucket[0]] = true
			s.keys = append(s.keys, key)
		}
		bucket = after
	}
	return repeats
}

func (s *keySet) has(tag byte, key []byte) bool {
	return s.tagged[tag] && slices.ContainsFunc(s.keys, func(k []byte) bool { return string(k) == string(key) })
}

// PendingRows returns the number of rows in the pending groups, and reports whether any of these groups has more
// than one row.
func (g *Groups) PendingRows() (rows int64, repeats bool) {
	g.gather()
	return g.pending.size().Rows, g.repeats
}

// Pending returns a snapshot of the pending groups. It omits windows whose start time is greater than last.
func (g *Groups) Pending(last int64) processor.Records {
	g.gather()
	return g.snapshot(g.pending, last)
}

// Written returns a snapshot of the groups that are not pending.
func (g *Groups) Written() processor.Records {
	g.gather()
	return g.snapshot(g.written, Forever)
}

// Combine passes the rows of the pending groups to the function combine, and replaces them with its result. The
// result must have the columns that Add expects. After an error, some rows are missing from g.
func (g *Groups) Combine(combine func(processor.Records) processor.Records) error {
	rows := g.Pending(Forever)
	clear(g.pending)
	for batch, err := range combine(rows) {
		if err != nil {
			return err
		}
		g.Add(batch, true)
	}
	g.gathered = true
	g.repeats = false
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
	g.written, g.pending = g.pending, g.written
	g.gathered = false
}

// Starts returns the start times of the windows that begin before the given time, in any order. A start time may
// occur twice.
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
	sum := g.written.size()
	pending := g.pending.size()
	sum.add(pending.Rows, pending.Bytes)
	return sum
}

// batchBytes is how many encoded bytes go into one batch of a snapshot.
const batchBytes = 256 << 10

// snapshot returns the current rows, and always yields at least one batch. Another goroutine may read the batches
// while the groups change.
func (g *Groups) snapshot(of windows, last int64) processor.Records {
	var buckets [][]byte
	for _, start := range slices.Sorted(maps.Keys(of)) {
		if start <= last {
			buckets = slices.AppendSeq(buckets, maps.Values(of[start].buckets))
		}
	}
	return func(yield func(arrow.RecordBatch, error) bool) {
		decoders := newDecoders(g.schema.Fields())
		size := 0
		for _, bucket := range buckets {
			for len(bucket) > 0 {
				key, rest, after := cutRow(bucket)
				for _, d := range decoders[:g.keys] {
					key = d.decode(key)
				}
				for _, d := range decoders[g.keys:] {
					rest = d.decode(rest)
				}
				size = size + len(bucket) - len(after)
				bucket = after
				if size < batchBytes {
					continue
				}
				size = 0
				if !yield(g.batch(decoders), nil) {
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
