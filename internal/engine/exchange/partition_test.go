package exchange

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
)

func unsortedRows() []row {
	random := rand.New(rand.NewPCG(1, 2))
	rows := make([]row, 20_000)
	for i := range rows {
		rows[i] = row{value: fmt.Sprint(i), key: string(encodePartitionKey(random.Int64N(300)))}
	}
	return rows
}

func writeUnsorted(w *Writer, rows []row) (*workpb.Output, error) {
	defer w.Abandon()
	for some := range slices.Chunk(rows, 3_000) {
		if err := w.WriteRecords(keyedBatch(byHash, some...)); err != nil {
			return nil, err
		}
	}
	return w.Finish()
}

// newSortingWriter returns a writer that must leave no temporary files.
func newSortingWriter(t *testing.T, in store.Store, limits SortLimits) *Writer {
	limits.TempDir = t.TempDir()
	t.Cleanup(func() {
		if left, err := os.ReadDir(limits.TempDir); err != nil || len(left) > 0 {
			t.Errorf("the temporary files %v are left (%v)", left, err)
		}
	})
	w := NewWriter(t.Context(), in, "output", keyed)
	w.EnablePartitionSort(limits)
	return w
}

func TestPartitionSort_IsStable(t *testing.T) {
	rows := unsortedRows()
	sorted := slices.SortedStableFunc(slices.Values(rows), func(a, b row) int { return strings.Compare(a.key, b.key) })
	for _, limit := range []int64{1, 100 << 10, MaxSortBytes} {
		in := store.NewMemory()
		o, err := writeUnsorted(newSortingWriter(t, in, SortLimits{MemoryBytes: limit}), rows)
		if err != nil {
			t.Fatal(err)
		}
		got, err := readShare(t.Context(), &Reader{}, in, byHash, []*workpb.Output{o}, Share{To: 1, Partitions: 1})
		if err != nil || !slices.Equal(got, valuesOf(sorted, func(row) bool { return true })) {
			t.Errorf("with %d bytes of memory, %d rows came in another order: %v", limit, len(got), err)
		}
	}
}

func TestPartitionSort_StaysWithinMemoryLimit(t *testing.T) {
	const limit = 200 << 10
	enum := &arrow.DictionaryType{IndexType: arrow.PrimitiveTypes.Uint8, ValueType: arrow.BinaryTypes.String}
	for _, kind := range []arrow.DataType{arrow.BinaryTypes.String, enum} {
		allocator := memory.NewCheckedAllocator(memory.DefaultAllocator)
		schema := arrow.NewSchema([]arrow.Field{{Name: "value", Type: kind}, {Name: "key", Type: arrow.PrimitiveTypes.Uint32}}, nil)
		w := newSortingWriter(t, store.NewMemory(), SortLimits{MemoryBytes: limit})
		for key := range 60 {
			text := fmt.Sprintf(`[{"value": %q, "key": %d}]`, strings.Repeat("v", 16_000), key%7)
			batch, _, err := array.RecordFromJSON(allocator, schema, strings.NewReader(text))
			if err != nil {
				t.Fatal(err)
			}
			err = w.WriteRecords(batch)
			batch.Release()
			if err != nil || allocator.CurrentAlloc() > limit {
				t.Fatalf("%v: %d bytes are held (%v)", kind, allocator.CurrentAlloc(), err)
			}
		}
		finish(t, w)
		allocator.AssertSize(t, 0)
	}
}

func TestPartitionSort_LimitsTemporaryFiles(t *testing.T) {
	w := newSortingWriter(t, store.NewMemory(), SortLimits{MemoryBytes: 100 << 10, MaxTempBytes: 200 << 10})
	if _, err := writeUnsorted(w, unsortedRows()); err == nil || !strings.Contains(err.Error(), "--temp-bytes") {
		t.Errorf("got %v", err)
	}
}

// fillingStore is a store whose disk is full when the second run is written.
type fillingStore struct{ store.Store }

func (s fillingStore) Create(ctx context.Context, name string, content io.Reader) error {
	if name == "run-1" {
		return store.FullError{Reason: "full"}
	}
	return s.Store.Create(ctx, name, content)
}

func TestPartitionSort_AttributesFullDiskToWorker(t *testing.T) {
	// With the larger limit, it is Finish that writes the second run.
	for _, limit := range []int64{100 << 10, 200 << 10} {
		w := newSortingWriter(t, store.NewMemory(), SortLimits{MemoryBytes: limit})
		if err := w.sorter.openSpillStore(); err != nil {
			t.Fatal(err)
		}
		w.sorter.spillStore = fillingStore{w.sorter.spillStore}
		_, err := writeUnsorted(w, unsortedRows())
		if _, blamesStore := errors.AsType[store.FullError](err); blamesStore || !errors.Is(err, syscall.ENOSPC) {
			t.Errorf("with %d bytes of memory: got %v", limit, err)
		}
	}
}

func TestColumnCopier_CopiesSlicesWithNulls(t *testing.T) {
	const numbers = `[1, null, 3, 4]`
	for kind, values := range map[arrow.DataType]string{
		arrow.PrimitiveTypes.Int8: numbers, arrow.PrimitiveTypes.Int16: numbers, arrow.PrimitiveTypes.Float32: numbers,
		arrow.PrimitiveTypes.Int64: numbers, &arrow.Decimal128Type{Precision: 38}: numbers,
		arrow.BinaryTypes.String:                `["a", null, "", "bc"]`,
		arrow.FixedWidthTypes.Boolean:           `[true, null, false, true]`,
		arrow.ListOf(arrow.PrimitiveTypes.Int8): `[[1], null, [], [2, null]]`,
	} {
		want, _, err := array.FromJSON(memory.DefaultAllocator, kind, strings.NewReader(values))
		if err != nil {
			t.Fatal(err)
		}
		whole := array.NewRecordBatch(arrow.NewSchema([]arrow.Field{{Name: "v", Type: kind}}, nil), []arrow.Array{want}, 4)
		data, err := newColumnCopier([]arrow.RecordBatch{whole.NewSlice(1, 4), whole}, 0)([]rowRef{duckdbVectorRows, 0, duckdbVectorRows + 2, 2})
		if err != nil {
			t.Fatal(err)
		}
		if got := array.MakeFromData(data); !array.Equal(got, want) {
			t.Errorf("got %v, want %v", got, want)
		}
	}
}
