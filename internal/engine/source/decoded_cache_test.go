package source

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// newCachedAndPlainReaders writes a file, and returns two readers for it. The first one has a cache that is smaller than
// a megabyte, so that it must evict chunks.
func newCachedAndPlainReaders(t *testing.T, name, content string) (cached, plain *Reader, f *workpb.Fragment) {
	t.Helper()
	src := fileSource(writeFile(t, filepath.Join(t.TempDir(), name), content))
	if strings.Contains(name, ".csv") {
		src.Csv = &pb.Csv{Header: new(true)}
	}
	fragments, s := mustListAndSniff(t, src)
	plain = newTestReader(src, s)
	cache := NewDecodedCache(1, 0)
	cache.maxBytes = 4 * textChunkBytes
	return plain.WithDecodedCache(cache, "test"), plain, fragments[0]
}

// describeRecords returns the records [from, to) of a file with their offsets.
func describeRecords(ctx context.Context, r *Reader, f *workpb.Fragment, from, to int64) (string, error) {
	var text strings.Builder
	err := r.Each(ctx, []*workpb.Split{{Source: f, From: from, To: to}}, 1000, func(record Record) error {
		fmt.Fprintf(&text, "%d %s\n", record.Offset, record.Prefix)
		return nil
	})
	return text.String(), err
}

func TestDecodedCache_ReadsSameRecordsAsPlainReader(t *testing.T) {
	const records = 20_000
	exactChunks := strings.Repeat("0123456789abcde\n", 2*textChunkBytes/16)
	files := map[string]string{
		"exact.txt.gz":  gzipped(exactChunks),
		"quoted.csv.gz": gzipped("\ufeffa,b\n" + strings.ReplaceAll("\""+randomCSVLines(records)+"\",0\n", "\n", "\nx\",1\r\n\"")),
		"a.parquet":     parquetWithRows(t, records),
	}
	for extension, compress := range compressorByExtension {
		files["a.csv"+extension] = string(compress("a,b\n" + randomCSVLines(records)))
	}

	for name, content := range files {
		t.Run(name, func(t *testing.T) {
			cached, plain, f := newCachedAndPlainReaders(t, name, content)
			if f.GetUnit().IsBytes() {
				f.Numbered, f.Extent = true, records+1000 // an estimate, so some splits lie beyond the end
			}
			var readers sync.WaitGroup
			for seed := range uint64(4) {
				readers.Go(func() {
					random := rand.New(rand.NewPCG(seed, 0))
					for range 6 {
						from := random.Int64N(f.Extent)
						to := min(from+1+random.Int64N(1<<random.IntN(14)), f.Extent)
						want, wantErr := describeRecords(t.Context(), plain, f, from, to)
						if got, err := describeRecords(t.Context(), cached, f, from, to); got != want || err != nil || wantErr != nil {
							t.Errorf("records %d to %d: got %d bytes and %v, want %d bytes and %v", from, to, len(got), err, len(want), wantErr)
						}
					}
				})
			}
			readers.Wait()

			cache := cached.decodedCache
			if cache.chunkBytes > cache.maxBytes || len(cache.textDecoders) > cache.maxDecoders {
				t.Errorf("the cache has %d bytes and %d decoders", cache.chunkBytes, len(cache.textDecoders))
			}
			cache.EvictJob(0)
			if cache.chunkBytes != 0 || len(cache.chunks)+len(cache.textDecoders)+len(cache.recordStarts) > 0 {
				t.Errorf("the job has left %d chunks and %d decoders", len(cache.chunks), len(cache.textDecoders))
			}
		})
	}
}

func TestDecodedCache_FailsIfFileHasChanged(t *testing.T) {
	for name, content := range map[string]string{"a.csv.gz": gzipped("a,b\n" + randomCSVLines(100)), "a.parquet": parquetWithRows(t, 100)} {
		cached, _, f := newCachedAndPlainReaders(t, name, content)
		if _, err := describeRecords(t.Context(), cached, f, 5, 6); err != nil || len(cached.decodedCache.chunks) == 0 {
			t.Fatalf("%s was not cached: %v", name, err)
		}
		if err := os.Truncate(f.GetPath(), 10); err != nil {
			t.Fatal(err)
		}
		if _, err := describeRecords(t.Context(), cached, f, 6, 7); failureClass(err) != pb.OutcomeClass_OUTCOME_CLASS_INPUT_MISSING {
			t.Errorf("%s: got %v", name, err)
		}
	}
}

func TestDecodedCache_ReportsCorruptTextToEveryReader(t *testing.T) {
	data := gzipped("a,b\n" + randomCSVLines(20_000))
	cached, plain, f := newCachedAndPlainReaders(t, "a.csv.gz", data[:len(data)*3/4])
	want, wantErr := describeRecords(t.Context(), plain, f, 14_000, 20_000)
	for range 2 {
		if got, err := describeRecords(t.Context(), cached, f, 14_000, 20_000); got != want || err == nil || err.Error() != wantErr.Error() {
			t.Errorf("got %d bytes and %v, want %d bytes and %v", len(got), err, len(want), wantErr)
		}
	}
}

// interruptedFile returns an error together with the bytes of each read that begins after its first bytes.
type interruptedFile struct{ File }

func (f interruptedFile) ReadAt(p []byte, at int64) (int, error) {
	if at == 0 {
		return f.File.ReadAt(p, at)
	}
	n, _ := f.File.ReadAt(p[:len(p)-1], at)
	return n, context.Canceled
}

