package exchange

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/encoding/protowire"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// hashedInput writes hash-partitioned outputs. Each row's value consists of the row's key and a unique number.
func hashedInput(t *testing.T, in store.Store, name string, outputs, rows, perFrame int, partition func() int64) (input Input, values []string) {
	input.Read = &workpb.StageRead{Mode: byHash}
	for i := range outputs {
		list := make([]row, rows)
		for j := range list {
			key := string(encodePartitionKey(partition()))
			list[j] = row{fmt.Sprintf("%s%06d", key, len(values)), key}
			values = append(values, list[j].value)
		}
		slices.SortFunc(list, func(a, b row) int { return strings.Compare(a.key, b.key) })
		input.Outputs = append(input.Outputs, writeRows(t, in, fmt.Sprint(name, i), byHash, list, perFrame))
	}
	return input, values
}

// readSides returns the values that a share gets from each side of a join.
func readSides(t *testing.T, r *Reader, in store.Store, share Share, sides [2]Input) (values [2][]string) {
	t.Helper()
	reads, err := r.Open(t.Context(), in, share, sides[:]...)
	for i := 0; i < len(reads) && err == nil; i++ {
		values[i], err = readValues(t.Context(), reads[i], sides[i].Outputs)
	}
	if err != nil {
		t.Fatal(err)
	}
	return values
}

// For inner, left and full joins, the shares together produce each result row exactly once, no matter how the
// outputs are packed.
func TestShares_SplitPartitionsPreserveJoinResult(t *testing.T) {
	repeated := 0
	for seed := range uint64(90) {
		random, in, splittable := rand.New(rand.NewPCG(seed, 1)), store.NewMemory(), int(seed%3)
		join := func(answer map[[2]string]int, sides [2][]string) {
			for _, left := range sides[0] {
				matched := false
				for _, right := range sides[1] {
					if left[:4] == right[:4] && (splittable == 0 || decodePartitionKey([]byte(left)) != nullKeyPartition) {
						matched = true
						answer[[2]string{left, right}]++
					}
				}
				if !matched && splittable < 2 {
					answer[[2]string{left}]++
				}
			}
		}
		var sides [2]Input
		var all [2][]string
		for i := range sides {
			frequent, keys := []int64{nullKeyPartition, 1, 2, 400}[random.IntN(4)], []int64{3, 9, 900}[random.IntN(3)]
			sides[i], all[i] = hashedInput(t, in, fmt.Sprint(i), random.IntN(5), random.IntN(40), 3+random.IntN(30), func() int64 {
				return []int64{frequent, random.Int64N(keys)}[random.IntN(2)]
			})
			sides[i].Read.MaySplit = i < splittable
		}
		got, want, extra := map[[2]string]int{}, map[[2]string]int{}, -len(all[0])-len(all[1])
		for from, n := int64(0), []int64{2, 7, 1000}[random.IntN(3)]; from < n; {
			share, packed := Share{from, min(from+1+random.Int64N(n/3+1), n), n}, sides
			packed[seed%2].Outputs = packNeighbours(t, in, random, sides[seed%2].Outputs)
			values := readSides(t, &Reader{}, in, share, packed)
			join(got, values)
			from, extra = share.To, extra+len(values[0])+len(values[1])
		}
		if join(want, all); !maps.Equal(got, want) || splittable == 0 && extra != 0 {
			t.Fatalf("seed %d: the answer has %d rows of %d, or others; %d rows were repeated", seed, len(got), len(want), extra)
		}
		repeated += extra
	}
	if repeated == 0 {
		t.Error("no partition was split")
	}
}

