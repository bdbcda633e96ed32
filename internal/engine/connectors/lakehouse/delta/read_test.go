package delta

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/lake"
	"github.com/millrace/millrace/internal/tests/must"
)

const (
	vectorA = `"deletionVector":{"storageType":"u","pathOrInlineDv":"ab^-aqEH.-t@S}K{vb[*k^","offset":4,"sizeInBytes":40,"cardinality":6}`
	vectorB = `"deletionVector":{"storageType":"p","pathOrInlineDv":"file:/lake/t/v.bin","offset":1,"sizeInBytes":40,"cardinality":6}`
)

// logCases holds small logs, each with its expected files or refusal. They are also the fuzzer's seeds.
var logCases = map[string]struct {
	commits []string
	want    string
}{
	"adds and removes":       {[]string{createTableJSON + addJSON("a") + addJSON("b"), removeJSON("a") + addJSON("c"), addJSON("a") + removeJSON("c")}, "a b"},
	"an add again":           {[]string{createTableJSON + addJSON("a"), addJSON("a")}, "a"},
	"escapes":                {[]string{createTableJSON + addJSON("p=a%2520b/c+d%20e")}, "p=a%20b/c+d e"},
	"two spellings":          {[]string{createTableJSON + addJSON("a%20b") + addJSON("c"), removeJSON("file:///lake/t/a b")}, "c"},
	"a new vector":           {[]string{createTableJSON + withJSONMembers(addJSON("a"), vectorA), withJSONMembers(addJSON("a"), vectorB) + withJSONMembers(removeJSON("a"), vectorA)}, "a"},
	"unknown actions":        {[]string{createTableJSON + `{"cdc":{"path":"x"}}{"later":1}{"commitInfo":{"timestamp":"now"}}` + addJSON("a")}, "a"},
	"an unused variant":      {[]string{withFeatures(`"variantType"`, `"rowTracking"`) + metadataJSON("") + addJSON("a")}, "a"},
	"a removed foreign file": {[]string{createTableJSON + addJSON("s3://other/a"), removeJSON("s3://other/a")}, ""},

	"a file twice":         {[]string{createTableJSON + addJSON("a"), withJSONMembers(addJSON("a"), vectorA)}, `!has the file "a" twice`},
	"an absolute path":     {[]string{createTableJSON + addJSON("/etc/passwd")}, "!outside its folder"},
	"a neighbour":          {[]string{createTableJSON + addJSON("file:/lake/t2/a")}, "!outside its folder"},
	"escaped dots":         {[]string{createTableJSON + addJSON("%2E%2E/a")}, "!outside its folder"},
	"a bad escape":         {[]string{createTableJSON + addJSON("a%2")}, "!invalid path"},
	"a vector outside":     {[]string{createTableJSON + withJSONMembers(addJSON("a"), strings.Replace(vectorA, "ab^", "..^", 1))}, "!outside its folder"},
	"a vector elsewhere":   {[]string{createTableJSON + withJSONMembers(addJSON("a"), strings.Replace(vectorB, "lake", "etc", 1))}, "!outside its folder"},
	"a new kind of vector": {[]string{createTableJSON + withJSONMembers(addJSON("a"), strings.Replace(vectorA, `"u"`, `"z"`, 1))}, `!storage type "z"`},
	"too many deleted":     {[]string{createTableJSON + withJSONMembers(addJSON("a"), vectorA+`,"stats":"{\"numRecords\":5}"`)}, "!deletion vector of \"a\" is not valid"},
	"a cut commit":         {[]string{createTableJSON, addJSON("a")[:30]}, "!00000000000000000001.json: action 1: unexpected EOF"},
	"an empty commit":      {[]string{createTableJSON, ""}, "!it is empty"},
	"two actions in one":   {[]string{createTableJSON + `{"add":{},"remove":{}}`}, "!several actions"},
	"no protocol":          {[]string{metadataJSON("")}, "!no protocol"},
	"a later reader":       {[]string{createTableJSON, strings.Replace(plainProtocol, "1", "4", 1)}, "!reader of version 4"},
	"unknown features":     {[]string{withFeatures(`"catalogManaged","v2Checkpoint","later"`, "") + metadataJSON("")}, "!can't read: catalogManaged, later"},
	"a variant":            {[]string{plainProtocol + metadataJSON("", fieldJSON("v", `{"type":"array","elementType":"variant"}`, ""))}, `!column "v" of the type "variant"`},
	"another format":       {[]string{strings.Replace(createTableJSON, "parquet", "orc", 1)}, `!format "orc"`},
	"a column twice":       {[]string{plainProtocol + metadataJSON("", fieldJSON("ID", `"long"`, ""))}, `!"ID", which lacks a name`},
	"no physical name":     {[]string{withFeatures(`"columnMapping"`, "") + metadataJSON(`"delta.columnMapping.mode":"name"`)}, `!"id", which lacks a name`},
	"a narrowed type": {
		[]string{plainProtocol + metadataJSON("", fieldJSON("n", `"double"`, `"delta.typeChanges":[{"fromType":"long","toType":"double"}]`))},
		`!changed from "long" to "double"`,
	},
	"an unknown partition column": {[]string{plainProtocol + customMetadataJSON(`"q"`, "", fieldJSON("id", `"long"`, ""))}, `!partitioned by "q"`},
	"a value of another column":   {[]string{createTableJSON + strings.Replace(addJSON("a"), `"p"`, `"q"`, 1)}, "!values for other columns"},
	"a value of another type":     {[]string{plainProtocol + customMetadataJSON(`"p"`, "", fieldJSON("p", `"date"`, "")) + addJSON("a")}, `!"a" for "p", which is no DATE`},
}

