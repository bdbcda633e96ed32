package exchange

import (
	"bytes"
	"context"
	"crypto/md5"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"

	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/tests/storetest"
)

const (
	keyed   = workpb.OutputKind_OUTPUT_KIND_KEYED
	byHash  = workpb.ReadMode_READ_MODE_HASH
	byRange = workpb.ReadMode_READ_MODE_RANGE
)

// row is a record with its key. For a hash exchange, the key is a partition number in four bytes.
type row struct{ value, key string }

// keyedBatch returns a record batch of the rows, with the columns value, word (a dictionary) and key.
func keyedBatch(mode workpb.ReadMode, rows ...row) arrow.RecordBatch {
	fields := []arrow.Field{
		{Name: "value", Type: arrow.BinaryTypes.String},
		{Name: "word", Type: &arrow.DictionaryType{IndexType: arrow.PrimitiveTypes.Uint8, ValueType: arrow.BinaryTypes.String}},
		{Name: "key", Type: arrow.BinaryTypes.Binary},
	}
	if mode == byHash {
		fields[2].Type = arrow.PrimitiveTypes.Uint32
	}
	b := array.NewRecordBuilder(memory.DefaultAllocator, arrow.NewSchema(fields, nil))
	for _, r := range rows {
		b.Field(0).(*array.StringBuilder).Append(r.value)
		_ = b.Field(1).AppendValueFromString("word")
		if mode == byHash {
			b.Field(2).(*array.Uint32Builder).Append(binary.BigEndian.Uint32([]byte(r.key)))
		} else {
			b.Field(2).(*array.BinaryBuilder).AppendString(r.key)
		}
	}
	return b.NewRecordBatch()
}

// writeRows makes a keyed output with frames of up to perFrame rows.
func writeRows(t *testing.T, in store.Store, name string, mode workpb.ReadMode, rows []row, perFrame int) *workpb.Output {
	t.Helper()
	w := NewWriter(t.Context(), in, name, keyed)
	for _, frame := range append([][]row{nil}, slices.Collect(slices.Chunk(rows, perFrame))...) {
		if err := w.WriteRecords(keyedBatch(mode, frame...)); err != nil {
			t.Fatal(err)
		}
	}
	return finish(t, w)
}

// readShare returns the values of a share.
func readShare(ctx context.Context, r *Reader, in store.Store, mode workpb.ReadMode, outputs []*workpb.Output, share Share) (values []string, _ error) {
	reads, err := r.Open(ctx, in, share, Input{&workpb.StageRead{Mode: mode}, outputs})
	if err != nil {
		return nil, err
	}
	return readValues(ctx, reads[0], outputs)
}

// readValues returns the values that a read yields for the given outputs.
func readValues(ctx context.Context, read processor.UpstreamInput, outputs []*workpb.Output) (values []string, _ error) {
	batches := 0
	for _, part := range read.Parts {
		for batch, err := range part.Records(ctx) {
			if err != nil {
				return nil, err
			}
			if batches++; batch.NumCols() != 2 {
				return nil, fmt.Errorf("the columns are %v", batch.Schema())
			}
			for i := range int(batch.NumRows()) {
				values = append(values, batch.Column(0).ValueStr(i))
			}
		}
	}
	if batches == 0 && len(outputs) > 0 {
		return nil, errors.New("no batch carries the columns")
	}
	return values, nil
}

// packNeighbours joins neighbouring inline outputs, as the coordinator does. Some packs become objects.
func packNeighbours(t *testing.T, in store.Store, random *rand.Rand, outputs []*workpb.Output) (packed []*workpb.Output) {
	for _, o := range outputs {
		if n := len(packed) - 1; n >= 0 && o.GetObject() == "" && packed[n].GetObject() == "" && random.IntN(4) > 0 {
			packed[n] = &workpb.Output{Kind: o.GetKind(), BatchCount: packed[n].GetBatchCount() + 1, Bytes: packed[n].GetBytes() + o.GetBytes(), InlineData: slices.Concat(packed[n].GetInlineData(), o.GetInlineData())}
		} else {
			packed = append(packed, o)
		}
	}
	for i, o := range packed {
		if name := fmt.Sprint("pack", random.Uint64()); o.GetBatchCount() > 1 && random.IntN(2) == 0 {
			if err := in.Create(t.Context(), name, bytes.NewReader(o.GetInlineData())); err != nil {
				t.Fatal(err)
			}
			packed[i] = &workpb.Output{Kind: o.GetKind(), BatchCount: o.GetBatchCount(), Bytes: o.GetBytes(), Object: name, ObjectBytes: int64(len(o.GetInlineData()))}
		}
	}
	return packed
}

