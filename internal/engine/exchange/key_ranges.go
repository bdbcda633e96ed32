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

// This file decides which records of a shuffle each reading batch gets. The batches never communicate, so each computes
// the same division from the outputs' indexes, in integer arithmetic, and takes its own Share of it.
//
// For a sort, keyQuantiles cuts the key space at sampled keys. For a join or a grouping, the key is a partition number,
// and hashDivider cuts the sequence of partitions into ranges of equal weight (estimated size).
//
// A cut normally falls between two partitions, so that equal keys meet in one batch. However, one frequent key could
// then overload its batch, so a heavy partition of a join may be split: its rows from one input are divided among
// several batches, and its rows from the other inputs are replicated to all of them. For example, if one customer has
// half of all orders, each batch joins some of these orders with a copy of the customer's row. Rows with a NULL key
// match nothing, so they are divided in all inputs and never replicated.

// keyBound is a position among the records of one input. The records are ordered by key, then by output, then by row.
type keyBound struct {
	key []byte
	// weightIntoPartition says how far into its partition the bound lies: it is the weight (estimated size) of the
	// partition's records before the bound. It is 0 unless the bound splits the partition.
	weightIntoPartition int64
}

// rangeDivider divides the keyed inputs of a stage among the stage's batches.
type rangeDivider interface {
	// rangesForShare returns the ranges of records that a share gets from one input.
	rangesForShare(inputIndex int, s Share) []inputRange
}

// inputRange is a range of one input's records, together with the range's estimated position within that input.
type inputRange struct {
	keyRange
	position Share
}

// keyQuantiles are keys that divide the input into ranges of about equal size. Range p goes from element p to element
// p+1.
type keyQuantiles [][]byte

// maxSampledKeys limits the number of sampled keys from which quantiles are computed. It is prime, so that similar
// outputs are sampled at different keys.
const maxSampledKeys = 262_139

// newKeyQuantiles divides the outputs into n ranges, and returns the n+1 keys that bound them.
func newKeyQuantiles(indexes []outputIndex, n int64) keyQuantiles {
	type sample struct {
		key   []byte
		bytes int64
	}
	var samples []sample
	var totalBytes, seenBytes, sampledBytes int64
	for _, x := range indexes {
		x.forEachBlock(func(_ int64, b indexBlock) { totalBytes += b.uncompressedBytes })
	}

	// Each key of a block stands for an equal part of its bytes. Keep a key whenever the running sum passes a multiple
	// of the stride, and credit it with all bytes since the previous sample.
	stride := max(totalBytes/maxSampledKeys, 0) + 1
	for _, x := range indexes {
		x.forEachBlock(func(_ int64, b indexBlock) {
			for _, key := range b.sampledKeys {
				seenBytes += b.uncompressedBytes / int64(len(b.sampledKeys))
				if due := seenBytes - seenBytes%stride; due > sampledBytes {
					samples = append(samples, sample{key, due - sampledBytes})
					sampledBytes = due
				}
			}
		})
	}

	// Bound p is the first key at which the samples exceed p/n of the total.
	slices.SortFunc(samples, func(a, b sample) int { return bytes.Compare(a.key, b.key) })
	bounds := keyQuantiles{nil}
	cumulativeBytes := int64(0)
	for _, s := range samples {
		cumulativeBytes += s.bytes
		for p := int64(len(bounds)); p < n && scaleByFraction(sampledBytes, p, n) < cumulativeBytes; p++ {
			bounds = append(bounds, s.key)
		}
	}
	return append(bounds, slices.Repeat(keyQuantiles{keyAfterAll}, int(n)+1-len(bounds))...)
}

func (q keyQuantiles) rangesForShare(_ int, s Share) []inputRange {
	return []inputRange{{keyRange{keyBound{key: q[s.From]}, keyBound{key: q[s.To]}}, s}}
}

