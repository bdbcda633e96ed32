//go:build cgo

package sql

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/engine/source/remoteparquet"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// writeParquet writes a query's result to a Parquet file, in row groups of 2048 rows.
func writeParquet(t *testing.T, path, query string) {
	t.Helper()
	if err := openDB(t).Exec(t.Context(), fmt.Sprintf("COPY (%s) TO %s (FORMAT parquet, ROW_GROUP_SIZE 2048)", query, duckdb.QuoteString(path))); err != nil {
		t.Fatal(err)
	}
}

// parquetPart returns a part that covers a whole Parquet file.
func parquetPart(t *testing.T, path string) processor.Part {
	t.Helper()
	part := processor.Part{Name: path, UserPath: filepath.Base(path), HivePartitionPath: filepath.Dir(path), IsWholeFile: true}
	part.CheckUnchanged = func() error {
		if _, err := os.Stat(path); err != nil {
			return processor.InputMissing("%v", err)
		}
		return nil
	}
	if rows, err := openDB(t).Rows(t.Context(), "SELECT num_rows FROM parquet_file_metadata("+escapedPathListSQL([]string{path})+")"); err == nil {
		part.ToRow, _ = strconv.ParseInt(rows[0][0], 10, 64)
	}
	return part
}

// slicePart returns the rows [from, to) of a part, as a new part.
func slicePart(part processor.Part, from, to int64) processor.Part {
	part.IsWholeFile, part.FromRow, part.ToRow = false, from, to
	return part
}

func parquetInput(cols []*workpb.Column, parts ...processor.Part) processor.Input {
	return processor.Input{Format: pb.Format_FORMAT_PARQUET, Columns: cols, Parts: parts}
}

func TestParquet_ReadsWholeFilesAndRowRanges(t *testing.T) {
	dir := t.TempDir()
	path, link := filepath.Join(dir, "it's a.parquet"), filepath.Join(dir, "link")
	writeParquet(t, path, "SELECT range AS n, 'x' AS s FROM range(10000)")
	writeParquet(t, filepath.Join(dir, "b.parquet"), "SELECT 'y' AS s, (range + 10000)::INTEGER AS n FROM range(100)")
	if err := os.Symlink("b.parquet", link); err != nil {
		t.Fatal(err)
	}
	a, b := parquetPart(t, path), parquetPart(t, link)
	for _, c := range []struct {
		parts []processor.Part
		want  string
	}{
		{[]processor.Part{a, b}, "10100|50999950|2"},
		{[]processor.Part{slicePart(a, 3000, 5000)}, "2000|7999000|1"},
		{[]processor.Part{slicePart(a, 9999, 10000), b, slicePart(a, 0, 1)}, "102|1014949|2"},
	} {
		at := newAttempt(t)
		rows, err := runQuery(t, at, "SELECT count(*), sum(n)::BIGINT, count(DISTINCT s) FROM batch", parquetInput(columns("n BIGINT", "s VARCHAR"), c.parts...))
		wantRows(t, rows, err, c.want)
		if count, _, _ := strings.Cut(c.want, "|"); fmt.Sprint(at.records) != count {
			t.Errorf("%d records were counted, want %s", at.records, count)
		}
	}
	rows, err := runQuery(t, newAttempt(t), "SELECT n FROM batch LIMIT 3", parquetInput(columns("n BIGINT"), slicePart(a, 4097, 4099), b))
	wantRows(t, rows, err, "4097", "4098", "10000")
}

// Each file's values are cast to the plan's type, regardless of the other files in the batch.
func TestParquet_CastsMixedSchemasToPlannedTypes(t *testing.T) {
	dir := t.TempDir()
	part := func(name, query string) processor.Part {
		path := filepath.Join(dir, name)
		if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
			t.Fatal(err)
		}
		writeParquet(t, path, query)
		return parquetPart(t, path)
	}
	all := columns("n VARCHAR", "v VARIANT", "l DOUBLE[]", "day VARCHAR")
	in := parquetInput(all[:3],
		part("day=1/a.parquet", "SELECT 9007199254740993 AS n, 1::VARIANT AS v"),
		part("day=%C3%A4/b.parquet", "SELECT 1.5::DOUBLE AS N, [1, 2] AS l"),
		part("day=NULL/c.parquet", "SELECT {'a': 1} AS v, 7 AS more"),
	)
	in.HasMixedSchemas = true
	step := &workpb.SqlStep{Query: "SELECT n, v::VARCHAR AS v, l::VARCHAR AS l, day FROM batch", Columns: all}
	rows, err := runSQL(t, newAttempt(t), step, in)
	wantRows(t, rows, err, "9007199254740993|1|(null)|1", "1.5|(null)|[1.0, 2.0]|ä", "(null)|{'a': 1}|(null)|(null)")
	in.Parts = []processor.Part{slicePart(in.Parts[1], 0, 1)}
	rows, err = runSQL(t, newAttempt(t), step, in)
	wantRows(t, rows, err, "1.5|(null)|[1.0, 2.0]|ä")
}

