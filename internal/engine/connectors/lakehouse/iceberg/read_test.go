package iceberg

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"math"
	"os"
	"path"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/apache/arrow-go/v18/parquet/file"
	ice "github.com/apache/iceberg-go"

	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/lake"
	"github.com/millrace/millrace/internal/tests/must"
)

var sparkTables = []string{"positions", "vectors", "evolved"}

// readIDColumn returns the integers in the first column of a data file.
func readIDColumn(content []byte) (list []int64) {
	pf := must.Get(file.NewParquetReader(bytes.NewReader(content)))
	for i := range pf.NumRowGroups() {
		n := pf.RowGroup(i).NumRows()
		wide, narrow := make([]int64, n), make([]int32, n)
		switch c := must.Get(pf.RowGroup(i).Column(0)).(type) {
		case *file.Int64ColumnChunkReader:
			_, _, err := c.ReadBatch(n, wide, nil, nil)
			must.Do(err)
		case *file.Int32ColumnChunkReader:
			_, _, err := c.ReadBatch(n, narrow, nil, nil)
			must.Do(err)
			for j, id := range narrow {
				wide[j] = int64(id)
			}
		}
		list = append(list, wide...)
	}
	return list
}

func TestSnapshot_HasSameRowsAsSpark(t *testing.T) {
	for _, name := range sparkTables {
		var answers []struct{ Snapshot, Rows, Sum int64 }
		must.OK(t, json.Unmarshal(must.Get(os.ReadFile("testdata/"+name+".json")), &answers))
		storage := sparkTable(name)
		table := Open(storage, "/t")
		for _, want := range answers {
			s := must.Get(table.Snapshot(t.Context(), lake.SnapshotSelector{Version: &want.Snapshot}))
			if byTime := must.Get(table.Snapshot(t.Context(), lake.SnapshotSelector{Time: s.CommittedAt})); byTime.Version != s.Version {
				t.Errorf("%s: the time of snapshot %d gives %d", name, s.Version, byTime.Version)
			}
			got := want
			got.Rows, got.Sum = 0, 0
			for _, f := range must.Get(collectFiles(table.Files(t.Context(), s))) {
				deleted := map[uint64]bool{}
				for _, d := range f.Deletes {
					for _, row := range must.Get(ReadDeletedRows(t.Context(), storage, d)).ToArray() {
						deleted[row] = true
					}
				}
				b := f.BoundsByColumn["id"]
				for row, id := range readIDColumn(storage[f.Path]) {
					if id < must.Get(strconv.ParseInt(*b.Min, 10, 64)) || id > must.Get(strconv.ParseInt(*b.Max, 10, 64)) {
						t.Errorf("%s has the id %d, outside %s to %s", f.Path, id, *b.Min, *b.Max)
					}
					if !deleted[uint64(row)] {
						got.Rows, got.Sum = got.Rows+1, got.Sum+id
					}
				}
			}
			if got != want {
				t.Errorf("%s: got %+v, and Spark %+v", name, got, want)
			}
		}
	}
}

func formatOptionalText(text *string) string {
	if text == nil {
		return "-"
	}
	return *text
}

func TestBounds_SurviveSchemaAndPartitionEvolution(t *testing.T) {
	table := Open(sparkTable("evolved"), "/t")
	var got []string
	for _, f := range must.Get(listCurrentFiles(t.Context(), table)) {
		line := "day=" + formatOptionalText(f.PartitionValues["day"])
		for _, name := range []string{"id", "at", "price", "ratio", "title", "dropped"} {
			if b := f.BoundsByColumn[name]; b.Min != nil || b.Max != nil {
				line += fmt.Sprintf(", %s %s..%s", name, formatOptionalText(b.Min), formatOptionalText(b.Max))
			}
		}
		got = append(got, line)
	}
	want := []string{
		"day=-, id 5000000000..5000000009, at 2026-02-01 00:00:00+00..2026-02-28 23:59:59.999999+00",
		"day=1969-12-31, id 2..3, at 1969-12-31 23:59:59.5+00..1969-12-31 23:59:59.5+00, price -1.25..9999.99, " +
			"ratio 0.10000000149011612..-, title a long name that..a long name thau",
		"day=2020-02-29, id 1..1, title imported..imported",
	}
	if slices.Sort(got); !slices.Equal(got, want) {
		t.Errorf("got\n%s", strings.Join(got, "\n"))
	}
	for _, c := range must.Get(table.Snapshot(t.Context(), lake.SnapshotSelector{})).Columns {
		if c.Name == "title" && !slices.Contains(c.PhysicalNames, "name") {
			t.Errorf("the renamed column is stored as %q", c.PhysicalNames)
		}
	}
}

