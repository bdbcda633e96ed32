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

	"github.com/millrace/millrace/internal/engine/connectors/tables/lake"
	"github.com/millrace/millrace/internal/tests/must"
)

const (
	vectorA = `"deletionVector":{"storageType":"u","pathOrInlineDv":"ab^-aqEH.-t@S}K{vb[*k^","offset":4,"sizeInBytes":40,"cardinality":6}`
	vectorB = `"deletionVector":{"storageType":"p","pathOrInlineDv":"file:/lake/t/v.bin","offset":1,"sizeInBytes":40,"cardinality":6}`
)

// logs holds small logs, each with its expected files or refusal. They are also the fuzzer's seeds.
var logs = map[string]struct {
	commits []string
	want    string
}{
	"adds and removes":       {[]string{created + added("a") + added("b"), removed("a") + added("c"), added("a") + removed("c")}, "a b"},
	"an add again":           {[]string{created + added("a"), added("a")}, "a"},
	"escapes":                {[]string{created + added("p=a%2520b/c+d%20e")}, "p=a%20b/c+d e"},
	"two spellings":          {[]string{created + added("a%20b") + added("c"), removed("file:///lake/t/a b")}, "c"},
	"a new vector":           {[]string{created + with(added("a"), vectorA), with(added("a"), vectorB) + with(removed("a"), vectorA)}, "a"},
	"unknown actions":        {[]string{created + `{"cdc":{"path":"x"}}{"later":1}{"commitInfo":{"timestamp":"now"}}` + added("a")}, "a"},
	"an unused variant":      {[]string{withFeatures(`"variantType"`, `"rowTracking"`) + described("") + added("a")}, "a"},
	"a removed foreign file": {[]string{created + added("s3://other/a"), removed("s3://other/a")}, ""},

	"a file twice":         {[]string{created + added("a"), with(added("a"), vectorA)}, `!has the file "a" twice`},
	"an absolute path":     {[]string{created + added("/etc/passwd")}, "!outside its folder"},
	"a neighbour":          {[]string{created + added("file:/lake/t2/a")}, "!outside its folder"},
	"escaped dots":         {[]string{created + added("%2E%2E/a")}, "!outside its folder"},
	"a bad escape":         {[]string{created + added("a%2")}, "!invalid path"},
	"a vector outside":     {[]string{created + with(added("a"), strings.Replace(vectorA, "ab^", "..^", 1))}, "!outside its folder"},
	"a vector elsewhere":   {[]string{created + with(added("a"), strings.Replace(vectorB, "lake", "etc", 1))}, "!outside its folder"},
	"a new kind of vector": {[]string{created + with(added("a"), strings.Replace(vectorA, `"u"`, `"z"`, 1))}, `!storage type "z"`},
	"too many deleted":     {[]string{created + with(added("a"), vectorA+`,"stats":"{\"numRecords\":5}"`)}, "!deletion vector of \"a\" is not valid"},
	"a cut commit":         {[]string{created, added("a")[:30]}, "!00000000000000000001.json: action 1: unexpected EOF"},
	"an empty commit":      {[]string{created, ""}, "!it is empty"},
	"two actions in one":   {[]string{created + `{"add":{},"remove":{}}`}, "!several actions"},
	"no protocol":          {[]string{described("")}, "!no protocol"},
	"a later reader":       {[]string{created, strings.Replace(plainProtocol, "1", "4", 1)}, "!reader of version 4"},
	"unknown features":     {[]string{withFeatures(`"catalogManaged","v2Checkpoint","later"`, "") + described("")}, "!can't read: catalogManaged, later"},
	"a variant":            {[]string{plainProtocol + described("", field("v", `{"type":"array","elementType":"variant"}`, ""))}, `!column "v" of the type "variant"`},
	"another format":       {[]string{strings.Replace(created, "parquet", "orc", 1)}, `!format "orc"`},
	"a column twice":       {[]string{plainProtocol + described("", field("ID", `"long"`, ""))}, `!"ID", which lacks a name`},
	"no physical name":     {[]string{withFeatures(`"columnMapping"`, "") + described(`"delta.columnMapping.mode":"name"`)}, `!"id", which lacks a name`},
	"a narrowed type": {
		[]string{plainProtocol + described("", field("n", `"double"`, `"delta.typeChanges":[{"fromType":"long","toType":"double"}]`))},
		`!changed from "long" to "double"`,
	},
	"an unknown partition column": {[]string{plainProtocol + metadataOf(`"q"`, "", field("id", `"long"`, ""))}, `!partitioned by "q"`},
	"a value of another column":   {[]string{created + strings.Replace(added("a"), `"p"`, `"q"`, 1)}, "!values for other columns"},
	"a value of another type":     {[]string{plainProtocol + metadataOf(`"p"`, "", field("p", `"date"`, "")) + added("a")}, `!"a" for "p", which is no DATE`},
}