// scaleByFraction returns n * part / whole, limited to the range from 0 to n.
func scaleByFraction(n, part, whole int64) int64 {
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
	// weightPerByte is the weight of one byte. It is large so that a small block's weight can be spread over many
	// partitions in integer arithmetic.
	weightPerByte = 1 << 12
	// maxHashPartitionedBytes limits the total size of a stage's hash-partitioned inputs, so that their weights can't
	// overflow.
	maxHashPartitionedBytes = 1 << 50
	// A partition is worth splitting if it has more than 1/heavyPartitionDivisor of a stage's input.
	heavyPartitionDivisor = 4096
	// maxReplicationRatio limits the cost of splitting a partition among batches. The partition's records from one
	// input are divided among the batches, but its records from the other inputs go to all of them. These repeated
	// records may weigh at most maxReplicationRatio times as much as the divided records.
	maxReplicationRatio = 4
	// A partition is dominant if two conditions hold. It makes up more than 1/dominantPartitionDivisor of one input,
	// and its weight in all other inputs is less than 1/replicatedWeightDivisor of its weight in that input.
	dominantPartitionDivisor, replicatedWeightDivisor = 8, 64
	// nullKeyPartition is the partition that holds the rows whose join key is NULL.
	nullKeyPartition = 0
)

// encodePartitionKey returns the key of a partition number.
func encodePartitionKey(n int64) []byte { return binary.BigEndian.AppendUint32(nil, uint32(n)) }

func decodePartitionKey(key []byte) int64 { return int64(binary.BigEndian.Uint32(key)) }

func isInvalidPartitionKey(key []byte) bool {
	return len(key) != 4 || decodePartitionKey(key) >= jobspec.MaxPartitions
}

// estimatePartitionWeights estimates how much of a block falls into each partition, by calling add for each pair of
// adjacent keys in the block's index entry. Hashes are uniform, so the records between the two keys are spread evenly
// over the partitions from first to last, each of which gets the weight that is passed to add.
func (b indexBlock) estimatePartitionWeights(add func(first, last, weight int64)) {
	gaps := max(len(b.sampledKeys)-1, 1)
	for i := range gaps {
		first := decodePartitionKey(b.sampledKeys[i])
		last := decodePartitionKey(b.sampledKeys[min(i+1, len(b.sampledKeys)-1)])
		add(first, last, max(b.uncompressedBytes*weightPerByte/int64(gaps)/(last-first+1), 1))
	}
}

// partitionHistogram holds the cumulative weights (estimated sizes) of an input's partitions. Element p is the weight
// of all partitions before p, and the last element is the total.
type partitionHistogram []int64

func newPartitionHistogram(indexes []outputIndex, partitions int64) partitionHistogram {
	// Adding a weight to each partition of a range would be slow, so record only where it starts and stops applying.
	h := make(partitionHistogram, partitions+2)
	for _, x := range indexes {
		x.forEachBlock(func(_ int64, b indexBlock) {
			b.estimatePartitionWeights(func(first, last, weight int64) {
				h[first+1] += weight
				h[last+2] -= weight
			})
		})
	}

	// The first running sum gives each partition's weight, and the second makes the weights cumulative.
	var weight, sum int64
	for p, change := range h {
		weight += change
		sum += weight
		h[p] = sum
	}
	return h
}

func (h partitionHistogram) partitionWeight(partition int64) int64 {
	return h[partition+1] - h[partition]
}

func (h partitionHistogram) totalWeight() int64 { return h[len(h)-1] }

// hashDivider divides all hash-partitioned inputs of a stage at the same points, so that equal keys end up in the same
// batch. Each batch reads a range of partitions, and may share the first and the last of them with its neighbours.
// Each batch also reads a part of every dominant (very large) partition, because the rows of a frequent key may
// cost much more or less than other rows. Reading those parts takes extra requests, so only a few partitions are
// treated as dominant.
type hashDivider struct {
	partitionCount     int64
	inputHistograms    []partitionHistogram
	splittableInputs   []int              // the indexes of the inputs whose partitions may be split
	dominantPartitions []int64            // the dominant partitions, in ascending order
	combinedHistogram  partitionHistogram // the weights of all inputs together, without the dominant partitions
}