func TestBounds_AreDerivedFromTransforms(t *testing.T) {
	for _, c := range []struct {
		transform, duck string
		value           any
		want            string
	}{
		{"year", "DATE", int32(50), "2020-01-01..2020-12-31"},
		{"month", "DATE", int32(601), "2020-02-01..2020-02-29"},
		{"day", "DATE", int32(1), "1970-01-02..1970-01-02"},
		{"hour", "TIMESTAMP", int32(25), "1970-01-02 01:00:00..1970-01-02 01:59:59.999999"},
		{"day", "DATE", int32(0), "-..-"},
		{"year", "TIMESTAMP", int32(1 << 20), "-..-"},
		{"truncate[10]", "INTEGER", int32(-10), "-10..-1"},
		{"truncate[10]", "INTEGER", int32(math.MaxInt32 - 1), "-..-"},
		{"truncate[2]", "VARCHAR", "ab", "ab..-"},
		{"bucket[4]", "INTEGER", int32(2), "-..-"},
		{"void", "DATE", nil, "-..-"},
	} {
		of := primitiveFromDuckType(c.duck)
		lower, upper := of.transformBounds(c.transform, c.value)
		if got := formatOptionalText(of.formatBound(lower)) + ".." + formatOptionalText(of.formatBound(upper)); got != c.want {
			t.Errorf("%+v: got %s", c, got)
		}
	}
}

func TestDeletes_ApplyBySequenceNumberAndPartition(t *testing.T) {
	m := newTableBuilder()
	positions := func(name string, p int32) *ice.DataFileBuilder { return m.newFile(ice.EntryContentPosDeletes, name, p) }
	const data = "s3a://old/t/data/"
	m.commitFiles("overwrite", positions("early.parquet", 1), m.newFile(ice.EntryContentEqDeletes, "stale.parquet", unpartitioned))
	m.commitFiles("append", m.newDataFile("a.parquet", 1), m.newDataFile("b.parquet", 2), m.newDataFile("c.parquet", unpartitioned), m.newDataFile("v.parquet", 1))
	m.commitFiles("overwrite", m.newDataFile("d.parquet", 1), positions("one.parquet", 1), positions("none.parquet", unpartitioned))
	m.commitFiles("delete",
		positions("vector.puffin", 1).ReferencedDataFile(data+"v.parquet").ContentOffset(4).ContentSizeInBytes(40),
		positions("only.parquet", 2).ReferencedDataFile(data+"b.parquet"),
		positions("range.parquet", 1).LowerBoundValues(map[int][]byte{filePathFieldID: []byte(data + "b")}).UpperBoundValues(map[int][]byte{filePathFieldID: []byte(data + "f")}),
		m.newFile(ice.EntryContentEqDeletes, "elsewhere.parquet", 3))
	m.commitFiles("append", m.newDataFile("e.parquet", 1))
	got := ""
	for _, f := range must.Get(listCurrentFiles(t.Context(), m.open())) {
		got += " " + path.Base(f.Path)[:1] + ":"
		for _, d := range f.Deletes {
			got += strings.TrimSuffix(strings.TrimPrefix(d.Path, "/t/data/"), path.Ext(d.Path)) + ","
		}
	}
	if want := " a:one, b:only, c:none, v:vector, d:one,range, e:"; got != want {
		t.Errorf("got%s, want%s", got, want)
	}
}

