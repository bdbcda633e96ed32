//go:build cgo

package millracetest_test

import (
	"bytes"
	"context"
	"crypto/sha256"
	"fmt"
	"math"
	"math/big"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"
	"github.com/apache/arrow-go/v18/parquet/pqarrow"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/millracetest"
	"github.com/millrace/millrace/worker"
)

type (
	Login struct{ Token string }
	Place struct {
		Region string `json:"region"`
	}
	hiddenRow struct {
		ID    int `json:"id"`
		Login `json:"-"`
	}
	namedRow struct {
		ID    int `json:"id"`
		Place `json:"place"`
	}
	pointerRow struct {
		ID int `json:"id"`
		*Place
	}
	richRow struct {
		Kind  string    `json:"kind,omitempty"`
		Bytes []byte    `json:"bytes"`
		At    time.Time `json:"at"`
		Count int       `json:"count,string"`
		Big   *big.Int  `json:"big,omitzero"`
	}
	csvTaggedRow struct {
		UnitPrice float64 `csv:"unit_price"`
		Secret    string  `csv:"-"`
		Bytes     []byte
	}
	blobs struct {
		Bytes []byte `json:"bytes"`
		N     int    `json:"n,omitempty"`
	}
)

var (
	rich     = richRow{"a", []byte("ab\xff"), time.Unix(1_700_000_000, 123456789).In(time.FixedZone("", 3600)), 7, big.NewInt(12)}
	richJSON = `{"kind":"a","bytes":"YWL/","at":"2023-11-14T23:13:20.123456789+01:00","count":"7","big":12}` + "\n"
)

func emitConstant[O any](name string, value O) worker.Function {
	return worker.Map(name, func(_ context.Context, _ string, emit func(O)) error { emit(value); return nil })
}

func emitRecord[R any](name string) worker.Function {
	return worker.Map(name, func(_ context.Context, r R, emit func(R)) error { emit(r); return nil })
}

func keyedConstant[V any](name string, value V) worker.Function {
	return worker.Keyed(name, func(_ context.Context, _ string, emit func(int8, V)) error { emit(-1, value); return nil }, func(a, _ V) V { return a })
}

func TestGoResult_IsWhatEncodingJSONWrites(t *testing.T) {
	cluster := startCluster(t, millracetest.Config{SQL: true, AllowCommands: []string{"cat"}},
		emitConstant("hidden", hiddenRow{1, Login{"abc"}}), emitConstant("named", namedRow{1, Place{"eu"}}), emitRecord[namedRow]("named-again"),
		emitConstant("nil", pointerRow{ID: 1}), emitConstant("pointer", pointerRow{1, &Place{"eu"}}), emitRecord[pointerRow]("pointer-again"),
		emitConstant("rich", rich), emitRecord[string]("text"), emitConstant("csv", csvTaggedRow{math.NaN(), "s", []byte("a")}),
		keyedConstant("keyed", blobs{Bytes: []byte("abcd")}), keyedConstant("keyed-time", rich.At))

	const describe = `{sql: "SELECT typeof(bytes), typeof(count), epoch_ns(\"at\") FROM input"}`
	for _, c := range []struct{ stages, format, want string }{
		{"{function: hidden}", "json", `{"id":1}` + "\n"},
		{"{function: hidden}", "csv", "id\n1\n"},
		{"{function: named}", "json", `{"id":1,"place":{"region":"eu"}}` + "\n"},
		{"{function: named}, {function: named-again}", "json", `{"id":1,"place":{"region":"eu"}}` + "\n"},
		{`{sql: "SELECT 1 AS id, 'eu' AS region FROM input"}, {function: named-again}`, "json", `{"id":1,"place":{"region":"eu"}}` + "\n"},
		{"{function: nil}", "csv", "id,region\n1,\n"},
		{"{function: nil}, {function: pointer-again}", "json", `{"id":1}` + "\n"},
		{"{function: pointer}, {function: pointer-again}", "csv", "id,region\n1,eu\n"},
		{"{function: rich}", "json", richJSON},
		{"{function: rich}, {function: text}", "lines", richJSON},
		{"{function: rich}, {command: cat, command_options: {input_format: json}}", "lines", richJSON},
		{"{function: rich}, " + describe, "lines", "BLOB\tBIGINT\t1700000000123456000\n"},
		{"{function: csv}", "json", `{"unit_price":null,"Bytes":"YQ=="}` + "\n"},
		{"{function: keyed}", "json", `{"key":-1,"bytes":"YWJjZA=="}` + "\n"},
		{"{function: keyed-time}", "json", `{"key":-1,"value":"2023-11-14T23:13:20.123456789+01:00"}` + "\n"},
	} {
		job := fmt.Sprintf("{source: {records: [a]}, stages: [%s], sink: {format: %s}}", c.stages, c.format)
		shuffled := "{batch: {partitions: 2}, " + job[1:]
		for _, job := range []string{job, shuffled} {
			if got, err := cluster.Run(t.Context(), job); err != nil || got != c.want {
				t.Errorf("%s: got %q, %v; want %q", job, got, err, c.want)
			}
		}
	}
}