func TestLogs(t *testing.T) {
	for name, c := range logs {
		t.Run(name, func(t *testing.T) { expect(t, outcome(filesAt(t, withCommits(c.commits...), lake.At{})), c.want) })
	}
}

func TestOnlyAMissingTableDoesNotExist(t *testing.T) {
	if _, err := filesAt(t, withCommits(), lake.At{}); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("without a log: %v", err)
	}
	m := withCommits(created, added("a"), added("b"))
	delete(m.files, log+commitName(1))
	expect(t, outcome(filesAt(t, m, lake.At{})), "!no longer has version 1")
}

// copyOf returns a storage with one of Spark's tables.
func copyOf(name string) *inMemory {
	m, tree := withCommits(), os.DirFS(filepath.Join("testdata", name))
	must.Do(fs.WalkDir(tree, ".", func(path string, entry fs.DirEntry, err error) error {
		if err == nil && !entry.IsDir() {
			m.files[folder+"/"+path], err = fs.ReadFile(tree, path)
		}
		return err
	}))
	return m
}

// named returns the first file whose path contains a text.
func (m *inMemory) named(part string) (first string) {
	for path := range m.files {
		if strings.Contains(path, part) && (first == "" || path < first) {
			first = path
		}
	}
	return first
}

func TestCheckpointsHaveTheFilesOfTheirCommits(t *testing.T) {
	for name, version := range map[string]int64{"vectors": 2, "types": 3, "sidecars": 2} {
		t.Run(name, func(t *testing.T) {
			m := copyOf(name)
			for m.named("checkpoint") != "" {
				delete(m.files, m.named("checkpoint"))
			}
			want := outcome(filesAt(t, m, lake.At{}))

			m = copyOf(name)
			m.clean(version)
			expect(t, outcome(filesAt(t, m, lake.At{})), want)
			expect(t, outcome(filesAt(t, m, lake.At{Version: new(version - 1)})), fmt.Sprint("!its oldest is ", version))
			for _, hint := range []string{"{", `{"version":1}`, `{"version":99}`} {
				m.files[log+hintName] = []byte(hint)
				expect(t, outcome(filesAt(t, m, lake.At{})), want)
			}
		})
	}
}

func TestIncompleteCheckpoints(t *testing.T) {
	m := copyOf("types")
	want := outcome(filesAt(t, m, lake.At{}))
	delete(m.files, m.named("checkpoint.0000000002"))
	expect(t, outcome(filesAt(t, m, lake.At{})), want)
	m.clean(3)
	expect(t, outcome(filesAt(t, m, lake.At{})), "!no longer has version 0")

	m = copyOf("sidecars")
	delete(m.files, m.named("_sidecars/"))
	expect(t, outcome(filesAt(t, m, lake.At{})), "!lacks the file \"_sidecars/")
}