func TestMetadata_RefusesUnsupportedOrCorruptTable(t *testing.T) {
	withColumn := func(field string) func(*tableBuilder) {
		return func(m *tableBuilder) {
			m.metadataJSON["schemas"] = json.RawMessage(`[{"type":"struct","fields":[{"id":1,"name":"c","required":false,` + field + `}]}]`)
		}
	}
	withFile := func(name string) func(*tableBuilder) {
		return func(m *tableBuilder) { m.commitFiles("append", m.newDataFile(name, 1)) }
	}
	vector := func(m *tableBuilder) *ice.DataFileBuilder {
		return m.newFile(ice.EntryContentPosDeletes, "v.puffin", 1).ReferencedDataFile("s3a://old/t/data/a.parquet").ContentOffset(4).ContentSizeInBytes(40)
	}
	cutAfterHeader := func(name string) func(*tableBuilder) {
		return func(m *tableBuilder) {
			content := m.memoryStorage[name]
			// Cut the file after the first sync marker, which ends the header. The file's last 16 bytes are the
			// same marker.
			m.memoryStorage[name] = content[:bytes.Index(content, content[len(content)-16:])+16]
			m.snapshots[0].Summary["total-data-files"] = "1"
		}
	}
	deep := `"int"`
	for id := range maxSchemaDepth + 1 {
		deep = fmt.Sprintf(`{"type":"list","element-id":%d,"element":%s}`, id+2, deep)
	}
	for _, c := range []struct {
		want   string
		change func(*tableBuilder)
	}{
		{"format version 4", func(m *tableBuilder) { m.metadataJSON["format-version"] = 4 }},
		{"encryption", func(m *tableBuilder) { m.metadataJSON["encryption-keys"] = []jsonObject{{"key-id": "k"}} }},
		{"encryption", func(m *tableBuilder) { m.commitFiles("append", m.newDataFile("b.parquet", 1).KeyMetadata([]byte{1})) }},
		{"VARIANT", withColumn(`"type":"variant"`)},
		{"GEOMETRY", withColumn(`"type":"geometry(srid:4326)"`)},
		{`"GEOGRAPHY" in the column "c.element"`, withColumn(`"type":{"type":"list","element-id":2,"element-required":false,"element":"geography"}`)},
		{"a default value", withColumn(`"type":"int","initial-default":0`)},
		{"exceeds a limit of Millrace: its schema is nested more than 100 deep", withColumn(`"type":` + deep)},
		{`"ORC"`, withFile("b.orc")},
		{`"AVRO"`, withFile("b.avro")},
		{"equality deletes", func(m *tableBuilder) {
			m.commitFiles("delete", m.newFile(ice.EntryContentEqDeletes, "e.parquet", 1).EqualityFieldIDs([]int{1}))
		}},
		{"equality deletes", func(m *tableBuilder) {
			m.commitFiles("delete", m.newFile(ice.EntryContentEqDeletes, "e.parquet", unpartitioned))
		}},
		{"several deletion vectors", func(m *tableBuilder) { m.commitFiles("delete", vector(m), vector(m)) }},
		{"twice", withFile("a.parquet")},
		{"outside its folder", withFile("/etc/b.parquet")},
		{"outside its folder", withFile("s3a://old/t2/b.parquet")},
		{"outside its folder", withFile("s3a://old/t/../b.parquet")},
		{"outside its folder", withFile("https://host/t/b.parquet")},
		{"outside its folder", func(m *tableBuilder) {
			m.commitFiles("delete", m.newFile(ice.EntryContentPosDeletes, "file:/etc/d.parquet", 1))
		}},
		{"outside its folder", func(m *tableBuilder) { m.snapshots[0].ManifestListPath = "/u/metadata/snap-1.avro" }},
		{"without a manifest list", func(m *tableBuilder) { m.snapshots[0].ManifestListPath = "" }},
		{"lacks its file", func(m *tableBuilder) { delete(m.memoryStorage, "/t/metadata/m1-0.avro") }},
		{"lacks 1 of its entries", cutAfterHeader("/t/metadata/m1-0.avro")},
		{"snap-1.avro, a file of an Iceberg table, is damaged", cutAfterHeader("/t/metadata/snap-1.avro")},
		{"lacks its current snapshot", func(m *tableBuilder) { m.metadataJSON["current-snapshot-id"] = 7 }},
		{"iceberg://HOST/NAMESPACE/TABLE, or name a metadata file", func(m *tableBuilder) { delete(m.memoryStorage, "/t/metadata/version-hint.text") }},
		{"no metadata file for its version", func(m *tableBuilder) { m.memoryStorage["/t/metadata/version-hint.text"] = []byte("7") }},
		{"neither a version", func(m *tableBuilder) {
			m.memoryStorage["/t/metadata/version-hint.text"] = []byte("../../u/metadata/v1.metadata.json")
		}},
	} {
		m := newTableBuilder()
		c.change(m.commitFiles("append", m.newDataFile("a.parquet", 1)))
		_, err := listCurrentFiles(t.Context(), m.open())
		if wantError(t, err, c.want); errors.Is(err, fs.ErrNotExist) {
			t.Errorf("%v passes for a missing table", err)
		}
	}
	if _, err := listCurrentFiles(t.Context(), Open(memoryStorage{}, "/t")); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("an empty folder gives %v", err)
	}
}

