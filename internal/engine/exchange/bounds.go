package exchange

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"math/bits"
	"slices"
	"sort"

	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/jobspec"
)

// Every batch of a stage computes the bounds of its share from the same indexes. All arithmetic is in integers,
// so that all machines agree.

// bound is a place in the records of a read, when they are ordered by key, and then by output and row.
type bound struct {
	key []byte
	// into is the weight of a partition's records before the bound; 0 unless the bound splits the partition.
	into int64
}

// divider divides the keyed reads of a stage.
type divider interface {
	// divide returns a share's records of one read, in at least one section.
	divide(read int, s Share) []section
}

// section is a range of a read's records, with its estimated place among all of them.
type section struct {
	keyRange
	place Share
}

// quantiles are the bounds of ranges of about equal size. Position p has the keys from bound p to bound p+1.
type quantiles [][]byte

// maxSamples limits the keys from which quantiles come. It is prime, so that similar outputs give different keys.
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
					samples, total = append(samples, sample{key, due - total}), due
				}
			}
		})
	}
	slices.SortFunc(samples, func(a, b sample) int { return bytes.Compare(a.key, b.key) })
	bounds, passed := quantiles{nil}, int64(0)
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
	// byteWeight is the weight of a byte. It lets a small block spread over many partitions.
	byteWeight = 1 << 12
	// maxHashedBytes limits the hashed reads of a stage, so that their weights can't overflow.
	maxHashedBytes = 1 << 50
	// A partition is worth splitting if it has more than 1/heavyShare of a stage's input.
	heavyShare = 4096
	// maxRepeated is how many times larger than its divided read a partition's repeated reads may be.
	maxRepeated = 4
	// A partition is dominant if it has 1/dominantShare of its divided read, and its repeated reads have less
	// than 1/repeatedShare of it.
	dominantShare, repeatedShare = 8, 64
	// nullPartition has the NULL keys of a join.
	nullPartition = 0
)

// numberKey returns the key of a partition number.
func numberKey(n int64) []byte { return binary.BigEndian.AppendUint32(nil, uint32(n)) }

func numberOf(key []byte) int64 { return int64(binary.BigEndian.Uint32(key)) }

func notNumber(key []byte) bool { return len(key) != 4 || numberOf(key) >= jobspec.MaxPartitions }

// weigh estimates a block's weight in each partition. Hashes are uniform, so the records between two of its
// keys add the same weight to all partitions from first to last.
func (b block) weigh(add func(first, last, weight int64)) {
	gaps := max(len(b.keys)-1, 1)
	for i := range gaps {
		first, last := numberOf(b.keys[i]), numberOf(b.keys[min(i+1, len(b.keys)-1)])
		add(first, last, max(b.size*byteWeight/int64(gaps)/(last-first+1), 1))
	}
}

// histogram has the weight of a read before each partition, and then its total.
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

// hashes divides the hashed reads of a stage together, so that equal keys meet. A share is a range of partitions,
// whose first and last may be split. It also has a part of each dominant partition, because the rows of a frequent
// key may cost much more or less than others. That takes further reads, so only a few partitions are dominant.
type hashes struct {
	partitions int64
	reads      []histogram
	maySplit   []int     // indexes of reads
	dominant   []int64   // ascending
	sum        histogram // of all reads, without the dominant partitions
}

// newHashes takes the indexes of each input.
func newHashes(inputs []Input, indexes [][]index) (_ *hashes, err error) {
	h, size := &hashes{}, int64(0)
	for _, x := range slices.Concat(indexes...) {
		x.each(func(_ int64, b block) {
			switch size += b.size; {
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
		if h.reads = append(h.reads, newHistogram(indexes[i], h.partitions)); in.Read.GetMaySplit() {
			h.maySplit = append(h.maySplit, i)
		}
	}
	h.dominant, h.sum = h.findDominant(), newHistogram(nil, h.partitions)
	for p := range h.partitions + 1 {
		if h.sum[p+1] = h.sum[p]; !slices.Contains(h.dominant, p) {
			h.sum[p+1] += h.weight(p)
		}
	}
	return h, nil
}

// weight returns a partition's weight in all reads.
func (h *hashes) weight(partition int64) (sum int64) {
	for _, read := range h.reads {
		sum += read.weight(partition)
	}
	return sum
}

// findDominant considers the NULL keys, and the largest other partition of each read that may be split.
func (h *hashes) findDominant() (partitions []int64) {
	for i, read := range h.reads {
		least := read.total() / dominantShare
		if len(h.maySplit) > 0 && read.weight(nullPartition) > least {
			partitions = append(partitions, nullPartition)
		}
		var largest, weight int64
		for p := int64(nullPartition + 1); p < h.partitions; p++ {
			if read.weight(p) > weight {
				largest, weight = p, read.weight(p)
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
	if own.total() == 0 { // outputs without records still have bytes
		return []section{{place: s}}
	}
	add := func(low, high bound) {
		place := Share{own[numberOf(low.key)] + low.into, own[numberOf(high.key)] + high.into, own.total()}
		sections = append(sections, section{keyRange{low, high}, place})
	}
	low, _ := h.cut(read, portion(h.sum.total(), s.From, s.Partitions))
	_, high := h.cut(read, portion(h.sum.total(), s.To, s.Partitions))
	for _, p := range h.dominant {
		before, after := bound{key: numberKey(p)}, bound{key: numberKey(p + 1)}
		if numberOf(low.key) <= p && p < numberOf(high.key) { // the range leaves it out
			add(low, before)
			low = after
		}
		if h.repeats(read, p) {
			add(before, after)
		} else {
			add(bound{before.key, portion(own.weight(p), s.From, s.Partitions)}, bound{before.key, portion(own.weight(p), s.To, s.Partitions)})
		}
	}
	add(low, high)
	return sections
}

// cut cuts a read where all reads together reach a weight. The later share begins at begin, and the earlier
// share ends at end. They overlap if the read repeats a partition that another read divides.
func (h *hashes) cut(read int, weight int64) (begin, end bound) {
	p := int64(sort.Search(int(h.partitions), func(p int) bool { return h.sum[p+1] > weight }))
	before, after := bound{key: numberKey(p)}, bound{key: numberKey(p + 1)}
	into, whole := weight-h.sum[p], h.sum.weight(p)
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

// divided returns the read that divides a split partition: the largest that allows it.
func (h *hashes) divided(partition int64) int {
	return slices.MaxFunc(h.maySplit, func(a, b int) int { return cmp.Compare(h.reads[a].weight(partition), h.reads[b].weight(partition)) })
}

// repeats reports whether all shares of a split partition need a read's records in it.
func (h *hashes) repeats(read int, partition int64) bool {
	return partition != nullPartition && read != h.divided(partition)
}

// splits reports whether a range may end inside a partition.
func (h *hashes) splits(partition int64) bool {
	whole := h.weight(partition)
	if len(h.maySplit) == 0 || whole <= h.sum.total()/heavyShare {
		return false
	}
	largest := h.reads[h.divided(partition)].weight(partition)
	return partition == nullPartition || largest > (whole-largest)/maxRepeated
}