// A path is not treated as a glob pattern, and the column `filename` shows the path unchanged.
func TestParquet_PathIsNotGlob(t *testing.T) {
	dir := t.TempDir()
	var parts []processor.Part
	for i, name := range []string{"a[1]*.parquet", "a1.parquet", "a1x.parquet"} {
		writeParquet(t, filepath.Join(dir, name), fmt.Sprintf("SELECT %d AS n FROM range(3)", i))
		parts = append(parts, parquetPart(t, filepath.Join(dir, name)))
	}
	union, err := parquetInputSQL(parquetInput(columns("n BIGINT"), parts[0], parts[1], slicePart(parts[2], 1, 2)), columns("n BIGINT", "filename VARCHAR"), 0)
	if err != nil {
		t.Fatal(err)
	}
	rows, err := openDB(t).Rows(t.Context(), "SELECT DISTINCT n, filename FROM ("+union+") ORDER BY n")
	if got := fmt.Sprint(rows); err != nil || got != "[[0 a[1]*.parquet] [1 a1.parquet] [2 a1x.parquet]]" {
		t.Errorf("%v, %v", got, err)
	}
}

// A value from a folder name replaces the value of the file's own column.
func TestParquet_PartitionFolderOverridesColumn(t *testing.T) {
	dir := t.TempDir()
	var parts []processor.Part
	for _, day := range []string{"01", "x"} {
		path := filepath.Join(dir, "day="+day, "a.parquet")
		if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
			t.Fatal(err)
		}
		writeParquet(t, path, "SELECT 1 AS n, 'own' AS day")
		parts = append(parts, parquetPart(t, path))
		parts[len(parts)-1].UserPath = "in " + day
	}
	union, err := parquetInputSQL(parquetInput(columns("n BIGINT"), parts...), columns("n BIGINT", "day VARCHAR", "filename VARCHAR"), 0)
	if err != nil {
		t.Fatal(err)
	}
	rows, err := openDB(t).Rows(t.Context(), "SELECT day, filename FROM ("+union+") WHERE day = 'x'")
	if got := fmt.Sprint(rows); err != nil || got != "[[x in x]]" {
		t.Errorf("%v, %v", got, err)
	}
	// If the plan lists `day` among the file's own columns, the file's value is used. Otherwise the value comes
	// from the folder name.
	for own, want := range map[string]string{"": "01", "day VARCHAR": "own"} {
		in := parquetInput(columns("n BIGINT", own), parts[0])
		days, err := runSQL(t, newAttempt(t), &workpb.SqlStep{Query: "SELECT day FROM batch", Columns: columns("n BIGINT", "day VARCHAR")}, in)
		wantRows(t, days, err, want)
	}
}

func TestParquet_FailsOnMissingOrCorruptFile(t *testing.T) {
	in := parquetInput(columns("n BIGINT"), parquetPart(t, "/nowhere/x.parquet"))
	_, err := runQuery(t, newAttempt(t), "FROM batch", in)
	if f, ok := errors.AsType[*processor.Failure](err); !ok || f.Class != pb.OutcomeClass_OUTCOME_CLASS_INPUT_MISSING {
		t.Errorf("a file that is gone: %v", err)
	}
	broken := filepath.Join(t.TempDir(), "broken.parquet")
	if err := os.WriteFile(broken, []byte("PAR1 this is none PAR1"), 0o600); err != nil {
		t.Fatal(err)
	}
	in.Parts[0] = parquetPart(t, broken)
	if _, err := runQuery(t, newAttempt(t), "FROM batch", in); !strings.Contains(fatalMessage(err), broken) {
		t.Errorf("a broken file: %v", err)
	}
}

func TestDescribeParquet(t *testing.T) {
	dir := t.TempDir()
	var shapes []*source.FileSchema
	for i, query := range []string{"SELECT 1::INTEGER AS n, union_value(s := 'x') AS s", "SELECT 1.5::FLOAT AS N", "SELECT 1::BIGINT AS n, {'a': 1} AS z"} {
		path := filepath.Join(dir, fmt.Sprint(i))
		writeParquet(t, path, query)
		content, _ := os.ReadFile(path)
		empty, err := remoteparquet.ReadSchemaOnlyFile(bytes.NewReader(content), int64(len(content)))
		if err != nil {
			t.Fatal(err)
		}
		shapes = append(shapes, &source.FileSchema{FirstFilePath: path, EmptyParquetFile: empty})
	}
	p := openPlanner(t)
	for byName, want := range map[bool]string{false: "n INTEGER, s VARCHAR", true: "n FLOAT, s VARCHAR, z STRUCT(a INTEGER)"} {
		got, err := p.DescribeParquet(t.Context(), shapes, byName)
		list := make([]string, len(got))
		for i, c := range got {
			list[i] = c.GetName() + " " + c.GetType()
		}
		if text := strings.Join(list, ", "); err != nil || text != want {
			t.Errorf("by name %v: %s, %v, want %s", byName, text, err, want)
		}
	}
}