func TestMetadata_CannotChooseTableFolder(t *testing.T) {
	m := newTableBuilder()
	m.metadataJSON["location"] = "/"
	m.memoryStorage["/download/v1.metadata.json"] = must.Get(json.Marshal(m.metadataJSON))
	_, err := Open(m.memoryStorage, "/download/v1.metadata.json").Snapshot(t.Context(), lake.SnapshotSelector{})
	wantError(t, err, "outside its Iceberg table")
}

func TestVersionHint_FindsCurrentMetadata(t *testing.T) {
	for hint, want := range map[string]string{"1": "v2.gz", "00007-abc": "00007-abc", "v1.metadata.json": "v1"} {
		m := newTableBuilder()
		for _, name := range []string{"v1", "v2.gz", "v4", "00007-abc"} {
			m.metadataJSON["table-uuid"] = name
			m.memoryStorage["/t/metadata/"+name+metadataSuffix] = must.Get(json.Marshal(m.metadataJSON))
		}
		m.memoryStorage["/t/metadata/version-hint.text"] = []byte(hint)
		if s := must.Get(Open(m.memoryStorage, "/t").Snapshot(t.Context(), lake.SnapshotSelector{})); s.TableID != want || s.Version != noSnapshotID || s.Folder != "/t" {
			t.Errorf("the hint %s gives %+v, want the file %s", hint, s, want)
		}
	}
}

func TestSnapshot_IsSelectedByTimeFromHistory(t *testing.T) {
	m := newTableBuilder().commitFiles("append").commitFiles("append").commitFiles("append")
	m.metadataJSON["snapshot-log"] = []snapshotLogEntry{{1, 1000}, {2, 2000}, {1, 5000}} // 3 is on a branch, and 2 was rolled back
	for seconds, want := range map[int64]int64{1: 1, 2: 2, 4: 2, 6: 1} {
		if got := must.Get(m.open().Snapshot(t.Context(), lake.SnapshotSelector{Time: time.Unix(seconds, 0)})).Version; got != want {
			t.Errorf("at %d s: got the snapshot %d, want %d", seconds, got, want)
		}
	}
	_, err := m.open().Snapshot(t.Context(), lake.SnapshotSelector{Time: time.UnixMilli(999)})
	wantError(t, err, "the oldest is 1")
	_, err = m.open().Snapshot(t.Context(), lake.SnapshotSelector{Version: new(int64(9))})
	wantError(t, err, "no snapshot with the ID 9")
}

