package remoteparquet

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"
	"github.com/apache/arrow-go/v18/parquet"
	"github.com/apache/arrow-go/v18/parquet/file"
	"github.com/apache/arrow-go/v18/parquet/metadata"
	"github.com/apache/arrow-go/v18/parquet/pqarrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/drivers"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/corpus"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
)

// rowNumberParquet returns an uncompressed Parquet file whose column n holds the row numbers.
func rowNumberParquet(t testing.TB, groups, rows int64) []byte {
	values := array.NewInt64Builder(memory.DefaultAllocator)
	for n := range groups * rows {
		values.Append(n)
	}
	schema := arrow.NewSchema([]arrow.Field{{Name: "n", Type: values.Type()}}, nil)
	var out bytes.Buffer
	plain := parquet.NewWriterProperties(parquet.WithDictionaryDefault(false))
	must.OK(t, pqarrow.WriteTable(array.NewTableFromSlice(schema, [][]arrow.Array{{values.NewArray()}}), &out, rows, plain, pqarrow.DefaultWriterProps()))
	return out.Bytes()
}

// countingObject is an object that counts its requests.
type countingObject struct {
	processor.RemoteObject
	requests atomic.Int64
}

var lastObjectVersion atomic.Int64

func newCountingObject(content []byte) *countingObject {
	s := &countingObject{RemoteObject: processor.RemoteObject{URL: "s3://b/x.parquet", Version: fmt.Sprint(lastObjectVersion.Add(1)), Size: int64(len(content))}}
	s.CopyRange = func(_ context.Context, offset, length int64, to io.Writer) error {
		s.requests.Add(1)
		_, err := to.Write(content[offset : offset+length])
		return err
	}
	return s
}

// partsForRows returns a part with the object's rows [from, to). If to is 0, the part covers the whole object.
func (s *countingObject) partsForRows(from, to int64) []processor.Part {
	return []processor.Part{{FromRow: from, ToRow: to, IsWholeFile: to == 0, OpenRemoteObject: func() (processor.RemoteObject, error) { return s.RemoteObject, nil }}}
}

func TestFetch_ReusesFootersAndExcerpts(t *testing.T) {
	const rows = maxRequestBytes/8 + 10_000 // enough rows that fetching one chunk takes two requests
	disk := &DiskCache{TempDir: t.TempDir(), MaxBytes: 3 * maxRequestBytes / 2}
	folder, small, large := disk.NewFolder(), newCountingObject(rowNumberParquet(t, 3, 100)), newCountingObject(rowNumberParquet(t, 2, rows))
	for _, step := range []struct {
		name     string
		of       *countingObject
		from, to int64
		again    bool
		requests int64
		left     int // the number of files that remain
	}{
		{"a small file comes whole", small, 0, 0, false, 1, 0},
		{"its footer is cached", small, 0, 0, false, 0, 0},
		{"a row needs its group", large, 0, 1, false, 3, 1},
		{"the next row has the same excerpt", large, 1, 2, false, 0, 1},
		{"a use of all its rows leaves it", large, 0, rows, false, 0, 1},
		{"that makes room for a table", large, rows, 2 * rows, true, 2, 1},
		{"a table stays", large, rows, 2 * rows, true, 0, 1},
	} {
		batch := folder.NewBatchFetcher()
		_, err := batch.Fetch(t.Context(), step.of.partsForRows(step.from, step.to), FetchRequest{WillBeReread: step.again})
		must.OK(t, err)
		batch.Close()
		left, _ := os.ReadDir(folder.path)
		if n := step.of.requests.Swap(0); n != step.requests || len(left) != step.left {
			t.Errorf("%s: %d requests and %d files, want %d and %d", step.name, n, len(left), step.requests, step.left)
		}
	}
	batch := folder.NewBatchFetcher()
	if _, err := batch.Fetch(t.Context(), large.partsForRows(0, 0), FetchRequest{}); !strings.Contains(fmt.Sprint(err), "--temp-bytes") {
		t.Errorf("a batch over the limit gives %v", err)
	}
	batch.Close()
	must.OK(t, folder.Close())
	if left, _ := os.ReadDir(disk.TempDir); len(left) > 0 || disk.usedBytes != 0 {
		t.Errorf("%v and %d bytes are left", left, disk.usedBytes)
	}
}