// randomOutputs returns some outputs, and their rows in order.
func randomOutputs(t *testing.T, in store.Store, random *rand.Rand, mode workpb.ReadMode, partitions int64) (outputs []*workpb.Output, all []row) {
	long, sizes := 2*keyBytesAfterSharedPrefix, []int{0, 1, 5, 60, 400}
	if random.IntN(4) == 0 {
		long, sizes = maxKeyBytes, sizes[:3]
	}
	prefixes := []string{"", "", strings.Repeat("p", long-1), strings.Repeat("q", long), strings.Repeat("\xff", 2*long)}
	for i := range random.IntN(7) {
		rows := make([]row, sizes[random.IntN(len(sizes))])
		for j := range rows {
			rows[j] = row{fmt.Sprint(i, "-", j, strings.Repeat(" ", 200)), string(encodePartitionKey(random.Int64N(partitions)))}
			if mode == byRange {
				rows[j].key = prefixes[random.IntN(len(prefixes))] + fmt.Sprint(random.IntN(300))[random.IntN(2):]
			}
		}
		slices.SortFunc(rows, func(a, b row) int { return strings.Compare(a.key, b.key) })
		outputs, all = append(outputs, writeRows(t, in, fmt.Sprint(i), mode, rows, 10+random.IntN(50))), append(all, rows...)
	}
	return outputs, all
}

// The shares of an exchange together contain every row exactly once. Their key ranges are in ascending order, and
// within a share the rows are in the order of the outputs.
func TestShares_ContainEachRowExactlyOnce(t *testing.T) {
	for seed := range uint64(80) {
		random, in, mode := rand.New(rand.NewPCG(seed, 0)), store.NewMemory(), []workpb.ReadMode{byHash, byRange}[seed%2]
		partitions := []int64{1, 2, 7, 1000}[random.IntN(4)]
		outputs, all := randomOutputs(t, in, random, mode, partitions)
		left := slices.Clone(all)
		for from := int64(0); from < partitions; {
			share := Share{from, from + 1 + random.Int64N(partitions-from), partitions}
			got, err := readShare(t.Context(), &Reader{}, in, mode, packNeighbours(t, in, random, outputs), share)
			if err != nil {
				t.Fatal(seed, err)
			}
			// The share must have the smallest of the remaining keys.
			sorted := slices.SortedFunc(slices.Values(left), func(a, b row) int { return strings.Compare(a.key, b.key) })
			inShare := func(r row) bool { return len(got) > 0 && r.key <= sorted[min(len(got), len(sorted))-1].key }
			if want := valuesOf(left, inShare); !slices.Equal(got, want) {
				t.Fatalf("seed %d: %v has %d rows, want %d, or they differ", seed, share, len(got), len(want))
			}
			left, from = slices.DeleteFunc(left, inShare), share.To
		}
		got, err := readShare(t.Context(), &Reader{}, in, workpb.ReadMode_READ_MODE_ALL, packNeighbours(t, in, random, outputs), Share{})
		if len(left) > 0 || err != nil || !slices.Equal(got, valuesOf(all, func(row) bool { return true })) {
			t.Fatalf("seed %d: %d rows are in no share, and a whole read has %d of %d: %v", seed, len(left), len(got), len(all), err)
		}
	}
}

// When outputs without keys are read as a table, their rows come in order. An incomplete object causes an error.
func TestReader_PrefetchesTableRowsInOrder(t *testing.T) {
	in := store.NewMemory()
	var outputs []*workpb.Output
	var want []string
	for i := range 4 * maxConcurrentReads {
		w, value := NewWriter(t.Context(), in, fmt.Sprint(i), ofRecords), fmt.Sprintf("%*d", []int{1, 1, maxInlineBytes}[i%3], i)
		if err := w.WriteRecords(keyedBatch(byRange, row{value: value})); err != nil {
			t.Fatal(err)
		}
		outputs, want = append(outputs, finish(t, w)), append(want, value)
	}
	read := func(outputs []*workpb.Output) (got []string, _ error) {
		table, err := new(Reader).Open(t.Context(), in, Share{}, Input{&workpb.StageRead{Table: "t"}, outputs})
		if err != nil {
			t.Fatal(err)
		}
		for batch, err := range table[0].Parts[0].Records(t.Context()) {
			if err != nil {
				return nil, err
			}
			got = append(got, batch.Column(0).ValueStr(0))
		}
		return got, nil
	}
	if got, err := read(packNeighbours(t, in, rand.New(rand.NewPCG(1, 0)), outputs)); err != nil || !slices.Equal(got, want) {
		t.Errorf("got %d of %d rows, or others: %v", len(got), len(want), err)
	}
	for _, change := range []int64{1, -2} {
		outputs[5].ObjectBytes += change
		if _, err := read(outputs); !errors.Is(err, store.ErrDamaged) {
			t.Errorf("got %v", err)
		}
	}
}