// A file is rewritten but keeps its modification time. If DuckDB used the cached footer, the old statistics would
// make it skip the new row.
func TestFooterCache_DetectsRewriteWithSameMtime(t *testing.T) {
	folder, e := t.TempDir(), newEngine(t)
	path, written := filepath.Join(folder, "a.parquet"), filepath.Join(folder, "written.parquet")
	for n := range int64(2) {
		writeParquet(t, written, fmt.Sprintf("SELECT %d AS n", n))
		content, err := os.ReadFile(written)
		modified := time.Unix(1e9, 0)
		if err := errors.Join(err, os.WriteFile(path, content, 0o644), os.Chtimes(path, modified, modified)); err != nil {
			t.Fatal(err)
		}
		part := parquetPart(t, path)
		step := e.NewStep(&workpb.SqlStep{Query: fmt.Sprintf("SELECT count(*) FROM batch WHERE n = %d", n)}, nil)
		runStep(t, step, "a", parquetInput(columns("n INTEGER"), part), "1")
		step.Close()
	}
}

// Footers of recently changed files are not cached. On a file system with coarse timestamps, such a file may
// change again and keep the same ctime.
func TestFooterCache_SkipsRecentlyChangedFiles(t *testing.T) {
	e, a := newEngine(t), &newAttempt(t).Attempt
	old, racy := ctimesByPath{"a": 1}, ctimesByPath{"a": 1, "b": time.Now().Add(time.Hour).UnixNano()}
	keeps := func(files ctimesByPath) (kept bool) {
		t.Helper()
		if err := e.withInstance(t.Context(), instanceRequirements{parquetFiles: files}, a, func(i *instance) error { kept = i.options.CacheParquetFooters; return nil }); err != nil {
			t.Fatal(err)
		}
		return kept
	}
	if !keeps(old) {
		t.Error("the footer of an old file is not kept")
	}
	if e.idleInstances[0].isFooterCacheSafeFor(ctimesByPath{"a": 2}) {
		t.Error("a changed file may be read with its old footer")
	}
	if keeps(racy) {
		t.Error("the footer of a new file is kept")
	}
}

// callbackOutput is an output that calls a function for each batch.
type callbackOutput struct {
	processor.Output
	onBatch func()
}

func (w callbackOutput) WriteRecords(arrow.RecordBatch) error { w.onBatch(); return nil }

func TestParquet_ReportsProgress(t *testing.T) {
	path := filepath.Join(t.TempDir(), "a.parquet")
	writeParquet(t, path, "SELECT range AS n FROM range(500000)")
	var share func() float64
	a, midway := newAttempt(t), false
	a.SetProgressSource = func(f func() float64) { share = f }
	step, _ := newStep(&workpb.SqlStep{Query: "SELECT n + 1 FROM batch"}, Options{})
	defer step.Close()
	out := callbackOutput{onBatch: func() { midway = midway || share() > 0.1 && share() < 0.9 }}
	if err := step.Run(t.Context(), &a.Attempt, parquetInput(columns("n BIGINT"), parquetPart(t, path)), out); err != nil || !midway || share != nil {
		t.Errorf("error %v, progress seen: %v, still tracked: %v", err, midway, share != nil)
	}
}

// DuckDB knows the range of the batch's keys, so a join can drop the other table's rows that are outside this
// range.
func TestParquet_JoinPushesDownKeyRange(t *testing.T) {
	dir := t.TempDir()
	var parts []processor.Part
	for i := range 3 {
		path := filepath.Join(dir, strconv.Itoa(i)+".parquet")
		writeParquet(t, path, fmt.Sprintf("SELECT range + %d AS n FROM range(100)", 100*i))
		parts = append(parts, parquetPart(t, path))
	}
	scan := func(parts []processor.Part) string {
		in := parquetInput(columns("n BIGINT"), parts...)
		query, err := parquetInputSQL(in, in.Columns, estimatedRows(in))
		if err != nil {
			t.Fatal(err)
		}
		return query
	}
	plan, err := openDB(t).Rows(t.Context(), fmt.Sprintf("EXPLAIN FROM (%s) a JOIN (%s) b USING (n)", scan(parts[:2]), scan(parts)))
	if err != nil || !strings.Contains(strings.ReplaceAll(fmt.Sprint(plan), " ", ""), "n<=199") {
		t.Errorf("%v, %v", plan, err)
	}
}