func TestFetch_FailsOrWaitsWhenCacheIsFull(t *testing.T) {
	content := rowNumberParquet(t, 1, 1000)
	synctest.Test(t, func(t *testing.T) {
		folder := (&DiskCache{TempDir: t.TempDir(), MaxBytes: int64(len(content)) * 3 / 2}).NewFolder()
		a, b, huge := newCountingObject(content).partsForRows(0, 0), newCountingObject(content).partsForRows(0, 0), newCountingObject(rowNumberParquet(t, 1, 2000)).partsForRows(0, 0)
		fetch := func(parts []processor.Part, want pb.OutcomeClass) *BatchFetcher {
			batch := folder.NewBatchFetcher()
			_, err := batch.Fetch(t.Context(), parts, FetchRequest{IsBatchSplittable: true})
			if f, ok := errors.AsType[*processor.Failure](err); ok && f.Class != want || !ok && want != 0 {
				t.Errorf("got %v, want the class %v", err, want)
			}
			return batch
		}
		fetch(slices.Concat(a, b), pb.OutcomeClass_OUTCOME_CLASS_DISK_FULL).Close()
		fetch(slices.Concat(a, b, a), pb.OutcomeClass_OUTCOME_CLASS_KILLED_MEMORY).Close()
		fetch(slices.Concat(a, a, huge), pb.OutcomeClass_OUTCOME_CLASS_INELIGIBLE).Close()
		other := fetch(a, 0)
		fetch(b, pb.OutcomeClass_OUTCOME_CLASS_DISK_FULL).Close()
		go func() { synctest.Wait(); other.Close() }()
		fetch(b, 0).Close()
	})
}

// If a batch fails while it downloads an excerpt, the next batch must not get the incomplete file.
func TestFetch_DiscardsPartialDownload(t *testing.T) {
	content, folder := rowNumberParquet(t, 1, maxWholeFetchBytes/4), (&DiskCache{TempDir: t.TempDir()}).NewFolder()
	s, errCut := newCountingObject(content), errors.New("cut")
	_, err := ReadFooter(t.Context(), s.RemoteObject)
	must.OK(t, err)
	whole := s.CopyRange
	s.CopyRange = func(ctx context.Context, offset, length int64, to io.Writer) error {
		return errors.Join(whole(ctx, offset, length/2, to), errCut)
	}
	if _, err := folder.NewBatchFetcher().Fetch(t.Context(), s.partsForRows(0, 0), FetchRequest{}); !errors.Is(err, errCut) {
		t.Fatal(err)
	}
	s.CopyRange = whole
	parts, err := folder.NewBatchFetcher().Fetch(t.Context(), s.partsForRows(0, 0), FetchRequest{})
	must.OK(t, err)
	path, _ := parts[0].FetchLocalPath()
	if got, _ := os.ReadFile(path); !bytes.HasPrefix(got, content[:2*maxWholeFetchBytes]) {
		t.Error("the excerpt has other bytes than the object")
	}
}

func withFooter(data, footer []byte) []byte {
	return append(binary.LittleEndian.AppendUint32(slices.Concat(data, footer), uint32(len(footer))), magic...)
}