func TestGoResult_BytesSurviveJSONLinesAndArrays(t *testing.T) {
	cluster := startCluster(t, millracetest.Config{SQL: true}, emitRecord[blobs]("echo"))
	rows := []string{`{"bytes":"YWJjZA=="}`, `{"bytes":"/9j/","n":2}`, `{"bytes":null}`}
	lines := strings.Join(rows, "\n") + "\n"
	for name, content := range map[string]string{"a.jsonl": lines, "a.json": "[" + strings.Join(rows, ",\n") + "]"} {
		spec := parseSpec(`stages {function: "echo"} sink {format: FORMAT_JSON}`)
		job := must.Get(cluster.Client.SubmitData(t.Context(), spec, "", api.FromBytes(name, []byte(content))))
		if got := readResult(t, cluster.Client, job.GetId()); got != lines {
			t.Errorf("%s: got %s, want %s", name, got, lines)
		}
	}
}

func TestGoResult_BytesSurviveStream(t *testing.T) {
	cluster := startCluster(t, millracetest.Config{}, emitRecord[blobs]("echo"))
	const line = `{"bytes":"YWJjZA=="}`
	job := submitAppended(t, cluster, `stages {function: "echo"}`)
	must.OK(t, job.producer.Append(t.Context(), []byte(line+"\n"), 1))
	job.wantCommit(line)
	job.endInput()
}

func TestGoResult_IsAppendedToPartitionedJSON(t *testing.T) {
	folder := t.TempDir()
	cluster := startCluster(t, millracetest.Config{SQL: true, DataRoots: []string{folder}},
		emitConstant("rich", rich), emitConstant("other", struct {
			Kind  string `json:"kind"`
			Bytes []int  `json:"bytes,omitempty"`
			Big   bool   `json:"big"`
		}{Kind: "a"}))

	const job = "{source: {records: [a]}, stages: [{function: %s}], sink: {format: json, files: {folder: %s/out, if_exists: append, partition_by: [kind]}}}"
	for range 2 {
		if failure := runToFailure(t, cluster, fmt.Sprintf(job, "rich", folder)); failure != "" {
			t.Fatal(failure)
		}
	}
	var got []byte
	for _, path := range must.Get(filepath.Glob(folder + "/out/kind=a/part-*")) {
		got = append(got, must.Get(os.ReadFile(path))...)
	}
	if want := strings.Repeat(strings.Replace(richJSON, `"kind":"a",`, "", 1), 2); string(got) != want {
		t.Errorf("got %s, want %s", got, want)
	}
	if failure := runToFailure(t, cluster, fmt.Sprintf(job, "other", folder)); !strings.Contains(failure, "in the folder, but") {
		t.Errorf("got %q for rows that don't fit the folder", failure)
	}
}

