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
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/corpus"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
)

// numbers returns an uncompressed Parquet file whose column n holds the row numbers.
func numbers(t testing.TB, groups, rows int64) []byte {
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

// served is an object that counts its requests.
type served struct {
	processor.Object
	requests atomic.Int64
}

var versions atomic.Int64

func serve(content []byte) *served {
	s := &served{Object: processor.Object{URL: "s3://b/x.parquet", Version: fmt.Sprint(versions.Add(1)), Size: int64(len(content))}}
	s.Copy = func(_ context.Context, offset, length int64, to io.Writer) error {
		s.requests.Add(1)
		_, err := to.Write(content[offset : offset+length])
		return err
	}
	return s
}

// rows returns a part with the object's rows [from, to). If to is 0, the part covers the whole object.
func (s *served) rows(from, to int64) []processor.Part {
	return []processor.Part{{FromRow: from, ToRow: to, Whole: to == 0, Object: func() (processor.Object, error) { return s.Object, nil }}}
}

func TestRequestsAndFiles(t *testing.T) {
	const rows = requestBytes/8 + 10_000 // enough rows that fetching one chunk takes two requests
	disk := &Disk{Parent: t.TempDir(), MaxBytes: 3 * requestBytes / 2}
	folder, small, large := disk.Folder(), serve(numbers(t, 3, 100)), serve(numbers(t, 2, rows))
	for _, step := range []struct {
		name     string
		of       *served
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
		batch := folder.Batch()
		_, err := batch.Fetch(t.Context(), step.of.rows(step.from, step.to), Request{Again: step.again})
		must.OK(t, err)
		batch.Close()
		left, _ := os.ReadDir(folder.path)
		if n := step.of.requests.Swap(0); n != step.requests || len(left) != step.left {
			t.Errorf("%s: %d requests and %d files, want %d and %d", step.name, n, len(left), step.requests, step.left)
		}
	}
	batch := folder.Batch()
	if _, err := batch.Fetch(t.Context(), large.rows(0, 0), Request{}); !strings.Contains(fmt.Sprint(err), "--temp-bytes") {
		t.Errorf("a batch over the limit gives %v", err)
	}
	batch.Close()
	must.OK(t, folder.Close())
	if left, _ := os.ReadDir(disk.Parent); len(left) > 0 || disk.bytes != 0 {
		t.Errorf("%v and %d bytes are left", left, disk.bytes)
	}
}

func TestBatchesWithoutRoom(t *testing.T) {
	content := numbers(t, 1, 1000)
	synctest.Test(t, func(t *testing.T) {
		folder := (&Disk{Parent: t.TempDir(), MaxBytes: int64(len(content)) * 3 / 2}).Folder()
		a, b, huge := serve(content).rows(0, 0), serve(content).rows(0, 0), serve(numbers(t, 1, 2000)).rows(0, 0)
		fetch := func(parts []processor.Part, want pb.OutcomeClass) *Batch {
			batch := folder.Batch()
			_, err := batch.Fetch(t.Context(), parts, Request{Divisible: true})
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
func TestFailedCopy(t *testing.T) {
	content, folder := numbers(t, 1, smallFile/4), (&Disk{Parent: t.TempDir()}).Folder()
	s, errCut := serve(content), errors.New("cut")
	_, err := ReadFooter(t.Context(), s.Object)
	must.OK(t, err)
	whole := s.Copy
	s.Copy = func(ctx context.Context, offset, length int64, to io.Writer) error {
		return errors.Join(whole(ctx, offset, length/2, to), errCut)
	}
	if _, err := folder.Batch().Fetch(t.Context(), s.rows(0, 0), Request{}); !errors.Is(err, errCut) {
		t.Fatal(err)
	}
	s.Copy = whole
	parts, err := folder.Batch().Fetch(t.Context(), s.rows(0, 0), Request{})
	must.OK(t, err)
	path, _ := parts[0].Path()
	if got, _ := os.ReadFile(path); !bytes.HasPrefix(got, content[:2*smallFile]) {
		t.Error("the excerpt has other bytes than the object")
	}
}

func withFooter(data, footer []byte) []byte {
	return append(binary.LittleEndian.AppendUint32(slices.Concat(data, footer), uint32(len(footer))), magic...)
}

func TestHostileFooters(t *testing.T) {
	good := numbers(t, 2, 10)
	changed := func(change func(*metadata.FileMetaData)) []byte {
		f, err := file.NewParquetReader(bytes.NewReader(good))
		must.OK(t, err)
		change(f.MetaData())
		footer, err := f.MetaData().Serialize(t.Context())
		must.OK(t, err)
		return withFooter(good, footer)
	}
	_, err := ReadFooter(t.Context(), serve(changed(func(*metadata.FileMetaData) {})).Object)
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
			m.FileMetaData.Schema = append(slices.Repeat(m.FileMetaData.Schema[:1], maxDepth), m.FileMetaData.Schema...)
		}),
	} {
		if _, err := ReadFooter(t.Context(), serve(content).Object); !strings.HasPrefix(fmt.Sprint(err), "s3://b/x.parquet: can't be read as Parquet") {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func TestSummaryOfAnObject(t *testing.T) {
	first := numbers(t, 1, 10)
	last := numbers(t, 3, 10)
	alone, err := ReadFooter(t.Context(), serve(last).Object)
	must.OK(t, err)
	if s := alone.Summary(); s.Gap() != 0 || !slices.Equal(s.Min, []int64{0}) {
		t.Errorf("got %+v", s)
	}
	joined, err := ReadFooter(t.Context(), serve(slices.Concat(first, last)).Object)
	must.OK(t, err)
	if gap := joined.Summary().Gap(); gap < int64(len(first)) {
		t.Errorf("the gap has %d bytes, and the first file %d", gap, len(first))
	}
}

func TestLargeMetadata(t *testing.T) {
	f := &Footer{fields: []field{{value: make([]byte, blockBytes)}}, groups: slices.Repeat([]group{{rows: 1, bytes: blockBytes}}, 16)}
	if n := len(f.blocks(span{0, 16})); n > 2 {
		t.Errorf("%d excerpts repeat the metadata", n)
	}
	longText := append(binary.AppendUvarint([]byte{0x68}, maxPart+1), make([]byte, maxPart+2)...)
	if err := new(Footer).decode(longText); err != errTooWide {
		t.Errorf("a long value gives %v", err)
	}
}

func TestFooterCacheIsBounded(t *testing.T) {
	tail, of := make([]byte, 1<<20), func(i int) identity { return identity{url: t.Name(), version: fmt.Sprint(i)} }
	for i := range 2 * cachedBytes / len(tail) {
		footers.put(&Footer{of: of(i), tail: tail})
		footers.get(of(1))
	}
	if footers.get(of(0)) != nil || footers.get(of(1)) == nil || footers.bytes > cachedBytes+2*len(tail) {
		t.Errorf("the cache has %d bytes, or not the footers that were used last", footers.bytes)
	}
}

func FuzzFooter(f *testing.F) {
	f.Add(numbers(f, 2, 3))
	selection := &workpb.Selection{Columns: []string{"n"}, Rows: &workpb.Condition{Operator: ">", Column: &workpb.Column{Name: "n", Type: "BIGINT"}, Value: "3"}}
	f.Fuzz(func(t *testing.T, content []byte) {
		footer, err := ReadFooter(t.Context(), serve(content).Object)
		if err != nil {
			return
		}
		if l, err := footer.layOut(footer.groups, selection); err == nil && l.places[len(l.ranges)] > int64(len(content)) {
			t.Error("the excerpt has more data than its file")
		}
	})
}

// This test covers statistics that only other Parquet writers produce. The tests that use files from DuckDB never
// encounter them.
func TestStatisticsOfOtherWriters(t *testing.T) {
	of := func(low, high any) (b bounds) {
		b.min, _ = binary.Append(nil, binary.LittleEndian, low)
		b.max, _ = binary.Append(nil, binary.LittleEndian, high)
		return b
	}
	const zoned = "TIMESTAMP WITH TIME ZONE"
	ints, longs := parquet.Types.Int32, parquet.Types.Int64
	for name, c := range map[string]struct {
		typ           string
		order         order
		statistics    statistics
		kept, dropped string
	}{
		"without NaN":  {"DOUBLE", order{}, statistics{bounds: of(0.0, 2.0)}, "> 5,>= Infinity,= NaN,< NaN,= -0.0", "= 5,< 0"},
		"with NaN":     {"DOUBLE", order{}, statistics{bounds: of(1.0, float(nil))}, "< 0,= 5", ""},
		"truncated":    {"VARCHAR", order{}, statistics{bounds: of([]byte("ab"), []byte("cd"))}, "= cde,> cde,> c,<= ab", "= ce,< ab,> é"},
		"old text":     {"VARCHAR", order{}, statistics{signed: of([]byte("é"), []byte("b"))}, "= a,= é", ""},
		"old unsigned": {"UINTEGER", order{physical: ints, unsigned: true}, statistics{signed: of(int32(-1), int32(5))}, "= 1,> 9", ""},
		"old signed":   {"INTEGER", order{physical: ints}, statistics{signed: of(int32(-1), int32(5))}, "< 0,>= 5", "> 5"},
		"nanoseconds":  {zoned, order{physical: longs, shift: -3}, statistics{bounds: of(int64(-1500), int64(1500))}, "= -2,= 1", "> 2"},
		"no bounds":    {"INTEGER", order{physical: ints}, statistics{}, "= 1", ""},
	} {
		c.order.flat, c.order.family = true, familyOf(c.typ)
		f, g := &Footer{leaves: []leaf{{"c", c.order}}}, &decodedGroup{rows: 9, chunks: []chunk{{statistics: c.statistics}}}
		for want, tests := range map[bool]string{true: c.kept, false: c.dropped} {
			for test := range strings.SplitSeq(tests, ",") {
				operator, value, ok := strings.Cut(test, " ")
				if ok && f.mayMatch(g, &workpb.Condition{Operator: operator, Column: &workpb.Column{Name: "C", Type: c.typ}, Value: value}) != want {
					t.Errorf("%s: for %s, a match is possible: %t", name, test, !want)
				}
			}
		}
	}
}

// DuckDB reads the same values from an excerpt as from the original file. The test tries an excerpt of the last
// column, and one of all columns.
func TestFilesOfOtherWriters(t *testing.T) {
	if longtest.Skip(t); !duckdb.Built {
		t.Skip(duckdb.ErrNotBuilt)
	}
	paths, _ := filepath.Glob(filepath.Join(corpus.Path(t, "parquet"), "*.parquet"))
	db, err := duckdb.OpenUnlocked()
	must.OK(t, err)
	defer db.Close()
	batch, compared := (&Disk{Parent: t.TempDir()}).Folder().Batch(), 0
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
			parts, err := batch.Fetch(t.Context(), serve(content).rows(0, 0), Request{Selection: selection})
			var got [][]string
			for _, part := range parts {
				excerpt, _ := part.Path()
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