func TestFooter_RejectsMalformedInput(t *testing.T) {
	good := rowNumberParquet(t, 2, 10)
	changed := func(change func(*metadata.FileMetaData)) []byte {
		f, err := file.NewParquetReader(bytes.NewReader(good))
		must.OK(t, err)
		change(f.MetaData())
		footer, err := f.MetaData().Serialize(t.Context())
		must.OK(t, err)
		return withFooter(good, footer)
	}
	_, err := ReadFooter(t.Context(), newCountingObject(changed(func(*metadata.FileMetaData) {})).RemoteObject)
	must.OK(t, err)
	for name, content := range map[string][]byte{
		"truncated":       good[:len(good)-1],
		"only magic":      []byte(magic),
		"huge footer":     []byte("PAR1\xff\xff\xff\xffPAR1"),
		"huge list":       withFooter(good, []byte("\x29\xfc\xff\xff\xff\x2f")),
		"deep structures": withFooter(good, bytes.Repeat([]byte{0x1c}, 1<<20)),
		"negative rows":   changed(func(m *metadata.FileMetaData) { m.RowGroups[0].NumRows = -1 }),
		"too many rows":   changed(func(m *metadata.FileMetaData) { m.RowGroups[0].NumRows = 1<<63 - 1 }),
		"no chunks":       changed(func(m *metadata.FileMetaData) { m.RowGroups[1].Columns = nil }),
		"other file":      changed(func(m *metadata.FileMetaData) { m.RowGroups[1].Columns[0].FilePath = new("/etc/passwd") }),
		"huge chunk":      changed(func(m *metadata.FileMetaData) { m.RowGroups[1].Columns[0].MetaData.TotalCompressedSize = 1<<63 - 1 }),
		"negative offset": changed(func(m *metadata.FileMetaData) { m.RowGroups[1].Columns[0].MetaData.DataPageOffset = -8 }),
		"huge group":      changed(func(m *metadata.FileMetaData) { *m.FileMetaData.Schema[0].NumChildren = 1<<31 - 1 }),
		"shared chunks":   changed(func(m *metadata.FileMetaData) { m.RowGroups = slices.Repeat(m.RowGroups, 50) }),
		"deep schema": changed(func(m *metadata.FileMetaData) {
			m.FileMetaData.Schema = append(slices.Repeat(m.FileMetaData.Schema[:1], maxSchemaDepth), m.FileMetaData.Schema...)
		}),
	} {
		if _, err := ReadFooter(t.Context(), newCountingObject(content).RemoteObject); !strings.HasPrefix(fmt.Sprint(err), "s3://b/x.parquet: can't be read as Parquet") {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func TestFooter_SummaryDetectsConcatenatedFiles(t *testing.T) {
	first := rowNumberParquet(t, 1, 10)
	last := rowNumberParquet(t, 3, 10)
	alone, err := ReadFooter(t.Context(), newCountingObject(last).RemoteObject)
	must.OK(t, err)
	if s := alone.Summary(); s.UnreferencedBytes() != 0 || !slices.Equal(s.MinByColumn, []int64{0}) {
		t.Errorf("got %+v", s)
	}
	joined, err := ReadFooter(t.Context(), newCountingObject(slices.Concat(first, last)).RemoteObject)
	must.OK(t, err)
	if gap := joined.Summary().UnreferencedBytes(); gap < int64(len(first)) {
		t.Errorf("the gap has %d bytes, and the first file %d", gap, len(first))
	}
}

func TestFooter_LimitsCostOfLargeMetadata(t *testing.T) {
	f := &Footer{thriftFields: []thriftField{{encodedValue: make([]byte, minBlockBytes)}}, rowGroups: slices.Repeat([]encodedRowGroup{{rowCount: 1, sizeBytes: minBlockBytes}}, 16)}
	if n := len(f.rowGroupBlocks(span{0, 16})); n > 2 {
		t.Errorf("%d excerpts repeat the metadata", n)
	}
	longText := append(binary.AppendUvarint([]byte{0x68}, maxThriftValueBytes+1), make([]byte, maxThriftValueBytes+2)...)
	if err := new(Footer).decode(longText); err != errMetadataTooLarge {
		t.Errorf("a long value gives %v", err)
	}
}

func TestFooter_CacheEvictsLeastRecentlyUsed(t *testing.T) {
	tail, of := make([]byte, 1<<20), func(i int) objectVersion { return objectVersion{url: t.Name(), version: fmt.Sprint(i)} }
	for i := range 2 * maxFooterCacheBytes / len(tail) {
		cachedFooters.put(&Footer{object: of(i), fileTail: tail})
		cachedFooters.get(of(1))
	}
	if cachedFooters.get(of(0)) != nil || cachedFooters.get(of(1)) == nil || cachedFooters.totalBytes > maxFooterCacheBytes+2*len(tail) {
		t.Errorf("the cache has %d bytes, or not the footers that were used last", cachedFooters.totalBytes)
	}
}

func FuzzFooter(f *testing.F) {
	f.Add(rowNumberParquet(f, 2, 3))
	selection := &workpb.Selection{Columns: []string{"n"}, Rows: &workpb.Condition{Operator: ">", Column: &workpb.Column{Name: "n", Type: "BIGINT"}, Value: "3"}}
	f.Fuzz(func(t *testing.T, content []byte) {
		footer, err := ReadFooter(t.Context(), newCountingObject(content).RemoteObject)
		if err != nil {
			return
		}
		if l, err := footer.planExcerpt(footer.rowGroups, selection); err == nil && l.localOffsets[len(l.remoteByteRanges)] > int64(len(content)) {
			t.Error("the excerpt has more data than its file")
		}
	})
}

// This test covers statistics that only other Parquet writers produce. The tests that use files from DuckDB never
// encounter them.
func TestPruning_HandlesStatisticsOfOtherWriters(t *testing.T) {
	of := func(low, high any) (b encodedBounds) {
		b.min, _ = binary.Append(nil, binary.LittleEndian, low)
		b.max, _ = binary.Append(nil, binary.LittleEndian, high)
		return b
	}
	const zoned = "TIMESTAMP WITH TIME ZONE"
	ints, longs := parquet.Types.Int32, parquet.Types.Int64
	for name, c := range map[string]struct {
		typ           string
		order         columnOrder
		statistics    chunkStatistics
		kept, dropped string
	}{
		"without NaN":  {"DOUBLE", columnOrder{}, chunkStatistics{bounds: of(0.0, 2.0)}, "> 5,>= Infinity,= NaN,< NaN,= -0.0", "= 5,< 0"},
		"with NaN":     {"DOUBLE", columnOrder{}, chunkStatistics{bounds: of(1.0, decodeFloat(nil))}, "< 0,= 5", ""},
		"truncated":    {"VARCHAR", columnOrder{}, chunkStatistics{bounds: of([]byte("ab"), []byte("cd"))}, "= cde,> cde,> c,<= ab", "= ce,< ab,> é"},
		"old text":     {"VARCHAR", columnOrder{}, chunkStatistics{legacySignedBounds: of([]byte("é"), []byte("b"))}, "= a,= é", ""},
		"old unsigned": {"UINTEGER", columnOrder{physicalType: ints, isUnsigned: true}, chunkStatistics{legacySignedBounds: of(int32(-1), int32(5))}, "= 1,> 9", ""},
		"old signed":   {"INTEGER", columnOrder{physicalType: ints}, chunkStatistics{legacySignedBounds: of(int32(-1), int32(5))}, "< 0,>= 5", "> 5"},
		"nanoseconds":  {zoned, columnOrder{physicalType: longs, timeUnitExponent: -3}, chunkStatistics{bounds: of(int64(-1500), int64(1500))}, "= -2,= 1", "> 2"},
		"no bounds":    {"INTEGER", columnOrder{physicalType: ints}, chunkStatistics{}, "= 1", ""},
	} {
		c.order.isFlatColumn, c.order.typeFamily = true, sqlTypeFamily(c.typ)
		f, g := &Footer{leafColumns: []leafColumn{{"c", c.order}}}, &decodedRowGroup{rowCount: 9, columnChunks: []columnChunk{{chunkStatistics: c.statistics}}}
		for want, tests := range map[bool]string{true: c.kept, false: c.dropped} {
			for test := range strings.SplitSeq(tests, ",") {
				operator, value, ok := strings.Cut(test, " ")
				if ok && f.rowGroupMayMatch(g, &workpb.Condition{Operator: operator, Column: &workpb.Column{Name: "C", Type: c.typ}, Value: value}) != want {
					t.Errorf("%s: for %s, a match is possible: %t", name, test, !want)
				}
			}
		}
	}
}

// DuckDB reads the same values from an excerpt as from the original file. The test tries an excerpt of the last
// column, and one of all columns.
func TestFetch_PreservesValuesOfOtherWriters(t *testing.T) {
	if longtest.Skip(t); !drivers.DuckDB.IsLinked() {
		t.Skip(duckdb.ErrNotBuilt)
	}
	paths, _ := filepath.Glob(filepath.Join(corpus.Path(t, "parquet"), "*.parquet"))
	db, err := duckdb.OpenUnrestricted()
	must.OK(t, err)
	defer db.Close()
	batch, compared := (&DiskCache{TempDir: t.TempDir()}).NewFolder().NewBatchFetcher(), 0
	for _, path := range paths {
		columns, err := db.Describe(t.Context(), "FROM "+duckdb.QuoteString(path))
		// Skip files that DuckDB can't read, and large_string_map, which unpacks to 4 GB.
		if err != nil || strings.Contains(path, "large_string_map") {
			continue
		}
		content, err := os.ReadFile(path)
		must.OK(t, err)
		last := columns[len(columns)-1].GetName()
		for list, selection := range map[string]*workpb.Selection{"*": nil, duckdb.QuoteName(last): {Columns: []string{last}}} {
			read := func(path string) ([][]string, error) {
				return db.Rows(t.Context(), fmt.Sprintf("SELECT whole::VARCHAR FROM (SELECT %s FROM %s) whole", list, duckdb.QuoteString(path)))
			}
			want, err := read(path)
			if err != nil {
				continue
			}
			parts, err := batch.Fetch(t.Context(), newCountingObject(content).partsForRows(0, 0), FetchRequest{Selection: selection})
			var got [][]string
			for _, part := range parts {
				excerpt, _ := part.FetchLocalPath()
				rows, failed := read(excerpt)
				got, err = append(got, rows...), errors.Join(err, failed)
			}
			if compared++; err != nil || !slices.EqualFunc(got, want, slices.Equal) {
				t.Errorf("%s of %s: the rows differ: %v", list, path, err)
			}
		}
	}
	if t.Log(compared, "comparisons"); compared == 0 {
		t.Error("there are no files")
	}
}
