package source

import (
	"bytes"
	"errors"
	"fmt"
	"path/filepath"
	"strings"
	"testing"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/extensions"
	"github.com/apache/arrow-go/v18/arrow/memory"
	"github.com/apache/arrow-go/v18/parquet"
	"github.com/apache/arrow-go/v18/parquet/pqarrow"
	"github.com/twmb/avro"
	"github.com/twmb/avro/ocf"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/must"
)

const (
	sparkVersion   = "org.apache.spark.version"
	legacyDateTime = "org.apache.spark.legacyDateTime"
	legacyINT96    = "org.apache.spark.legacyINT96"
)

// buildParquet returns a Parquet file with the column v, and a row group for each value. The values are a JSON list.
// Timestamps in nanoseconds are stored as INT96.
func buildParquet(t *testing.T, declared map[string]string, typ arrow.DataType, values string, options ...parquet.WriterProperty) string {
	t.Helper()
	column, _, err := array.FromJSON(memory.DefaultAllocator, typ, strings.NewReader(values))
	if err != nil {
		t.Fatal(err)
	}
	schema := arrow.NewSchema([]arrow.Field{field("v", typ)}, new(arrow.MetadataFrom(declared)))
	table := array.NewTableFromSlice(schema, [][]arrow.Array{{column}})
	asINT96 := pqarrow.WithDeprecatedInt96Timestamps(typ == arrow.FixedWidthTypes.Timestamp_ns)
	var file bytes.Buffer
	if err := pqarrow.WriteTable(table, &file, 1, parquet.NewWriterProperties(options...), pqarrow.NewArrowWriterProperties(asINT96)); err != nil {
		t.Fatal(err)
	}
	return file.String()
}

// buildEmptyAvro returns an Avro file without records.
func buildEmptyAvro(t *testing.T, fields string, declared map[string][]byte) string {
	t.Helper()
	var file bytes.Buffer
	text := `{"type":"record","name":"r","fields":[` + fields + `]}`
	w, err := ocf.NewWriter(&file, avro.MustParse(`"null"`), ocf.WithSchema(text), ocf.WithMetadata(declared))
	if err != nil || w.Close() != nil {
		t.Fatal(err)
	}
	return file.String()
}

// ignoredFeatureWarnings returns the files and the columns that the warnings about files with the given contents name.
func ignoredFeatureWarnings(t *testing.T, contents ...string) (named string) {
	t.Helper()
	src := &pb.Source{Folder: t.TempDir()}
	for i, content := range contents {
		src.Files = append(src.Files, fmt.Sprint(i))
		writeFile(t, filepath.Join(src.Folder, fmt.Sprint(i)), content)
	}
	o := Options{OnNote: func(n *pb.Note) {
		if note.IgnoredMeaning.Is(n) {
			named += strings.ReplaceAll(n.Values["files"], src.Folder+"/", "") + ": " + n.Values["columns"]
		}
	}}
	fragments, err := ListWithoutStats(t.Context(), src, o)
	if err == nil {
		_, err = Sniff(t.Context(), src, fragments, o)
	}
	if err != nil {
		t.Fatal(err)
	}
	return named
}

// legacyCalendarColumnsByFile returns the columns that planning marks in files with the given contents.
func legacyCalendarColumnsByFile(t *testing.T, contents ...string) string {
	t.Helper()
	src := &pb.Source{}
	for i, content := range contents {
		src.Files = append(src.Files, writeFile(t, filepath.Join(t.TempDir(), fmt.Sprint(i)), content))
	}
	fragments, _ := mustListAndSniff(t, src)
	var columns [][]string
	for _, f := range fragments {
		columns = append(columns, f.GetLegacyCalendarColumns())
	}
	return fmt.Sprint(columns)
}