// newHashDivider returns the divider for hash-partitioned inputs, given the indexes of each input.
func newHashDivider(inputs []Input, indexes [][]outputIndex) (_ *hashDivider, err error) {
	// Validate the keys, and count the partitions.
	d := &hashDivider{}
	size := int64(0)
	for _, x := range slices.Concat(indexes...) {
		x.forEachBlock(func(_ int64, b indexBlock) {
			size += b.uncompressedBytes
			switch {
			case slices.ContainsFunc(b.sampledKeys, isInvalidPartitionKey):
				err = processor.Fatal("the plan is invalid: a stage reads partitions, but a key of its input is not a partition number")
			case size > maxHashPartitionedBytes:
				err = processor.Fatal("a stage reads more than %d bytes through an exchange: divide the job's input", maxHashPartitionedBytes)
			default:
				d.partitionCount = max(d.partitionCount, decodePartitionKey(b.sampledKeys[len(b.sampledKeys)-1])+1)
			}
		})
	}
	if err != nil {
		return nil, err
	}

	for i, in := range inputs {
		d.inputHistograms = append(d.inputHistograms, newPartitionHistogram(indexes[i], d.partitionCount))
		if in.Read.GetMaySplit() {
			d.splittableInputs = append(d.splittableInputs, i)
		}
	}

	d.dominantPartitions = d.findDominantPartitions()
	d.combinedHistogram = newPartitionHistogram(nil, d.partitionCount)
	for p := range d.partitionCount + 1 {
		d.combinedHistogram[p+1] = d.combinedHistogram[p]
		if !slices.Contains(d.dominantPartitions, p) {
			d.combinedHistogram[p+1] += d.partitionWeight(p)
		}
	}
	return d, nil
}

// partitionWeight returns a partition's weight, summed over all inputs.
func (d *hashDivider) partitionWeight(partition int64) (sum int64) {
	for _, histogram := range d.inputHistograms {
		sum += histogram.partitionWeight(partition)
	}
	return sum
}

// findDominantPartitions returns the dominant partitions, which all batches share. One candidate is the partition of
// NULL keys. If an input may be split, its largest other partition is a candidate too.
func (d *hashDivider) findDominantPartitions() (partitions []int64) {
	for i, histogram := range d.inputHistograms {
		minWeight := histogram.totalWeight() / dominantPartitionDivisor
		if len(d.splittableInputs) > 0 && histogram.partitionWeight(nullKeyPartition) > minWeight {
			partitions = append(partitions, nullKeyPartition)
		}

		var largest, weight int64
		for p := int64(nullKeyPartition + 1); p < d.partitionCount; p++ {
			if histogram.partitionWeight(p) > weight {
				largest = p
				weight = histogram.partitionWeight(p)
			}
		}
		otherInputsWeight := d.partitionWeight(largest) - weight
		isCheapToReplicate := otherInputsWeight < weight/replicatedWeightDivisor
		if slices.Contains(d.splittableInputs, i) && weight > minWeight && isCheapToReplicate {
			partitions = append(partitions, largest)
		}
	}
	slices.Sort(partitions)
	return slices.Compact(partitions)
}