// Shares have equal sizes even if half of all rows have the same key. Each share reads only its own part of those
// rows.
func TestShares_SplitFrequentKeysEvenly(t *testing.T) {
	longtest.Skip(t)
	const shares, none = 16, -1
	for _, frequent := range [][2]int64{{none, none}, {nullKeyPartition, nullKeyPartition}, {9000, none}, {none, 9000}, {77, 9000}} {
		random, in, r := rand.New(rand.NewPCG(1, 1)), &meteredStore{Store: store.NewMemory()}, &Reader{}
		var sides [2]Input
		var stored int64
		for i, key := range frequent {
			sides[i], _ = hashedInput(t, in, fmt.Sprint(i), 2, 15_000, 256, func() int64 {
				if key != none && random.IntN(2) == 0 {
					return key
				}
				return 1 + random.Int64N(1<<14)
			})
			sides[i].Read.MaySplit = true
			stored += storedSize(sides[i].Outputs[0]) + storedSize(sides[i].Outputs[1])
		}
		var rows []int
		for p := range int64(shares) {
			values := readSides(t, r, in, Share{p, p + 1, shares}, sides)
			rows = append(rows, len(values[0])+len(values[1]))
		}
		if slices.Max(rows) > 60_000/shares*5/4 || in.bytes.Load() > stored*2 {
			t.Errorf("%v: the shares have %v rows, and read %d bytes of %d", frequent, rows, in.bytes.Load(), stored)
		}
	}
}

// Keys with long common prefixes are divided evenly among the shares. The index doesn't store the long endings of
// keys.
func TestShares_DivideLongKeysEvenly(t *testing.T) {
	for _, c := range []struct{ prefix, tail int }{{64, 0}, {5000, 0}, {100, 5000}} {
		in, rows := store.NewMemory(), make([]row, 200)
		for i := range rows {
			rows[i].key = fmt.Sprintf("%d%*d%*s", i/100, c.prefix+3, i, c.tail, "")
		}
		o := writeRows(t, in, "o", byRange, rows, 25)
		for p := range int64(4) {
			if got, err := readShare(t.Context(), &Reader{}, in, byRange, []*workpb.Output{o}, Share{p, p + 1, 4}); err != nil || len(got) < 45 || len(got) > 55 {
				t.Errorf("%+v: share %d has %d rows: %v", c, p, len(got), err)
			}
		}
		if x, err := loadIndex(t.Context(), in, o); err != nil || len(x[0].encodedBlocks) > len(rows)*(c.prefix+2*keyBytesAfterSharedPrefix) {
			t.Errorf("%+v: the index is too long: %v", c, err)
		}
	}
}

func TestIndex_TruncatesKeysToFitSizeLimit(t *testing.T) {
	x, key := &indexBuilder{}, make([]byte, maxKeyBytes)
	for range maxIndexBytes / maxKeyBytes {
		x.blocks = append(x.blocks, indexBlock{sampledKeys: [][]byte{key}})
	}
	if x.shortenKeys(); len(x.blocks[0].sampledKeys[0]) != maxKeyBytes/2 {
		t.Errorf("a key has %d bytes", len(x.blocks[0].sampledKeys[0]))
	}
}

// Thousands of shares have equal sizes, even in a difficult case: all outputs have the same block boundaries, and
// there are too many keys to sample them all.
func TestShares_StayEvenWithThousandsOfShares(t *testing.T) {
	longtest.Skip(t)
	const outputs, blocks, keys, shares = 128, 4096, 1 << 14, 2000
	x := outputIndex{endOffset: blocks * 100}
	for i := range int64(blocks) {
		x.encodedBlocks = append(protowire.AppendVarint(append(x.encodedBlocks, 100), 1<<20), 2)
		x.encodedBlocks = protowire.AppendBytes(protowire.AppendBytes(x.encodedBlocks, encodePartitionKey(i*keys/blocks)), encodePartitionKey((i+1)*keys/blocks-1))
	}
	indexes := slices.Repeat([]outputIndex{x}, outputs)
	hashed, err := newHashDivider([]Input{{}}, [][]outputIndex{indexes})
	if err != nil {
		t.Fatal(err)
	}
	for _, d := range []rangeDivider{hashed, newKeyQuantiles(indexes, shares)} {
		for p := int64(1); p < shares-1; p++ {
			k := d.rangesForShare(0, Share{p, p + 1, shares})[0]
			if n := decodePartitionKey(k.high.key) - decodePartitionKey(k.low.key); n > 2*keys/shares {
				t.Fatalf("%T: share %d has %d keys", d, p, n)
			}
		}
	}
}