func TestLog_ListsFilesOrRefusesInvalidLog(t *testing.T) {
	for name, c := range logCases {
		t.Run(name, func(t *testing.T) {
			expectOutcome(t, formatOutcome(filesAt(t, storageWithCommits(c.commits...), lake.SnapshotSelector{})), c.want)
		})
	}
}

func TestLog_OnlyMissingTableGivesErrNotExist(t *testing.T) {
	if _, err := filesAt(t, storageWithCommits(), lake.SnapshotSelector{}); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("without a log: %v", err)
	}
	m := storageWithCommits(createTableJSON, addJSON("a"), addJSON("b"))
	delete(m.files, log+commitFileName(1))
	expectOutcome(t, formatOutcome(filesAt(t, m, lake.SnapshotSelector{})), "!no longer has version 1")
}

// loadSparkTable returns a storage with one of Spark's tables.
func loadSparkTable(name string) *memoryStorage {
	m, tree := storageWithCommits(), os.DirFS(filepath.Join("testdata", name))
	must.Do(fs.WalkDir(tree, ".", func(path string, entry fs.DirEntry, err error) error {
		if err == nil && !entry.IsDir() {
			m.files[folder+"/"+path], err = fs.ReadFile(tree, path)
		}
		return err
	}))
	return m
}

// findPathContaining returns the first file whose path contains a text.
func (m *memoryStorage) findPathContaining(part string) (first string) {
	for path := range m.files {
		if strings.Contains(path, part) && (first == "" || path < first) {
			first = path
		}
	}
	return first
}

func TestCheckpoint_ListsSameFilesAsCommits(t *testing.T) {
	for name, version := range map[string]int64{"vectors": 2, "types": 3, "sidecars": 2} {
		t.Run(name, func(t *testing.T) {
			m := loadSparkTable(name)
			for m.findPathContaining("checkpoint") != "" {
				delete(m.files, m.findPathContaining("checkpoint"))
			}
			want := formatOutcome(filesAt(t, m, lake.SnapshotSelector{}))

			m = loadSparkTable(name)
			m.removeLogBefore(version)
			expectOutcome(t, formatOutcome(filesAt(t, m, lake.SnapshotSelector{})), want)
			expectOutcome(t, formatOutcome(filesAt(t, m, lake.SnapshotSelector{Version: new(version - 1)})), fmt.Sprint("!its oldest is ", version))
			for _, hint := range []string{"{", `{"version":1}`, `{"version":99}`} {
				m.files[log+lastCheckpointFileName] = []byte(hint)
				expectOutcome(t, formatOutcome(filesAt(t, m, lake.SnapshotSelector{})), want)
			}
		})
	}
}

