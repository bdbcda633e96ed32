package exchange

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"math/bits"
	"slices"
	"sort"

	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/processor"
)

// bound is a position among the records of one input. The records are ordered by key, then by output, then by row.
type bound struct {
	key []byte
	// into says how far into its partition the bound lies: it is the weight (estimated size) of the partition's
	// records before the bound. It is 0 unless the bound splits the partition.
	into int64
}

// divider divides the keyed inputs of a stage among the stage's batches.
type divider interface {
	// divide returns the ranges of records that a share gets from the input with the index read.
	divide(read int, s Share) []section
}

// section is a range of one input's records, together with the range's estimated position within that input.
type section struct {
	keyRange
	place Share
}

// quantiles are keys that divide the input into ranges of about equal size. Range p goes from element p to element
// p+1.
type quantiles [][]byte

// maxSamples limits the number of sampled keys from which quantiles are computed. It is prime, so that similar
// outputs are sampled at different keys.
const maxSamples = 262_139

func newQuantiles(indexes []index, n int64) quantiles {
	type sample struct {
		key   []byte
		bytes int64
	}
	var samples []sample
	var size, seen, total int64
	for _, x := range indexes {
		x.each(func(_ int64, b block) { size += b.size })
	}
	stride := max(size/maxSamples, 0) + 1
	for _, x := range indexes {
		x.each(func(_ int64, b block) {
			for _, key := range b.keys {
				seen += b.size / int64(len(b.keys))
				if due := seen - seen%stride; due > total {
					samples = append(samples, sample{key, due - total})
					total = due
				}
			}
		})
	}
	slices.SortFunc(samples, func(a, b sample) int { return bytes.Compare(a.key, b.key) })
	bounds := quantiles{nil}
	passed := int64(0)
	for _, s := range samples {
		passed += s.bytes
		for p := int64(len(bounds)); p < n && portion(total, p, n) < passed; p++ {
			bounds = append(bounds, s.key)
		}
	}
	return append(bounds, slices.Repeat(quantiles{afterAll}, int(n)+1-len(bounds))...)
}

func (q quantiles) divide(_ int, s Share) []section {
	return []section{{keyRange{bound{key: q[s.From]}, bound{key: q[s.To]}}, s}}
}

// portion returns n * part / whole, limited to the range from 0 to n.
func portion(n, part, whole int64) int64 {
	switch {
	case n <= 0 || part <= 0:
		return 0
	case part >= whole:
		return n
	}
	high, low := bits.Mul64(uint64(n), uint64(part))
	quotient, _ := bits.Div64(high, low, uint64(whole))
	return int64(quotient)
}

const (
	// byteWeight is the weight of one byte. It is large so that a small block's weight can be spread over many
	// partitions in integer arithmetic.
	byteWeight = 1 << 12
	// maxHashedBytes limits the total size of a stage's hash-partitioned inputs, so that their weights can't
	// overflow.
	maxHashedBytes = 1 << 50
	// A partition is worth splitting if it has more than 1/heavyShare of a stage's input.
	heavyShare = 4096
	// maxRepeated limits the cost of splitting a partition among batches. The partition's records from one input
	// are divided among the batches, but its records from the other inputs go to all of them. These repeated
	// records may weigh at most maxRepeated times as much as the divided records.
	maxRepeated = 4
	// A partition is dominant if two conditions hold. It makes up more than 1/dominantShare of one input, and its
	// weight in all other inputs is less than 1/repeatedShare of its weight in that input.
	dominantShare, repeatedShare = 8, 64
	// nullPartition is the partition that holds the rows whose join key is NULL.
	nullPartition = 0
)

// numberKey returns the key of a partition number.
func numberKey(n int64) []byte { return binary.BigEndian.AppendUint32(nil, uint32(n)) }

func numberOf(key []byte) int64 { return int64(binary.BigEndian.Uint32(key)) }

func notNumber(key []byte) bool { return len(key) != 4 || numberOf(key) >= jobspec.MaxPartitions }

// weigh estimates how much of a block falls into each partition, by calling add for each pair of adjacent keys in
// the block's index entry. Hashes are uniform, so the records between the two keys are spread evenly over the
// partitions from first to last.
func (b block) weigh(add func(first, last, weight int64)) {
	gaps := max(len(b.keys)-1, 1)
	for i := range gaps {
		first := numberOf(b.keys[i])
		last := numberOf(b.keys[min(i+1, len(b.keys)-1)])
		add(first, last, max(b.size*byteWeight/int64(gaps)/(last-first+1), 1))
	}
}

// histogram holds the cumulative weights (estimated sizes) of an input's partitions. Element p is the weight of
// all partitions before p, and the last element is the total.
type histogram []int64

func newHistogram(indexes []index, partitions int64) histogram {
	h := make(histogram, partitions+2)
	for _, x := range indexes {
		x.each(func(_ int64, b block) {
			b.weigh(func(first, last, weight int64) {
				h[first+1] += weight
				h[last+2] -= weight
			})
		})
	}
	var weight, sum int64
	for p, change := range h {
		weight += change
		sum += weight
		h[p] = sum
	}
	return h
}

func (h histogram) weight(partition int64) int64 { return h[partition+1] - h[partition] }

func (h histogram) total() int64 { return h[len(h)-1] }

// hashes divides all hash-partitioned inputs of a stage at the same points, so that equal keys end up in the same
// batch. Each batch reads a range of partitions, and may share the first and the last of them with its neighbours.
// Each batch also reads a part of every dominant (very large) partition, because the rows of a frequent key may
// cost much more or less than other rows. Reading those parts takes extra requests, so only a few partitions are
// treated as dominant.
type hashes struct {
	partitions int64
	reads      []histogram
	maySplit   []int     // the indexes of the inputs whose partitions may be split
	dominant   []int64   // the dominant partitions, in ascending order
	sum        histogram // the weights of all inputs together, without the dominant partitions
}