func TestParsedStatisticsGiveBounds(t *testing.T) {
	m := copyOf("types")
	m.clean(3)
	file := must.Get(filesAt(t, m, lake.At{}))[0]
	if id, day := file.Bounds["id"], file.Bounds["day"]; file.Rows != 2 || *id.Min != "0" || *id.Max != "1" || *day.Max != "2026-01-02" {
		t.Errorf("%+v", file)
	}
}

func TestTimeTravel(t *testing.T) {
	recorded := func(second int) string { return fmt.Sprintf(`{"commitInfo":{"inCommitTimestamp":%d000}}`, second) }
	m := withCommits(created+added("a"), added("b"), added("c"),
		recorded(40)+withFeatures("", `"inCommitTimestamp"`)+added("d")+
			described(`"delta.enableInCommitTimestamps":"true","delta.inCommitTimestampEnablementVersion":"3"`),
		recorded(50)+added("e"))
	// The files' times are out of order, as if one writer's clock were behind.
	for version, second := range []int64{10, 30, 20, 1, 99} {
		m.modified[log+commitName(int64(version))] = time.Unix(second, 0)
	}
	for second, want := range map[int64]string{
		9: "!no version from 1970-01-01T00:00:09Z", 10: "a", 25: "a", 39: "a b c", 40: "a b c d", 49: "a b c d", 50: "a b c d e", 100: "a b c d e",
	} {
		expect(t, outcome(filesAt(t, m, lake.At{Time: time.Unix(second, 0)})), want)
	}
	for version, want := range map[int64]string{-1: "!no version -1", 1: "a b", 5: "!its latest is 4"} {
		expect(t, outcome(filesAt(t, m, lake.At{Version: &version})), want)
	}
	for version, second := range map[int64]int64{1: 30, 4: 50} {
		if s := must.Get(Open(m, folder).Snapshot(t.Context(), lake.At{Version: &version})); s.Time.Unix() != second {
			t.Errorf("version %d is from %v", version, s.Time)
		}
	}
}

func TestAppended(t *testing.T) {
	compaction := compacted(removed("a") + removed("b") + added("ab"))
	for name, c := range map[string]struct {
		commits []string
		want    string
	}{
		"nothing":      {nil, ""},
		"a compaction": {[]string{added("b"), compaction, added("c")}, "b c"},
		"a new column": {[]string{described("", field("n", `"long"`, "")) + added("b")}, "b"},
		"a delete":     {[]string{added("b"), `{"commitInfo":{"operation":"DELETE"}}` + removed("a")}, "!updated or deleted in version 2 (DELETE)"},
		"a vector":     {[]string{removed("a") + with(added("a"), vectorA)}, "!updated or deleted in version 1"},
		"a restore":    {[]string{`{"commitInfo":{"operation":"RESTORE"}}` + added("b")}, "!updated or deleted in version 1 (RESTORE)"},
		"new columns":  {[]string{added("b"), removed("b"), metadataOf(`"p"`, "", field("other", `"long"`, ""), field("p", `"string"`, ""))}, "!got other columns in version 3"},
		"a feature":    {[]string{withFeatures(`"later"`, ""), plainProtocol}, "!in version 1 has features"},
	} {
		t.Run(name, func(t *testing.T) {
			table := Open(withCommits(append([]string{created + added("a")}, c.commits...)...), folder)
			s := must.Get(table.Snapshot(t.Context(), lake.At{}))
			expect(t, outcome(appendedAfter(t.Context(), table, 0, s)), c.want)
			expect(t, outcome(appendedAfter(t.Context(), table, s.Version+1, s)), "!has no rows after")
		})
	}
	m := copyOf("types")
	m.clean(3)
	table := Open(m, folder)
	s := must.Get(table.Snapshot(t.Context(), lake.At{}))
	if files := must.Get(appendedAfter(t.Context(), table, 2, s)); len(files) != 2 {
		t.Errorf("across a checkpoint: %s", outcome(files, nil))
	}
	expect(t, outcome(appendedAfter(t.Context(), table, 1, s)), "!no longer has version 2")
}