func TestLegacyCalendar_MarksColumnsThatMayBeOld(t *testing.T) {
	type keys = map[string]string
	types := arrow.FixedWidthTypes
	legacy := keys{sparkVersion: "3.5.1", legacyDateTime: ""}
	for _, c := range []struct {
		declared keys
		typ      arrow.DataType
		values   string
		isMarked bool
	}{
		{legacy, types.Date32, `["2020-01-01", "1582-10-14", null]`, true},
		{legacy, types.Date32, `["2020-01-01", "1582-10-15", null]`, false},
		{legacy, arrow.ListOf(types.Date32), `[["0001-01-01"]]`, true},
		{legacy, types.Timestamp_us, `["1899-12-31T23:59:59Z"]`, true},
		{legacy, types.Timestamp_us, `["1900-01-01T00:00:00Z"]`, false},
		{legacy, types.Timestamp_ms, `["1899-12-31T23:59:59Z"]`, true},
		{legacy, types.Timestamp_ms, `["1900-01-01T00:00:00Z"]`, false},
		{legacy, arrow.PrimitiveTypes.Int32, `[-719164]`, false},
		{legacy, types.Timestamp_ns, `["1800-01-01T00:00:00Z"]`, false},
		{keys{sparkVersion: "3.5.1", legacyINT96: ""}, types.Timestamp_ns, `["1800-01-01T00:00:00Z"]`, true},
		{keys{sparkVersion: "3.5.1", legacyINT96: ""}, types.Date32, `["0001-01-01"]`, false},
		{keys{sparkVersion: "3.0.3"}, types.Timestamp_ns, `["1800-01-01T00:00:00Z"]`, true},
		{keys{sparkVersion: "3.1.0"}, types.Timestamp_ns, `["1800-01-01T00:00:00Z"]`, false},
		{keys{sparkVersion: "2.4.8"}, types.Date32, `["0001-01-01"]`, true},
		{keys{sparkVersion: "3.0.0"}, types.Date32, `["0001-01-01"]`, false},
		{keys{"org.apache.spark.sql.parquet.row.metadata": "{}"}, types.Date32, `["0001-01-01"]`, true},
		{nil, types.Date32, `["0001-01-01"]`, false},
	} {
		if got := legacyCalendarColumnsByFile(t, buildParquet(t, c.declared, c.typ, c.values)); (got == "[[v]]") != c.isMarked {
			t.Errorf("%v, %s, %s: got %q", c.declared, c.typ, c.values, got)
		}
	}
	// The files have one schema, and differ only in their statistics.
	young := buildParquet(t, legacy, types.Date32, `["2020-01-01"]`)
	unknown := buildParquet(t, legacy, types.Date32, `["2020-01-01"]`, parquet.WithStats(false))
	if got := legacyCalendarColumnsByFile(t, young, unknown, young, unknown); got != "[[] [v] [] [v]]" {
		t.Errorf("without statistics: got %q", got)
	}
	const fields = `{"name":"n","type":"int"},{"name":"d","type":["null",{"type":"int","logicalType":"date"}]}`
	if got := legacyCalendarColumnsByFile(t, buildEmptyAvro(t, fields, nil), buildEmptyAvro(t, fields, map[string][]byte{sparkVersion: []byte("2.4.8")})); got != "[[] [d]]" {
		t.Errorf("Avro: got %q", got)
	}
}

func TestLegacyCalendar_ConvertsDatesOfLakeTable(t *testing.T) {
	content := buildParquet(t, map[string]string{legacyDateTime: ""}, arrow.FixedWidthTypes.Date32, `["0001-01-01"]`)
	f := &workpb.Fragment{Path: writeFile(t, filepath.Join(t.TempDir(), "a"), content), SizeBytes: int64(len(content)), Lake: &workpb.LakeFile{Rows: 1}}
	SetRowCount(f, 1)
	plan := &workpb.Plan{
		Format: pb.Format_FORMAT_PARQUET, Columns: []*workpb.Column{{Name: "born", Type: "DATE"}},
		LakeSchema: &workpb.LakeSchema{Fields: []*workpb.LakeField{{Name: "born", Type: "DATE", Stored: []string{"v"}}}},
	}
	part := NewReader(&pb.Source{}, plan, Options{}).Parts(wholeFileSplits([]*workpb.Fragment{f}))[0]
	if got := must.Get(part.ResolveLakehouseFile(t.Context())).LegacyCalendarColumns; fmt.Sprint(got) != "[born]" {
		t.Errorf("the part marks %v", got)
	}
	var dates string
	for b, err := range part.Records(t.Context()) {
		must.OK(t, err)
		dates += b.Column(0).ValueStr(0)
	}
	if dates != "0001-01-03" { // the Julian name of the stored day
		t.Errorf("got %q", dates)
	}
}

func TestIgnoredFeatures_WarnOnAvroAliasesAndDefaults(t *testing.T) {
	const (
		name     = `{"name":"name","type":"string"}`
		renamed  = `{"name":"full","type":"string","aliases":["name"]}`
		currency = `{"name":"cur","type":"string","default":"EUR"}`
		optional = `{"name":"cur","type":["null","string"],"default":null}`
	)
	nested := func(fields string) string {
		return `{"name":"in","type":{"type":"array","items":{"type":"record","name":"in","fields":[` + fields + `]}}}`
	}
	for _, c := range []struct {
		schemas []string
		want    string
	}{
		{[]string{name, renamed + "," + currency}, `1 file, 0: full (earlier name), cur (default "EUR")`},
		{[]string{renamed, renamed, name}, "1 file, 2: full (earlier name)"},
		{[]string{name, name + "," + optional, name + "," + currency}, `1 file, 0: cur (default "EUR")`},
		{[]string{nested(name), nested(renamed)}, "1 file, 0: in.full (earlier name)"},
		{[]string{renamed + "," + currency, currency + "," + renamed}, ""},
		{[]string{name, name + "," + optional}, ""},
		{[]string{optional, optional + "," + renamed}, ""},
	} {
		var contents []string
		for _, fields := range c.schemas {
			contents = append(contents, buildEmptyAvro(t, fields, nil))
		}
		if got := ignoredFeatureWarnings(t, contents...); got != c.want {
			t.Errorf("%s: got %q, want %q", c.schemas, got, c.want)
		}
	}
}