func TestCheckpoint_IsIgnoredIfIncomplete(t *testing.T) {
	m := loadSparkTable("types")
	want := formatOutcome(filesAt(t, m, lake.SnapshotSelector{}))
	delete(m.files, m.findPathContaining("checkpoint.0000000002"))
	expectOutcome(t, formatOutcome(filesAt(t, m, lake.SnapshotSelector{})), want)
	m.removeLogBefore(3)
	expectOutcome(t, formatOutcome(filesAt(t, m, lake.SnapshotSelector{})), "!no longer has version 0")

	m = loadSparkTable("sidecars")
	delete(m.files, m.findPathContaining("_sidecars/"))
	expectOutcome(t, formatOutcome(filesAt(t, m, lake.SnapshotSelector{})), "!lacks the file \"_sidecars/")
}

func TestStats_ParsedStatsGiveBounds(t *testing.T) {
	m := loadSparkTable("types")
	m.removeLogBefore(3)
	file := must.Get(filesAt(t, m, lake.SnapshotSelector{}))[0]
	if id, day := file.BoundsByColumn["id"], file.BoundsByColumn["day"]; file.RowCount != 2 || *id.Min != "0" || *id.Max != "1" || *day.Max != "2026-01-02" {
		t.Errorf("%+v", file)
	}
}

func TestSnapshot_IsSelectedByVersionOrTime(t *testing.T) {
	recorded := func(second int) string { return fmt.Sprintf(`{"commitInfo":{"inCommitTimestamp":%d000}}`, second) }
	m := storageWithCommits(createTableJSON+addJSON("a"), addJSON("b"), addJSON("c"),
		recorded(40)+withFeatures("", `"inCommitTimestamp"`)+addJSON("d")+
			metadataJSON(`"delta.enableInCommitTimestamps":"true","delta.inCommitTimestampEnablementVersion":"3"`),
		recorded(50)+addJSON("e"))
	// The files' times are out of order, as if one writer's clock were behind.
	for version, second := range []int64{10, 30, 20, 1, 99} {
		m.modified[log+commitFileName(int64(version))] = time.Unix(second, 0)
	}
	for second, want := range map[int64]string{
		9: "!no version from 1970-01-01T00:00:09Z", 10: "a", 25: "a", 39: "a b c", 40: "a b c d", 49: "a b c d", 50: "a b c d e", 100: "a b c d e",
	} {
		expectOutcome(t, formatOutcome(filesAt(t, m, lake.SnapshotSelector{Time: time.Unix(second, 0)})), want)
	}
	for version, want := range map[int64]string{-1: "!no version -1", 1: "a b", 5: "!its latest is 4"} {
		expectOutcome(t, formatOutcome(filesAt(t, m, lake.SnapshotSelector{Version: &version})), want)
	}
	for version, second := range map[int64]int64{1: 30, 4: 50} {
		if s := must.Get(Open(m, folder).Snapshot(t.Context(), lake.SnapshotSelector{Version: &version})); s.CommittedAt.Unix() != second {
			t.Errorf("version %d is from %v", version, s.CommittedAt)
		}
	}
}