func TestBoundsAreNeverTooNarrow(t *testing.T) {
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
		add := with(added("a"), fmt.Sprintf(`"stats":%q`, stats))
		m := withCommits(plainProtocol + described("", field("x", `"`+c.of+`"`, "")) + add + with(strings.Replace(add, `"a"`, `"b"`, 1), vectorA))
		files := must.Get(filesAt(t, m, lake.At{}))
		b := files[0].Bounds["x"]
		if got := shown(b.Min) + " " + shown(b.Max); got != c.want || b.Nulls != 2 || files[1].Bounds["x"].Nulls != -1 {
			t.Errorf("%s %s: got %s and %d NULLs, want %s", c.of, stats, got, b.Nulls, c.want)
		}
	}
}

func shown(text *string) string {
	if text == nil {
		return "none"
	}
	return *text
}

func TestDamagedVectors(t *testing.T) {
	m := copyOf("vectors")
	d := must.Get(filesAt(t, m, lake.At{Version: new(int64(2))}))[0].Deletes[0]
	rows := must.Get(Deleted(t.Context(), m, d))
	if rows.GetCardinality() != 105 || !rows.Contains(1999) {
		t.Fatal(rows)
	}
	refused := func(d lake.Deletes, want string) {
		t.Helper()
		_, err := Deleted(t.Context(), m, d)
		expect(t, outcome(nil, err), want)
	}
	content := m.files[d.Path]
	inline := lake.Deletes{Inline: content[d.Offset+4 : d.Offset+d.Length-4], Count: d.Count}
	refused(inline, "")
	inline.Count++
	refused(inline, "!has 105 rows, and the log says 106")
	content[d.Offset+d.Length-5]++
	refused(d, "!checksum is wrong")
	m.files[d.Path] = content[:d.Offset+d.Length-1]
	refused(d, "!can't have")
}

func TestInlineVector(t *testing.T) {
	const inline = `"deletionVector":{"storageType":"i","pathOrInlineDv":"^Bg9^0rr910000000000iXQKl0rr91000005c8Xg2lj-7","sizeInBytes":34,"cardinality":1}`
	m := withCommits(created + with(added("a"), inline))
	if rows := must.Get(Deleted(t.Context(), m, must.Get(filesAt(t, m, lake.At{}))[0].Deletes[0])); rows.String() != "{7}" {
		t.Error(rows)
	}
}

// BenchmarkList lists 100,000 files with the statistics of ten columns.
func BenchmarkList(b *testing.B) {
	change := &lake.Change{Writer: "job", Columns: []lake.Field{{Name: "p", Type: "VARCHAR"}}, PartitionBy: []string{"p"}}
	bounds := map[string]lake.Bounds{}
	for i := range 10 {
		name := fmt.Sprint("column", i)
		of := [][2]string{{"BIGINT", "123456"}, {"VARCHAR", "some text"}, {"DOUBLE", "1.5"}, {"TIMESTAMP", "2026-01-02 03:04:05"}, {"DATE", "2026-01-02"}}[i%5]
		change.Columns, bounds[name] = append(change.Columns, lake.Field{Name: name, Type: of[0]}), lake.Bounds{Min: &of[1], Max: &of[1]}
	}
	for i := range 100_000 {
		file := newFile(fmt.Sprintf("p=%d/part-%036d.parquet", i%100, i))
		file.Bounds, change.Add = bounds, append(change.Add, file)
	}
	m := withCommits()
	table := Open(m, folder)
	must.Do(table.Commit(b.Context(), change))
	list := func(b *testing.B) {
		for b.Loop() {
			must.Get(filesAt(b, m, lake.At{}))
		}
	}
	b.Run("commit", list)
	must.Do(table.Commit(b.Context(), &lake.Change{Writer: "next", Base: must.Get(table.Snapshot(b.Context(), lake.At{}))}))
	must.Get(table.writeCheckpoint(b.Context(), table.latest))
	b.Run("checkpoint", list)
}