// newHashes returns the divider for hash-partitioned inputs, given the indexes of each input.
func newHashes(inputs []Input, indexes [][]index) (_ *hashes, err error) {
	h := &hashes{}
	size := int64(0)
	for _, x := range slices.Concat(indexes...) {
		x.each(func(_ int64, b block) {
			size += b.size
			switch {
			case slices.ContainsFunc(b.keys, notNumber):
				err = processor.Fatal("the plan is invalid: a stage reads partitions, but a key of its input is not a partition number")
			case size > maxHashedBytes:
				err = processor.Fatal("a stage reads more than %d bytes through an exchange: divide the job's input", maxHashedBytes)
			default:
				h.partitions = max(h.partitions, numberOf(b.keys[len(b.keys)-1])+1)
			}
		})
	}
	if err != nil {
		return nil, err
	}
	for i, in := range inputs {
		h.reads = append(h.reads, newHistogram(indexes[i], h.partitions))
		if in.Read.GetMaySplit() {
			h.maySplit = append(h.maySplit, i)
		}
	}
	h.dominant, h.sum = h.findDominant(), newHistogram(nil, h.partitions)
	for p := range h.partitions + 1 {
		h.sum[p+1] = h.sum[p]
		if !slices.Contains(h.dominant, p) {
			h.sum[p+1] += h.weight(p)
		}
	}
	return h, nil
}

// weight returns a partition's weight, summed over all inputs.
func (h *hashes) weight(partition int64) (sum int64) {
	for _, read := range h.reads {
		sum += read.weight(partition)
	}
	return sum
}

// findDominant returns the dominant partitions, which all batches share. One candidate is the partition of NULL
// keys. If an input may be split, its largest other partition is a candidate too.
func (h *hashes) findDominant() (partitions []int64) {
	for i, read := range h.reads {
		least := read.total() / dominantShare
		if len(h.maySplit) > 0 && read.weight(nullPartition) > least {
			partitions = append(partitions, nullPartition)
		}
		var largest, weight int64
		for p := int64(nullPartition + 1); p < h.partitions; p++ {
			if read.weight(p) > weight {
				largest = p
				weight = read.weight(p)
			}
		}
		if slices.Contains(h.maySplit, i) && weight > least && h.weight(largest)-weight < weight/repeatedShare {
			partitions = append(partitions, largest)
		}
	}
	slices.Sort(partitions)
	return slices.Compact(partitions)
}

func (h *hashes) divide(read int, s Share) (sections []section) {
	own := h.reads[read]
	// Return an empty section even if there are no records, so that the share still counts its part of the
	// outputs' bytes.
	if own.total() == 0 {
		return []section{{place: s}}
	}
	add := func(low, high bound) {
		place := Share{own[numberOf(low.key)] + low.into, own[numberOf(high.key)] + high.into, own.total()}
		sections = append(sections, section{keyRange{low, high}, place})
	}
	low, _ := h.cut(read, portion(h.sum.total(), s.From, s.Partitions))
	_, high := h.cut(read, portion(h.sum.total(), s.To, s.Partitions))
	for _, p := range h.dominant {
		before := bound{key: numberKey(p)}
		after := bound{key: numberKey(p + 1)}
		if numberOf(low.key) <= p && p < numberOf(high.key) { // cut the dominant partition out of the share's range
			add(low, before)
			low = after
		}
		if h.repeats(read, p) {
			add(before, after)
		} else {
			add(
				bound{before.key, portion(own.weight(p), s.From, s.Partitions)},
				bound{before.key, portion(own.weight(p), s.To, s.Partitions)},
			)
		}
	}
	add(low, high)
	return sections
}

// cut returns where to cut one input, at the point where all inputs together reach the given weight. The share
// after the cut starts at begin, and the share before it stops at end. These two bounds differ if the cut splits a
// partition, and both shares need all of this input's records in that partition.
func (h *hashes) cut(read int, weight int64) (begin, end bound) {
	p := int64(sort.Search(int(h.partitions), func(p int) bool { return h.sum[p+1] > weight }))
	before := bound{key: numberKey(p)}
	after := bound{key: numberKey(p + 1)}
	into := weight - h.sum[p]
	whole := h.sum.weight(p)
	switch splits := h.splits(p); {
	case into == 0, !splits && into <= whole/2:
		return before, before
	case !splits:
		return after, after
	case h.repeats(read, p):
		return before, after
	}
	inside := bound{before.key, portion(h.reads[read].weight(p), into, whole)}
	return inside, inside
}

// divided returns the input whose records are divided among batches when a partition is split. It chooses the
// input with the most weight in the partition, among the inputs that may be split.
func (h *hashes) divided(partition int64) int {
	return slices.MaxFunc(h.maySplit, func(a, b int) int { return cmp.Compare(h.reads[a].weight(partition), h.reads[b].weight(partition)) })
}

// repeats reports whether an input's records in a split partition go to every batch that shares the partition,
// instead of being divided among those batches.
func (h *hashes) repeats(read int, partition int64) bool {
	return partition != nullPartition && read != h.divided(partition)
}

// splits reports whether a partition may be split, so that one batch's range ends in the middle of it.
func (h *hashes) splits(partition int64) bool {
	whole := h.weight(partition)
	if len(h.maySplit) == 0 || whole <= h.sum.total()/heavyShare {
		return false
	}
	largest := h.reads[h.divided(partition)].weight(partition)
	return partition == nullPartition || largest > (whole-largest)/maxRepeated
}
