package groupstate

import (
	"hash/maphash"
	"maps"
	"slices"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"

	"github.com/millrace/millrace/internal/engine/processor"
)

// Groups holds rows grouped by key. The rows of a group stay in the order in which they were added. A group is
// "pending" from the time it changes until the next call to MarkAllWritten. Otherwise it is "written".
//
// In a typical epoch, the caller adds rows with Add, computes results from SnapshotPending, and calls MarkAllWritten.
// Add does no lookup, so a group that has just changed may have its old rows in writtenGroups and its new rows in
// pendingGroups. Every method that reads the rows therefore calls collectPendingRows first, which reunites them.
//
// A row is encoded as a tag, its key and its other columns. The tag is one byte of the key's hash, and lets a lookup
// skip most rows without comparing their keys.
type Groups struct {
	// ScannedRows counts the rows that lookups have scanned.
	ScannedRows int64

	schema                       *arrow.Schema
	keyColumnCount               int
	writtenGroups, pendingGroups windowsByStart
	isPendingCollected           bool // no pending group has rows in writtenGroups
	hasMultiRowGroup             bool // some pending group has several rows; valid only if isPendingCollected is true
}

// NewGroups returns an empty Groups whose key consists of the first keyColumnCount columns. The whole schema must pass
// SupportsTypes.
func NewGroups(schema *arrow.Schema, keyColumnCount int) *Groups {
	return &Groups{schema: schema, keyColumnCount: keyColumnCount, writtenGroups: windowsByStart{}, pendingGroups: windowsByStart{}}
}

// Add adds a batch of rows. If pending is true, their groups become pending. The batch must have the schema's
// columns, followed by a column with the start of each row's window.
func (g *Groups) Add(batch arrow.RecordBatch, pending bool) {
	to := g.writtenGroups
	if pending {
		to = g.pendingGroups
	}

	columns := batch.Columns()
	startColumn := g.schema.NumFields()
	encodeKey := newColumnsEncoder(columns[:g.keyColumnCount], true)
	encodeValues := newColumnsEncoder(columns[g.keyColumnCount:startColumn], false)

	var key, values, row []byte
	for i, start := range columns[startColumn].(*array.Int64).Int64Values() {
		key = encodeKey(key[:0], i)
		values = encodeValues(values[:0], i)
		hash := maphash.Bytes(hashSeed, key)
		w := to.getOrCreate(start)
		row = appendBytes(appendBytes(append(row[:0], byte(hash>>16)), key), values)
		w.buckets[bucketIndex(hash)] = append(w.buckets[bucketIndex(hash)], row...)
		w.size.add(1, int64(len(row)))
	}
	g.isPendingCollected = false
}

// cutRow returns the encoded key and values of a bucket's first row, and the rows after it.
func cutRow(bucket []byte) (key, values, after []byte) {
	n, key := cutLength(bucket[1:])
	m, values := cutLength(key[n:])
	return key[:n], values[:m], values[m:]
}

// collectPendingRows collects all rows of each pending group in pendingGroups, with the previously written rows first.
func (g *Groups) collectPendingRows() {
	if g.isPendingCollected {
		return
	}
	g.isPendingCollected = true
	g.hasMultiRowGroup = false

	var keys bucketKeySet
	for start, pending := range g.pendingGroups {
		written := g.writtenGroups.getOrCreate(start)
		for index, bucket := range pending.buckets {
			hasDuplicateKey := keys.loadBucket(bucket)
			found, others, rows := g.partitionBucket(written.buckets[index], &keys)
			g.hasMultiRowGroup = g.hasMultiRowGroup || hasDuplicateKey || rows > 0
			if rows > 0 {
				written.buckets[index] = others
				pending.buckets[index] = append(found, bucket...)
				written.size.add(-rows, -int64(len(found)))
				pending.size.add(rows, int64(len(found)))
			}
		}
	}
}