// rangesForShare returns the share's contiguous range of partitions, from which the dominant partitions are cut out,
// and its portion of each dominant partition.
func (d *hashDivider) rangesForShare(inputIndex int, s Share) (ranges []inputRange) {
	histogram := d.inputHistograms[inputIndex]
	// Return an empty range even if there are no records, so that the share still counts its part of the
	// outputs' bytes.
	if histogram.totalWeight() == 0 {
		return []inputRange{{position: s}}
	}

	add := func(low, high keyBound) {
		from := histogram[decodePartitionKey(low.key)] + low.weightIntoPartition
		to := histogram[decodePartitionKey(high.key)] + high.weightIntoPartition
		ranges = append(ranges, inputRange{keyRange{low, high}, Share{from, to, histogram.totalWeight()}})
	}

	low, _ := d.boundsAtWeight(inputIndex, scaleByFraction(d.combinedHistogram.totalWeight(), s.From, s.Partitions))
	_, high := d.boundsAtWeight(inputIndex, scaleByFraction(d.combinedHistogram.totalWeight(), s.To, s.Partitions))
	for _, p := range d.dominantPartitions {
		before := keyBound{key: encodePartitionKey(p)}
		after := keyBound{key: encodePartitionKey(p + 1)}
		if decodePartitionKey(low.key) <= p && p < decodePartitionKey(high.key) { // cut the dominant partition out of the share's range
			add(low, before)
			low = after
		}
		if d.isInputReplicated(inputIndex, p) {
			add(before, after)
		} else {
			add(
				keyBound{before.key, scaleByFraction(histogram.partitionWeight(p), s.From, s.Partitions)},
				keyBound{before.key, scaleByFraction(histogram.partitionWeight(p), s.To, s.Partitions)},
			)
		}
	}
	add(low, high)
	return ranges
}

// boundsAtWeight returns where to cut one input, at the point where all inputs together reach the given weight. The
// share after the cut starts at begin, and the share before it stops at end. These two bounds differ if the cut splits
// a partition, and both shares need all of this input's records in that partition.
func (d *hashDivider) boundsAtWeight(inputIndex int, weight int64) (begin, end keyBound) {
	p := int64(sort.Search(int(d.partitionCount), func(p int) bool { return d.combinedHistogram[p+1] > weight }))
	before := keyBound{key: encodePartitionKey(p)}
	after := keyBound{key: encodePartitionKey(p + 1)}
	weightIntoPartition := weight - d.combinedHistogram[p]
	partitionWeight := d.combinedHistogram.partitionWeight(p)

	// If the partition can't be split, move the cut to its nearer end.
	switch canSplit := d.canSplitPartition(p); {
	case weightIntoPartition == 0, !canSplit && weightIntoPartition <= partitionWeight/2:
		return before, before
	case !canSplit:
		return after, after
	case d.isInputReplicated(inputIndex, p):
		return before, after
	}
	inside := keyBound{before.key, scaleByFraction(d.inputHistograms[inputIndex].partitionWeight(p), weightIntoPartition, partitionWeight)}
	return inside, inside
}

// chooseInputToSplit returns the input whose records are divided among batches when a partition is split. It chooses
// the input with the most weight in the partition, among the inputs that may be split.
func (d *hashDivider) chooseInputToSplit(partition int64) int {
	return slices.MaxFunc(d.splittableInputs, func(a, b int) int {
		return cmp.Compare(d.inputHistograms[a].partitionWeight(partition), d.inputHistograms[b].partitionWeight(partition))
	})
}

// isInputReplicated reports whether an input's records in a split partition go to every batch that shares the
// partition, instead of being divided among those batches.
func (d *hashDivider) isInputReplicated(inputIndex int, partition int64) bool {
	return partition != nullKeyPartition && inputIndex != d.chooseInputToSplit(partition)
}

// canSplitPartition reports whether a partition may be split, so that one batch's range ends in the middle of it. The
// partition must be heavy, and the records to replicate must not outweigh the divided ones by too much.
func (d *hashDivider) canSplitPartition(partition int64) bool {
	whole := d.partitionWeight(partition)
	if len(d.splittableInputs) == 0 || whole <= d.combinedHistogram.totalWeight()/heavyPartitionDivisor {
		return false
	}
	dividedWeight := d.inputHistograms[d.chooseInputToSplit(partition)].partitionWeight(partition)
	return partition == nullKeyPartition || dividedWeight > (whole-dividedWeight)/maxReplicationRatio
}