func TestAppendedFiles(t *testing.T) {
	compaction := asCompaction(removeJSON("a") + removeJSON("b") + addJSON("ab"))
	for name, c := range map[string]struct {
		commits []string
		want    string
	}{
		"nothing":      {nil, ""},
		"a compaction": {[]string{addJSON("b"), compaction, addJSON("c")}, "b c"},
		"a new column": {[]string{metadataJSON("", fieldJSON("n", `"long"`, "")) + addJSON("b")}, "b"},
		"a delete":     {[]string{addJSON("b"), `{"commitInfo":{"operation":"DELETE"}}` + removeJSON("a")}, "!updated or deleted in version 2 (DELETE)"},
		"a vector":     {[]string{removeJSON("a") + withJSONMembers(addJSON("a"), vectorA)}, "!updated or deleted in version 1"},
		"a restore":    {[]string{`{"commitInfo":{"operation":"RESTORE"}}` + addJSON("b")}, "!updated or deleted in version 1 (RESTORE)"},
		"new columns":  {[]string{addJSON("b"), removeJSON("b"), customMetadataJSON(`"p"`, "", fieldJSON("other", `"long"`, ""), fieldJSON("p", `"string"`, ""))}, "!partitioning changed in version 3"},
		"a feature":    {[]string{withFeatures(`"later"`, ""), plainProtocol}, "!in version 1 has features"},
	} {
		t.Run(name, func(t *testing.T) {
			table := Open(storageWithCommits(append([]string{createTableJSON + addJSON("a")}, c.commits...)...), folder)
			s := must.Get(table.Snapshot(t.Context(), lake.SnapshotSelector{}))
			expectOutcome(t, formatOutcome(appendedAfter(t.Context(), table, 0, s)), c.want)
			expectOutcome(t, formatOutcome(appendedAfter(t.Context(), table, s.Version+1, s)), "!has no rows after")
		})
	}
	m := loadSparkTable("types")
	m.removeLogBefore(3)
	table := Open(m, folder)
	s := must.Get(table.Snapshot(t.Context(), lake.SnapshotSelector{}))
	if files := must.Get(appendedAfter(t.Context(), table, 2, s)); len(files) != 2 {
		t.Errorf("across a checkpoint: %s", formatOutcome(files, nil))
	}
	expectOutcome(t, formatOutcome(appendedAfter(t.Context(), table, 1, s)), "!no longer has version 2")
}

func TestStats_BoundsAreNeverTooNarrow(t *testing.T) {
	long := strings.Repeat("a", 31)
	for _, c := range []struct{ of, low, high, want string }{
		{"long", "-9223372036854775808", "9223372036854775807", "-9223372036854775808 9223372036854775807"},
		{"byte", `"x"`, "300", "none none"},
		{"double", "-1.5", "2.5", "-1.5 none"},
		{"double", `"NaN"`, `"NaN"`, "none none"},
		{"decimal(38,2)", "1.5E+3", "1.2345678901234568e20", "1500.00 none"},
		{"string", `"a\"},:"`, `"b"`, `a"},: b`},
		{"string", `"` + long + `b"`, `"` + long + `b"`, long + "b " + long + "c"},
		{"string", `"a\ud83d"`, `"ab\ud83d\ufffd"`, "a ac"},
		{"string", `""`, `"` + long + `b\u007f"`, " " + long + "c"},
		{"string", `1`, `"` + long + `b\udbff\udfff"`, "none " + long + "c"},
		{"timestamp", `"2026-01-02T03:04:05.678+01:00"`, `"2026-01-02T03:04:05.678Z"`, "2026-01-02T02:04:05.678000Z 2026-01-02T03:04:05.678999Z"},
		{"timestamp_ntz", `"0001-01-01 00:00:00"`, `"1900-01-01T00:00:00.000"`, "none 1900-01-01 00:01:00.000999"},
		{"date", `"2026-01-02"`, `"+10000-01-01"`, "2026-01-02 none"},
		{"binary", `"a"`, `"b"`, "none none"},
		{"boolean", "false", "{}", "false none"},
	} {
		stats := fmt.Sprintf(`{"numRecords":9, "minValues" : {"s":{"x":[1]},"x": %s }, "maxValues":{"x":%s},"nullCount":{"x":2}}`, c.low, c.high)
		add := withJSONMembers(addJSON("a"), fmt.Sprintf(`"stats":%q`, stats))
		m := storageWithCommits(plainProtocol + metadataJSON("", fieldJSON("x", `"`+c.of+`"`, "")) + add + withJSONMembers(strings.Replace(add, `"a"`, `"b"`, 1), vectorA))
		files := must.Get(filesAt(t, m, lake.SnapshotSelector{}))
		b := files[0].BoundsByColumn["x"]
		if got := formatOptionalText(b.Min) + " " + formatOptionalText(b.Max); got != c.want || b.NullCount != 2 || files[1].BoundsByColumn["x"].NullCount != -1 {
			t.Errorf("%s %s: got %s and %d NULLs, want %s", c.of, stats, got, b.NullCount, c.want)
		}
	}
}