func TestAppendedFiles_ListsOnlyNewFiles(t *testing.T) {
	m := newTableBuilder()
	appended := func(after int64) (names string, err error) {
		table := m.open()
		files, err := appendedAfter(t.Context(), table, after, must.Get(table.Snapshot(t.Context(), lake.SnapshotSelector{})))
		for _, f := range files {
			names += path.Base(f.Path)[:1]
		}
		return names, err
	}
	m.commitFiles("append", m.newDataFile("a.parquet", 1)).commitFiles("append", m.newDataFile("b.parquet", 1))
	m.manifests = nil
	m.commitFiles("replace", m.newDataFile("r.parquet", 1)).commitFiles("overwrite", m.newDataFile("c.parquet", 2)).commitFiles("delete").commitFiles("append", m.newDataFile("d.parquet", 1))
	for after, want := range map[int64]string{noSnapshotID: "rcd", 1: "bcd", 2: "cd", 5: "d", 6: ""} {
		if got, err := appended(after); got != want || err != nil {
			t.Errorf("after %d: got %q and %v, want %q", after, got, err, want)
		}
	}
	m.commitFiles("delete", m.newFile(ice.EntryContentPosDeletes, "x.parquet", 1))
	_, err := appended(5)
	wantError(t, err, "snapshot 7 of the Iceberg table /t updates or deletes rows")
	m.metadataJSON["current-snapshot-id"] = 6
	_, err = appended(7)
	wantError(t, err, "rolled back")
	m.snapshots = m.snapshots[2:]
	if got, err := appended(2); got != "cd" {
		t.Errorf("after the last expired snapshot: got %q and %v", got, err)
	}
	_, err = appended(1)
	wantError(t, err, "expired")
	m.snapshots[0].ParentID = new(int64(3)) // make the snapshots' parents form a cycle
	_, err = appended(1)
	wantError(t, err, "no longer has all snapshots")
}

// Snapshot 2 deletes rows, and snapshot 3 appends some. Either the history or the times of the metadata files tell
// whether they are one commit.
func TestAppendedFiles_PairsAppendWithPriorDelete(t *testing.T) {
	both := []snapshotLogEntry{{SnapshotID: 1}, {SnapshotID: 2}, {SnapshotID: 3}}
	for name, c := range map[string]struct {
		history []snapshotLogEntry
		earlier []metadataLogEntry
		files   int
		sequel  int64
	}{
		"one commit":              {[]snapshotLogEntry{{SnapshotID: 1}, {SnapshotID: 3}}, []metadataLogEntry{{1000}}, 0, 0},
		"one commit, both listed": {both, []metadataLogEntry{{1000}}, 1, 3},
		"one commit on a branch":  {nil, []metadataLogEntry{{1000}}, 1, 3},
		"two commits":             {both, []metadataLogEntry{{1000}, {2000}}, 1, 0},
	} {
		m := newTableBuilder()
		m.commitFiles("append", m.newDataFile("a.parquet", 1)).commitFiles("delete", m.newFile(ice.EntryContentPosDeletes, "x.parquet", 1)).commitFiles("append", m.newDataFile("b.parquet", 1))
		m.metadataJSON["snapshot-log"], m.metadataJSON["metadata-log"] = c.history, c.earlier
		table := m.open()
		var got lake.RowChangingCommit
		files := must.Get(collectFiles(table.AppendedFiles(t.Context(), 1, must.Get(table.Snapshot(t.Context(), lake.SnapshotSelector{})), func(c lake.RowChangingCommit) { got = c })))
		if len(files) != c.files || got.Version != 2 || got.PairedAppendID != c.sequel {
			t.Errorf("%s: got %d files, and skipped %+v", name, len(files), got)
		}
	}
}

// BenchmarkFiles lists 100,000 files with statistics for ten columns.
func BenchmarkFiles(b *testing.B) {
	var columns []ice.NestedField
	counts, bounds := map[int]int64{}, map[int][]byte{}
	for id := 2; id < 12; id++ {
		columns = append(columns, ice.NestedField{ID: id, Name: fmt.Sprint("c", id), Type: []ice.Type{ice.Int64Type{}, ice.StringType{}, ice.TimestampType{}}[id%3]})
		counts[id], bounds[id] = 1, []byte("123456\x01\x00")
	}
	m := newTableBuilder(columns...)
	lists := make([][]*ice.DataFileBuilder, 20)
	for i := range 100_000 {
		f := m.newDataFile(fmt.Sprintf("%040d.parquet", i), int32(i/100)).ColumnSizes(counts).ValueCounts(counts).NullValueCounts(counts)
		lists[i%20] = append(lists[i%20], f.LowerBoundValues(bounds).UpperBoundValues(bounds))
	}
	table := m.commitManifests("append", lists...).open()
	for b.Loop() {
		must.Get(listCurrentFiles(b.Context(), table))
	}
}