func (interruptedFile) Close() error { return nil }

func TestDecodedCache_KeepsReadErrorFromLaterReaders(t *testing.T) {
	cached, plain, f := newCachedAndPlainReaders(t, "a.csv.gz", gzipped("a,b\n"+randomCSVLines(20_000)))
	file, err := os.Open(f.GetPath())
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()

	// This reader has its record before the decoder gets to the buffered error.
	failing := *cached
	failing.options.preopenedFile = interruptedFile{file}
	if _, err := describeRecords(t.Context(), &failing, f, 1, 2); err != nil {
		t.Fatal(err)
	}

	want, _ := describeRecords(t.Context(), plain, f, 15_000, 15_001)
	if got, err := describeRecords(t.Context(), cached, f, 15_000, 15_001); got != want || err != nil {
		t.Errorf("got %q and %v, want %q", got, err, want)
	}
}

// Rows that can't be decoded as a window are left to the caller, who then sees only the problems of its own rows.
func TestDecodedCache_LeavesFailedWindowToCaller(t *testing.T) {
	for name, end := range map[string]error{"error": io.ErrUnexpectedEOF, "missing rows": nil} {
		cached, _, f := newCachedAndPlainReaders(t, "a.parquet", parquetWithRows(t, 100))
		decodes := 0
		decoder := RowDecoder{Decode: func(ctx context.Context, part processor.Part, emit func(arrow.RecordBatch) error) error {
			decodes++
			return errors.Join(emitPartRecords(ctx, part.SliceRows(part.FromRow, 50), emit), end)
		}}
		for from := range int64(3) {
			rest, err := cached.ReadCachedRows(t.Context(), &workpb.Split{Source: f, From: from, To: 10}, decoder, func(b arrow.RecordBatch) error {
				return fmt.Errorf("got the rows %s", format.FormatJSONLines(b))
			})
			if err != nil || rest.GetFrom() != from || rest.GetTo() != 10 || decodes != 1 {
				t.Errorf("%s: the rest is %v after %d decodes: %v", name, rest, decodes, err)
			}
		}
	}
}

func TestDecodedCache_ContinuesAfterLastWindow(t *testing.T) {
	const rows = maxWindowsPerSplit*MaxRowWindowRows + 10
	cached, plain, f := newCachedAndPlainReaders(t, "a.parquet", parquetWithRows(t, rows))
	cached.decodedCache = NewDecodedCache(1, 0)
	want, _ := describeRecords(t.Context(), plain, f, 3, rows)
	if got, err := describeRecords(t.Context(), cached, f, 3, rows); got != want || err != nil || strings.Count(got, "\n") != rows-3 {
		t.Errorf("got %d bytes and %v, want %d bytes", len(got), err, len(want))
	}
}

// newPaddedRowDecoder returns a decoder whose rows are much larger than the file suggests, as if a long value were
// repeated. Each row is a record batch that contains the row's number.
func newPaddedRowDecoder(rowBytes int, decodedRows *int) RowDecoder {
	schema := arrow.NewSchema([]arrow.Field{{Name: "text", Type: arrow.BinaryTypes.String}}, nil)
	padding := strings.Repeat(" ", rowBytes)
	return RowDecoder{Decode: func(_ context.Context, part processor.Part, emit func(arrow.RecordBatch) error) error {
		b := array.NewRecordBuilder(memory.DefaultAllocator, schema)
		for row := part.FromRow; row < part.ToRow; row++ {
			*decodedRows++
			b.Field(0).(*array.StringBuilder).Append(fmt.Sprint(row, padding))
			if err := emit(b.NewRecordBatch()); err != nil {
				return err
			}
		}
		return nil
	}}
}

func TestDecodedCache_LimitsWindowOfWellCompressedRows(t *testing.T) {
	const wanted = 90
	cached, _, f := newCachedAndPlainReaders(t, "a.parquet", parquetWithRows(t, 100))
	cached.decodedCache = NewDecodedCache(100, 0)

	window := cached.decodeRowWindow(t.Context(), f, wanted, newPaddedRowDecoder(maxRowWindowBytes/8, new(int)))
	defer window.release()
	if window.sizeBytes > 2*maxRowWindowBytes {
		t.Errorf("the window has %d bytes", window.sizeBytes)
	}
	var got string
	_, err := emitWindowRows(window, wanted, wanted, wanted+1, func(b arrow.RecordBatch) error {
		got += strings.TrimSpace(b.Column(0).ValueStr(0))
		return nil
	})
	if got != fmt.Sprint(wanted) || err != nil {
		t.Errorf("got the row %q and %v", got, err)
	}
}

func TestDecodedCache_LeavesRowsThatExceedCacheToCaller(t *testing.T) {
	cached, _, f := newCachedAndPlainReaders(t, "a.parquet", parquetWithRows(t, 10))
	decodedRows := 0
	decoder := newPaddedRowDecoder(int(cached.decodedCache.maxBytes), &decodedRows)
	for from := range int64(3) {
		split := &workpb.Split{Source: f, From: from, To: from + 1}
		rest, err := cached.ReadCachedRows(t.Context(), split, decoder, func(arrow.RecordBatch) error { return nil })
		if err != nil || rest == nil || rest.GetFrom() != from || decodedRows != 1 {
			t.Errorf("row %d: the rest is %v after decoding %d rows: %v", from, rest, decodedRows, err)
		}
	}
}