func valuesOf(rows []row, keep func(row) bool) (values []string) {
	for _, r := range rows {
		if keep(r) {
			values = append(values, r.value)
		}
	}
	return values
}

// numberedRows returns n rows with distinct keys.
func numberedRows(n, valueBytes int) (rows []row) {
	for i := range n {
		rows = append(rows, row{fmt.Sprintf("%*d", valueBytes, i), fmt.Sprintf("%060d", i)})
	}
	return rows
}

// meteredStore counts the reads of a store, and their bytes.
type meteredStore struct {
	store.Store
	reads, bytes atomic.Int64
}

func (m *meteredStore) Read(ctx context.Context, name string, offset, length int64) (io.ReadCloser, error) {
	m.reads.Add(1)
	m.bytes.Add(length)
	return m.Store.Read(ctx, name, offset, length)
}

// Ranges have about equal sizes, and all batches together read an object about once.
func TestShares_KeyRangesHaveSimilarSizes(t *testing.T) {
	for _, c := range []struct{ rows, valueBytes, perFrame, partitions, slack, reads int }{
		{2, 1, 2048, 2, 0, 0},
		{3, 1, 2048, 7, 1, 0},
		{21, 1, 2048, 7, 0, 0},
		{1000, 1, 2048, 3, 40, 1 + 3},
		{3000, 1, 1, 7, 10, 1 + 7},        // blocks of several frames, and a long index
		{600, 10_000, 10, 2, 10, 1 + 2*2}, // large enough to take several reads from the store
	} {
		in, r := &meteredStore{Store: store.NewMemory()}, &Reader{}
		o := writeRows(t, in, "o", byRange, numberedRows(c.rows, c.valueBytes), c.perFrame)
		total := 0
		for p := range int64(c.partitions) {
			got, err := readShare(t.Context(), r, in, byRange, []*workpb.Output{o}, Share{p, p + 1, int64(c.partitions)})
			if off := len(got) - c.rows/c.partitions; err != nil || max(off, -off) > c.slack {
				t.Errorf("%+v: partition %d has %d rows: %v", c, p, len(got), err)
			}
			total += len(got)
		}
		if total != c.rows || in.reads.Load() != int64(c.reads) || c.perFrame < c.rows && in.bytes.Load() > o.GetObjectBytes()*5/4 {
			t.Errorf("%+v: %d rows come from %d reads of %d bytes, in an object of %d", c, total, in.reads.Load(), in.bytes.Load(), o.GetObjectBytes())
		}
	}
}

// Eight workers read the outputs of a small sort over a network. Together they transfer each output, including its
// index, only about once.
func TestShares_TransferRemoteOutputAboutOnce(t *testing.T) {
	const workers, rowCount, rowsPerFrame = 8, 30_000, 2048
	metered := &meteredStore{Store: store.NewMemory()}
	// This wrapper damages nothing here. It only makes the writer compress its frames, as it does for a bucket.
	distant := &storetest.CorruptingStore{Store: metered, IsRemote: true}
	rows := make([]row, rowCount)
	for i := range rows {
		hash := fmt.Sprintf("%x", md5.Sum(fmt.Append(nil, i)))
		rows[i] = row{value: hash, key: hash}
	}
	slices.SortFunc(rows, func(a, b row) int { return strings.Compare(a.key, b.key) })
	output := writeRows(t, distant, "sorted", byRange, rows, rowsPerFrame)

	// Each worker has its own Reader, so the workers share no cached index.
	rowsRead := 0
	for worker := range int64(workers) {
		share := Share{From: worker, To: worker + 1, Partitions: workers}
		values, err := readShare(t.Context(), &Reader{}, metered, byRange, []*workpb.Output{output}, share)
		if err != nil {
			t.Fatalf("worker %d cannot read its share: %v", worker, err)
		}
		rowsRead += len(values)
	}

	if rowsRead != rowCount {
		t.Errorf("the workers read %d rows in total, want %d because each row belongs to exactly one share", rowsRead, rowCount)
	}
	const maxStoredPercent, maxTransferredPercent = 40, 125
	raw, stored, transferred := output.GetBytes(), output.GetObjectBytes(), metered.bytes.Load()
	if stored > raw*maxStoredPercent/100 {
		t.Errorf("the object has %d bytes, want at most %d%% of the uncompressed %d because distant outputs are compressed",
			stored, maxStoredPercent, raw)
	}
	if transferred > stored*maxTransferredPercent/100 {
		t.Errorf("the workers transferred %d bytes, want at most %d%% of the object's %d because each needs only the index and its own share",
			transferred, maxTransferredPercent, stored)
	}
}