func TestGoResult_InvalidUTF8IsKeptOrBad(t *testing.T) {
	type text struct{ S string }
	folder := t.TempDir()
	cluster := startCluster(t, millracetest.Config{DataRoots: []string{folder}}, emitRecord[text]("again"),
		worker.Map("cut", func(_ context.Context, s string, emit func(text)) error { emit(text{s[:3]}); return nil }),
		worker.Map("line", func(_ context.Context, s string, emit func(string)) error { emit(s[:3]); return nil }),
		worker.Keyed("key", func(_ context.Context, s string, emit func(string, string)) error { emit(s[:3], s[:3]); return nil },
			func(a, _ string) string { return a }),
		worker.Keyed("collect", func(_ context.Context, s string, emit func(int, []string)) error {
			emit(1, []string{s[:3]})
			return nil
		},
			func(a, b []string) []string { return slices.Concat(a, b) }),
		worker.Keyed("combine", func(_ context.Context, s string, emit func(int, string)) error { emit(1, s); return nil },
			func(_, b string) string { return b[:3] }))

	const job = "{source: {records: [abc, abé]}, stages: [{function: %s}], sink: {format: %s}%s}"
	const shuffle, skip = ", batch: {partitions: 2}", ", limits: {max_bad: 1}"
	for _, c := range []struct{ function, format, more, want string }{
		{"cut", "csv", "", "S\nabc\nab\xc3\n"},
		{"cut}, {function: again", "csv", "", "S\nabc\nab\xc3\n"},
		{"key", "lines", "", "abc\tabc\nab\xc3\tab\xc3\n"},
		{"key", "lines", shuffle, "abc\tabc\nab\xc3\tab\xc3\n"},
		{"cut", "json", skip, `{"S":"abc"}` + "\n"},
		{"key", "json", skip + shuffle, `{"key":"abc","value":"abc"}` + "\n"},
		{"collect", "json", skip, `{"key":1,"value":["abc"]}` + "\n"},
		{"cut", "json", "", ""}, {"cut", "parquet", "", ""}, {"cut", "arrow", "", ""}, {"line", "json", "", ""}, {"line", "parquet", "", ""},
		{"key", "parquet", "", ""}, {"collect", "csv", shuffle, ""}, {"combine", "parquet", "", ""},
	} {
		job := fmt.Sprintf(job, c.function, c.format, c.more)
		got, err := cluster.Run(t.Context(), job)
		if c.want == "" && (err == nil || !strings.Contains(err.Error(), "UTF-8")) || c.want != "" && (err != nil || got != c.want) {
			t.Errorf("%s: got %q, %v; want %q", job, got, err, c.want)
		}
	}
}

func TestGoRecord_BytesReceiveContentOfWholeFile(t *testing.T) {
	cluster := startCluster(t, millracetest.Config{SQL: true}, worker.Map("hash", func(_ context.Context, content []byte, emit func(string)) error {
		emit(fmt.Sprintf("%x", sha256.Sum256(content)))
		return nil
	}))
	jpeg := append([]byte("\xff\xd8\xff\xe0\x00\x10JFIF\x00"), bytes.Repeat([]byte("\n\x00\xfe\r\n"), 14_000)...)
	for _, c := range []struct {
		name, spec string
		content    []byte
	}{
		{"a.jpg", ``, jpeg},
		{"a.jpg", `stages {sql: "FROM input WHERE size > 0"}`, jpeg},
		{"a.txt", `source {format: FORMAT_FILES}`, []byte("two\nlines\n")},
		{"empty", `source {format: FORMAT_FILES}`, nil},
	} {
		job := must.Get(cluster.Client.SubmitData(t.Context(), parseSpec(c.spec+` stages {function: "hash"}`), "", api.FromBytes(c.name, c.content)))
		if got, want := readResult(t, cluster.Client, job.GetId()), fmt.Sprintf("%x\n", sha256.Sum256(c.content)); got != want {
			t.Errorf("%s %s: got %q, want %q", c.name, c.spec, got, want)
		}
	}
}

func TestGoRecord_HasNanosecondsOfParquetOnEveryWorker(t *testing.T) {
	folder := t.TempDir()
	schema := arrow.NewSchema([]arrow.Field{
		{Name: "ts", Type: arrow.FixedWidthTypes.Timestamp_ns}, {Name: "took", Type: arrow.PrimitiveTypes.Int64},
	}, nil)
	b := array.NewRecordBuilder(memory.DefaultAllocator, schema)
	b.Field(0).(*array.TimestampBuilder).Append(1700000000123456789)
	b.Field(1).(*array.Int64Builder).Append(5)
	var file bytes.Buffer
	table := array.NewTableFromRecords(schema, []arrow.RecordBatch{b.NewRecordBatch()})
	must.OK(t, pqarrow.WriteTable(table, &file, 1, nil, pqarrow.DefaultWriterProps()))
	must.OK(t, os.WriteFile(folder+"/ns.parquet", file.Bytes(), 0o600))

	type record struct {
		TS   time.Time
		Took string
	}
	nanos := worker.Map("nanos", func(_ context.Context, r record, emit func(string)) error {
		emit(fmt.Sprint(r.TS.Nanosecond(), " ", r.Took))
		return nil
	})
	for _, hasSQL := range []bool{false, true} {
		cluster := startCluster(t, millracetest.Config{SQL: hasSQL, DataRoots: []string{folder}}, nanos)
		got, err := cluster.Run(t.Context(), "{source: {files: ["+folder+"/ns.parquet]}, stages: [{function: nanos}]}")
		if err != nil || got != "123456789 5\n" {
			t.Errorf("with SQL %t: got %q, %v", hasSQL, got, err)
		}
	}
}