// partitionBucket splits a bucket's rows into two new slices: found has the rows whose key is in the set, and others
// has the rest. If no row matches, it copies nothing and returns nil.
func (g *Groups) partitionBucket(bucket []byte, keys *bucketKeySet) (found, others []byte, rows int64) {
	uncopied := bucket // the rows after the last match, which are copied to others in one piece
	for left := bucket; len(left) > 0; g.ScannedRows++ {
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

// bucketKeySet holds the distinct keys of one bucket.
type bucketKeySet struct {
	hasHashTag [256]bool // some key in the set has this tag
	keys       [][]byte
}

// loadBucket fills the set with the keys of a bucket, and reports whether any key occurs twice.
func (s *bucketKeySet) loadBucket(bucket []byte) (hasDuplicateKey bool) {
	*s = bucketKeySet{keys: s.keys[:0]}
	for len(bucket) > 0 {
		key, _, after := cutRow(bucket)
		if s.has(bucket[0], key) {
			hasDuplicateKey = true
		} else {
			s.hasHashTag[bucket[0]] = true
			s.keys = append(s.keys, key)
		}
		bucket = after
	}
	return hasDuplicateKey
}

func (s *bucketKeySet) has(tag byte, key []byte) bool {
	return s.hasHashTag[tag] && slices.ContainsFunc(s.keys, func(k []byte) bool { return string(k) == string(key) })
}

// CountPendingRows returns the number of rows in the pending groups, and reports whether any of these groups has more
// than one row.
func (g *Groups) CountPendingRows() (rows int64, hasMultiRowGroup bool) {
	g.collectPendingRows()
	return g.pendingGroups.totalSize().Rows, g.hasMultiRowGroup
}

// SnapshotPending returns a snapshot of the pending groups. It omits windows whose start time is greater than maxStart.
func (g *Groups) SnapshotPending(maxStart int64) processor.Records {
	g.collectPendingRows()
	return g.snapshot(g.pendingGroups, maxStart)
}

// SnapshotWritten returns a snapshot of the groups that are not pending.
func (g *Groups) SnapshotWritten() processor.Records {
	g.collectPendingRows()
	return g.snapshot(g.writtenGroups, NoWindow)
}

// CompactPending passes the rows of the pending groups to the function combine, and replaces them with its result. The
// result must have one row for each group, and the columns that Add expects. After an error, some rows are missing from
// g.
func (g *Groups) CompactPending(combine func(processor.Records) processor.Records) error {
	rows := g.SnapshotPending(NoWindow)
	clear(g.pendingGroups)
	for batch, err := range combine(rows) {
		if err != nil {
			return err
		}
		g.Add(batch, true)
	}
	g.isPendingCollected = true
	g.hasMultiRowGroup = false
	return nil
}

// MarkAllWritten marks all groups as written.
func (g *Groups) MarkAllWritten() {
	for start, pending := range g.pendingGroups {
		written := g.writtenGroups.getOrCreate(start)
		for index, bucket := range pending.buckets {
			written.buckets[index] = append(written.buckets[index], bucket...)
		}
		written.size.add(pending.size.Rows, pending.size.Bytes)
	}
	clear(g.pendingGroups)
}

// MarkAllPending makes all groups pending.
func (g *Groups) MarkAllPending() {
	g.MarkAllWritten()
	g.writtenGroups, g.pendingGroups = g.pendingGroups, g.writtenGroups
	g.isPendingCollected = false
}

// WindowStartsBefore returns the start times of the windows that begin before the given time, in any order. A start
// time may occur twice.
func (g *Groups) WindowStartsBefore(before int64) []int64 {
	return append(g.writtenGroups.startsBefore(before), g.pendingGroups.startsBefore(before)...)
}

// DropWindowsBefore removes the windows that start before a time.
func (g *Groups) DropWindowsBefore(before int64) {
	g.writtenGroups.dropBefore(before)
	g.pendingGroups.dropBefore(before)
}

// Size returns the size of all groups.
func (g *Groups) Size() Size {
	sum := g.writtenGroups.totalSize()
	pending := g.pendingGroups.totalSize()
	sum.add(pending.Rows, pending.Bytes)
	return sum
}

// snapshotBatchBytes is how many encoded bytes go into one batch of a snapshot.
const snapshotBatchBytes = 256 << 10

// snapshot returns the current rows, and always yields at least one batch. Another goroutine may read the batches
// while the groups change.
func (g *Groups) snapshot(windows windowsByStart, maxStart int64) processor.Records {
	var buckets [][]byte
	for _, start := range slices.Sorted(maps.Keys(windows)) {
		if start <= maxStart {
			buckets = slices.AppendSeq(buckets, maps.Values(windows[start].buckets))
		}
	}

	return func(yield func(arrow.RecordBatch, error) bool) {
		decoders := newDecoders(g.schema.Fields())
		size := 0
		for _, bucket := range buckets {
			for len(bucket) > 0 {
				key, values, after := cutRow(bucket)
				for _, d := range decoders[:g.keyColumnCount] {
					key = d.decodeValue(key)
				}
				for _, d := range decoders[g.keyColumnCount:] {
					values = d.decodeValue(values)
				}

				size = size + len(bucket) - len(after)
				bucket = after
				if size < snapshotBatchBytes {
					continue
				}
				size = 0
				if !yield(g.buildBatch(decoders), nil) {
					return
				}
			}
		}
		yield(g.buildBatch(decoders), nil)
	}
}

func (g *Groups) buildBatch(decoders []*columnDecoder) arrow.RecordBatch {
	columns := make([]arrow.Array, len(decoders))
	for i, d := range decoders {
		columns[i] = array.MakeFromData(d.buildArray())
	}
	return array.NewRecordBatch(g.schema, columns, int64(columns[0].Len()))
}