func TestWriter_RejectsInvalidOrUnsortedKeys(t *testing.T) {
	long := strings.Repeat("k", 2*maxKeyBytes)
	one, two := row{key: string(encodePartitionKey(1))}, row{key: string(encodePartitionKey(2))}
	columns := func(c ...arrow.Array) arrow.RecordBatch {
		var fields []arrow.Field
		for _, column := range c {
			fields = append(fields, arrow.Field{Type: column.DataType()})
		}
		return array.NewRecordBatch(arrow.NewSchema(fields, nil), c, 1)
	}
	null := array.MakeArrayOfNull(memory.DefaultAllocator, arrow.PrimitiveTypes.Uint32, 1)
	for _, c := range []struct {
		want    string
		batches []arrow.RecordBatch
	}{
		{"not sorted", []arrow.RecordBatch{keyedBatch(byHash, two, one)}},
		{"not sorted", []arrow.RecordBatch{keyedBatch(byHash, two), keyedBatch(byHash, one)}},
		{"not sorted", []arrow.RecordBatch{keyedBatch(byRange, row{key: "b"}, row{key: "a"})}},
		{"not sorted", []arrow.RecordBatch{keyedBatch(byRange, row{key: long + "b"}), keyedBatch(byRange, row{key: long + "a"})}},
		{"is NULL", []arrow.RecordBatch{columns(null, null)}},
		{"a column and a key", []arrow.RecordBatch{columns(null)}},
		{"not UINTEGER or BLOB", []arrow.RecordBatch{columns(null, array.NewNull(1))}},
	} {
		var err error
		w := NewWriter(t.Context(), nil, "o", keyed)
		for _, batch := range c.batches {
			err = w.WriteRecords(batch)
		}
		if _, fatal := errors.AsType[*processor.Failure](err); !fatal || !strings.Contains(err.Error(), c.want) {
			t.Errorf("got %v, want %q", err, c.want)
		}
	}
	outputs := []*workpb.Output{writeRows(t, nil, "o", byHash, []row{one, {key: string(encodePartitionKey(jobspec.MaxPartitions))}}, 1)}
	for _, share := range []Share{{0, 1, 2}, {0, 4, 3}, {-1, 1, 3}, {0, 1, jobspec.MaxPartitions + 1}} {
		if _, err := readShare(t.Context(), &Reader{}, nil, byHash, outputs, share); err == nil || !strings.Contains(err.Error(), "the plan is invalid") {
			t.Errorf("%v: %v", share, err)
		}
	}
}

// A damaged index causes an error. A forged index with a valid checksum causes no panic.
func TestDamage_DetectsTruncatedIndex(t *testing.T) {
	o := writeRows(t, nil, "o", byRange, []row{{"1", "a"}, {"2", "b"}, {"3", "c"}}, 2)
	read := func(data []byte) error {
		_, err := readShare(t.Context(), &Reader{}, nil, byRange, []*workpb.Output{{Kind: keyed, BatchCount: 1, InlineData: data}}, Share{1, 2, 2})
		return err
	}
	data := o.GetInlineData()
	for at := range data {
		if err := read(data[:at]); !errors.Is(err, store.ErrDamaged) {
			t.Fatalf("cut at %d: %v", at, err)
		}
		if err := read(data[at+1:]); !errors.Is(err, store.ErrDamaged) {
			t.Fatalf("without the first %d bytes: %v", at+1, err)
		}
		_ = read(forgeFrames(t, o, func(i int, frame []byte) []byte {
			const index = 4 // the index's frame follows the schema, the dictionary and two batches
			if i >= index && at < len(frame) {
				frame[at] ^= 0x81
			}
			return frame
		}))
	}
}