func TestIgnoredFeatures_WarnOnAvroLogicalTypes(t *testing.T) {
	const seconds = `{"type":"long","logicalType":"timestamp-seconds"}`
	for typ, want := range map[string]string{
		`["null",` + seconds + `]`: "1 file, 0: v (timestamp-seconds)",
		`{"type":"record","name":"in","fields":[{"name":"at","type":` + seconds + `}]}`: "1 file, 0: v.at (timestamp-seconds)",
		`{"type":"long","logicalType":"date"}`:                                          "1 file, 0: v (date)",
		`{"type":"bytes","logicalType":"decimal","precision":2,"scale":3}`:              "1 file, 0: v (invalid decimal)",
		`{"type":"bytes","logicalType":"decimal","precision":4,"scale":3}`:              "",
		`{"type":"long","logicalType":"timestamp-nanos"}`:                               "",
		`{"type":"string","logicalType":"varchar"}`:                                     "",
	} {
		if got := ignoredFeatureWarnings(t, buildEmptyAvro(t, `{"name":"v","type":`+typ+`}`, nil)); got != want {
			t.Errorf("%s: got %q, want %q", typ, got, want)
		}
	}
}

func TestParquet_ReportsBool8AsLossy(t *testing.T) {
	schema := arrow.NewSchema([]arrow.Field{field("v", extensions.NewBool8Type())}, nil)
	var file bytes.Buffer
	w, err := pqarrow.NewFileWriter(schema, &file, nil, pqarrow.NewArrowWriterProperties(pqarrow.WithStoreSchema()))
	must.Do(err)
	must.Do(w.Close())
	_, sniffed := mustListAndSniff(t, fileSource(writeFile(t, filepath.Join(t.TempDir(), "a"), file.String())))
	if lost := sniffed.FileSchemas[0].DataLossOnRead["v"]; !strings.Contains(lost, "bool8") {
		t.Errorf("got %q", lost)
	}
}

// tryReadContent returns the error of planning and reading a file.
func tryReadContent(t *testing.T, content string) error {
	t.Helper()
	src := fileSource(writeFile(t, filepath.Join(t.TempDir(), "a"), content))
	fragments, s, err := listAndSniff(t, src)
	if err != nil {
		return err
	}
	for _, err := range newTestReader(src, s).Parts(wholeFileSplits(fragments))[0].Records(t.Context()) {
		if err != nil {
			return err
		}
	}
	return nil
}

func TestRead_RejectsConcatenatedBinaryFiles(t *testing.T) {
	ints := func(values string, options ...parquet.WriterProperty) string {
		return buildParquet(t, nil, arrow.PrimitiveTypes.Int64, values, options...)
	}
	indexed := []parquet.WriterProperty{parquet.WithBloomFilterEnabled(true), parquet.WithPageIndexEnabled(true)}
	for name, pair := range map[string][2]string{
		"Parquet":              {ints("[1]"), ints("[2]")},
		"Parquet with indexes": {ints("[1]"), ints("[1, 2, 3, 4, 5, 6, 7, 8, 9]", indexed...)},
		"Arrow files":          {arrowFileOfNumbers(t, false, 2), arrowFileOfNumbers(t, false, 2)},
		"an empty Arrow file":  {arrowFileOfNumbers(t, false, 2), arrowFileOfNumbers(t, false)},
		"Arrow streams":        {arrowFileOfNumbers(t, true, 2), arrowFileOfNumbers(t, true, 2)},
		"a stream and a file":  {arrowFileOfNumbers(t, true, 2), arrowFileOfNumbers(t, false, 2)},
	} {
		forms := []func(string) string{func(plain string) string { return plain }}
		if !strings.HasPrefix(name, "Parquet") {
			forms = append(forms, func(plain string) string { return string(compressorByExtension[".gz"](plain)) })
		}
		for i, stored := range forms {
			if err := errors.Join(tryReadContent(t, stored(pair[0])), tryReadContent(t, stored(pair[1]))); err != nil {
				t.Errorf("%s, form %d, alone: %v", name, i, err)
			}
			if err := tryReadContent(t, stored(pair[0]+pair[1])); err == nil || !strings.Contains(err.Error(), "joined by cat") {
				t.Errorf("%s, form %d: got %v", name, i, err)
			}
		}
	}
	if err := tryReadContent(t, arrowFileOfNumbers(t, true, 2)+"\x00\x00\n"); err != nil {
		t.Errorf("padding: %v", err)
	}
}

func TestArrow_RejectsGzippedPolarsFile(t *testing.T) {
	const start = "ARROW1\x00\x00\x04\x00\x00\x00\xf2\xff\xff\xff\x14\x00\x00\x00"
	if err := tryReadContent(t, gzipped(start)); !strings.Contains(fmt.Sprint(err), "decompress it first") {
		t.Errorf("got %v", err)
	}
}