func formatOptionalText(text *string) string {
	if text == nil {
		return "none"
	}
	return *text
}

func TestDeletionVector_IsRefusedIfCorrupt(t *testing.T) {
	m := loadSparkTable("vectors")
	d := must.Get(filesAt(t, m, lake.SnapshotSelector{Version: new(int64(2))}))[0].Deletes[0]
	rows := must.Get(ReadDeletedRows(t.Context(), m, d))
	if rows.GetCardinality() != 105 || !rows.Contains(1999) {
		t.Fatal(rows)
	}
	refused := func(d lake.DeletedRowsRef, want string) {
		t.Helper()
		_, err := ReadDeletedRows(t.Context(), m, d)
		expectOutcome(t, formatOutcome(nil, err), want)
	}
	content := m.files[d.Path]
	inline := lake.DeletedRowsRef{InlineVector: content[d.Offset+4 : d.Offset+d.Length-4], DeletedRowCount: d.DeletedRowCount}
	refused(inline, "")
	inline.DeletedRowCount++
	refused(inline, "!has 105 rows, and the log says 106")
	content[d.Offset+d.Length-5]++
	refused(d, "!checksum is wrong")
	m.files[d.Path] = content[:d.Offset+d.Length-1]
	refused(d, "!can't have")
}

func TestDeletionVector_IsReadInline(t *testing.T) {
	const inline = `"deletionVector":{"storageType":"i","pathOrInlineDv":"^Bg9^0rr910000000000iXQKl0rr91000005c8Xg2lj-7","sizeInBytes":34,"cardinality":1}`
	m := storageWithCommits(createTableJSON + withJSONMembers(addJSON("a"), inline))
	if rows := must.Get(ReadDeletedRows(t.Context(), m, must.Get(filesAt(t, m, lake.SnapshotSelector{}))[0].Deletes[0])); rows.String() != "{7}" {
		t.Error(rows)
	}
}

// BenchmarkList lists 100,000 files with the statistics of ten columns.
func BenchmarkList(b *testing.B) {
	change := &lake.Change{WriterName: "job", Columns: []lake.Field{{Name: "p", Type: "VARCHAR"}}, PartitionBy: []string{"p"}}
	bounds := map[string]lake.ColumnBounds{}
	for i := range 10 {
		name := fmt.Sprint("column", i)
		of := [][2]string{{"BIGINT", "123456"}, {"VARCHAR", "some text"}, {"DOUBLE", "1.5"}, {"TIMESTAMP", "2026-01-02 03:04:05"}, {"DATE", "2026-01-02"}}[i%5]
		change.Columns, bounds[name] = append(change.Columns, lake.Field{Name: name, Type: of[0]}), lake.ColumnBounds{Min: &of[1], Max: &of[1]}
	}
	for i := range 100_000 {
		file := newFile(fmt.Sprintf("p=%d/part-%036d.parquet", i%100, i))
		file.BoundsByColumn, change.AddedFiles = bounds, append(change.AddedFiles, file)
	}
	m := storageWithCommits()
	table := Open(m, folder)
	must.Do(table.Commit(b.Context(), change))
	list := func(b *testing.B) {
		for b.Loop() {
			must.Get(filesAt(b, m, lake.SnapshotSelector{}))
		}
	}
	b.Run("commit", list)
	must.Do(table.Commit(b.Context(), &lake.Change{WriterName: "next", BaseSnapshot: must.Get(table.Snapshot(b.Context(), lake.SnapshotSelector{}))}))
	must.Get(table.writeCheckpoint(b.Context(), table.latestState))
	b.Run("checkpoint", list)
}
