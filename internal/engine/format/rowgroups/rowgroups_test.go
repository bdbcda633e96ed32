package rowgroups

import (
	"bytes"
	"fmt"
	"io"
	"slices"
	"strings"
	"testing"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/extensions"
	"github.com/apache/arrow-go/v18/arrow/memory"
	"github.com/apache/arrow-go/v18/parquet/file"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
)

// result collects the chunks of several batches, as a coordinator does.
type result struct {
	io.Writer
	chunks []arrow.RecordBatch
}

func (r *result) WriteRecords(batch arrow.RecordBatch) error {
	r.chunks = append(r.chunks, batch)
	return nil
}

// add converts one batch to chunks. The writer gets the rows in slices.
func (r *result) add(t *testing.T, rows arrow.RecordBatch, groupRows uint32) {
	t.Helper()
	sliceRows := max(1001, rows.NumRows()/3)
	w := NewWriter(r, format.EncoderOptions{Parquet: &pb.ParquetOptions{RowGroupSize: groupRows}})
	for from := int64(0); from == 0 || from < rows.NumRows(); from += sliceRows {
		if err := w.WriteRecords(rows.NewSlice(from, min(from+sliceRows, rows.NumRows()))); err != nil {
			t.Fatal(err)
		}
	}
	if err := w.Close(); err != nil {
		t.Fatal(err)
	}
}

func (r *result) records(yield func(arrow.RecordBatch, error) bool) {
	for _, piece := range r.chunks {
		if !yield(piece, nil) {
			return
		}
	}
}

// client writes a file, as the command line does.
type client struct {
	format           pb.Format
	file             bytes.Buffer
	encoder          format.Encoder
	joinedGroupCount int // the number of row groups that weren't decoded
}

func (c *client) Write(records processor.Records) error {
	for batch, err := range records {
		if err == nil && c.encoder == nil {
			c.encoder, err = format.NewEncoder(c.format, &c.file, batch.Schema(), format.EncoderOptions{})
		}
		if err != nil {
			return err
		}
		if err := c.encoder.Write(batch); err != nil {
			return err
		}
	}
	return nil
}

func (c *client) Join(file []byte) (bool, error) {
	joined, err := format.TryAppendRowGroups(c.encoder, file)
	if joined {
		c.joinedGroupCount++
	}
	return joined, err
}

func save(t *testing.T, r *result, as pb.Format) *client {
	t.Helper()
	c := &client{format: as}
	if err := CopyResult(c, r.records); err != nil {
		t.Fatal(err)
	}
	if err := c.encoder.Close(); err != nil {
		t.Fatal(err)
	}
	return c
}

func (c *client) parquet(t *testing.T) *file.Reader {
	t.Helper()
	stored, err := file.NewParquetReader(bytes.NewReader(c.file.Bytes()))
	if err != nil {
		t.Fatal(err)
	}
	return stored
}

// rows decodes the client's Parquet file.
func (c *client) rows(t *testing.T) (rows *result) {
	t.Helper()
	stored, err := openParquet(io.NewSectionReader(bytes.NewReader(c.file.Bytes()), 0, int64(c.file.Len())))
	if err != nil {
		t.Fatal(err)
	}
	rows = &result{}
	for stored.Next() {
		stored.RecordBatch().Retain()
		rows.chunks = append(rows.chunks, stored.RecordBatch())
	}
	return rows
}

func asJSON(t *testing.T, r *result) string { return save(t, r, pb.Format_FORMAT_JSON).file.String() }

// valuesOf spells the values with Arrow's own code. Unlike array.Equal, it ignores the children of a NULL struct.
func valuesOf(batch arrow.RecordBatch) string {
	text, err := batch.MarshalJSON()
	return fmt.Sprint(string(text), err)
}

func unencodedResult(batches ...arrow.RecordBatch) *result { return &result{chunks: batches} }

func batchOf(t *testing.T, typ arrow.DataType, values string) arrow.RecordBatch {
	t.Helper()
	column, _, err := array.FromJSON(memory.DefaultAllocator, typ, strings.NewReader("["+values+"]"))
	if err != nil {
		t.Fatalf("%s: %v", typ, err)
	}
	return array.NewRecordBatch(arrow.NewSchema([]arrow.Field{{Name: "v", Type: typ, Nullable: true}}, nil), []arrow.Array{column}, int64(column.Len()))
}

func numbers(from, to int64, nullable bool) arrow.RecordBatch {
	b := array.NewRecordBuilder(memory.DefaultAllocator, arrow.NewSchema([]arrow.Field{{Name: "n", Type: arrow.PrimitiveTypes.Int64, Nullable: nullable}}, nil))
	for n := from; n < to; n++ {
		b.Field(0).(*array.Int64Builder).Append(n)
	}
	return b.NewRecordBatch()
}

// Small batches share row groups, large batches bring their own, and all rows keep their order.
func TestCopyResult_CombinesBatchesInOrder(t *testing.T) {
	const full = format.DefaultRowGroupRows
	var r result
	total := int64(0)
	for _, rows := range []int64{0, 10, 20, 2*full + 5, full, 100_000, 0, 30, 50_000} {
		r.add(t, numbers(total, total+rows, true), 0)
		total += rows
	}
	c := save(t, &r, pb.Format_FORMAT_PARQUET)
	var groups []int64
	for _, group := range c.parquet(t).MetaData().RowGroups {
		groups = append(groups, group.NumRows)
	}
	if want := []int64{30, full, full + 5, full, full, 150_030 - full}; !slices.Equal(groups, want) || c.joinedGroupCount != 3 {
		t.Errorf("the row groups have %v rows, want %v; %d were joined", groups, want, c.joinedGroupCount)
	}
	want := asJSON(t, unencodedResult(numbers(0, total, true)))
	if asJSON(t, c.rows(t)) != want || asJSON(t, &r) != want {
		t.Error("the rows differ")
	}
}

// A column comes back unchanged, and gives the same file as if the client had encoded it. Only a column that Parquet
// changes travels as Arrow.
func TestCopyResult_PreservesEveryType(t *testing.T) {
	text := arrow.BinaryTypes.String
	small := arrow.PrimitiveTypes.Uint8
	json, _ := extensions.NewJSONType(text)
	const uuid = `"00000000-0000-0000-0000-0000000000ff"`
	pair := arrow.StructOf(arrow.Field{Name: "a", Type: small, Nullable: true}, arrow.Field{Name: "b", Type: arrow.ListOf(text)})
	for _, c := range []struct {
		typ     arrow.DataType
		values  string
		encoded bool
	}{
		{arrow.FixedWidthTypes.Boolean, `true, false`, true},
		{small, `0, 255`, true},
		{arrow.PrimitiveTypes.Float32, `0.1, -3e38`, true},
		{text, `"", "é"`, true},
		{arrow.BinaryTypes.LargeString, `"", "é"`, true},
		{arrow.BinaryTypes.LargeBinary, `"", "/w=="`, true},
		{arrow.FixedWidthTypes.Date32, `"1969-12-31", "2026-01-02"`, true},
		{arrow.FixedWidthTypes.Time64us, `"00:00:00", "23:59:59.999999"`, true},
		{&arrow.TimestampType{Unit: arrow.Millisecond}, `-1, 5`, true},
		{&arrow.TimestampType{Unit: arrow.Nanosecond, TimeZone: "Asia/Tokyo"}, `-1, 5`, true},
		{&arrow.Decimal128Type{Precision: 4, Scale: 2}, `"-99.99", "0.01"`, true},
		{&arrow.Decimal128Type{Precision: 38, Scale: 2}, `"-999999999999999999999999999999999999.99", "0.01"`, true},
		{extensions.NewUUIDType(), uuid + "," + uuid, true},
		{json, `"{}", "[1]"`, true},
		{arrow.ListOf(extensions.NewUUIDType()), `[], [null, ` + uuid + `]`, true},
		{arrow.ListOf(json), `[], [null, "{}"]`, true},
		{arrow.LargeListOf(arrow.BinaryTypes.LargeString), `[], ["", null]`, true},
		{arrow.FixedSizeListOf(2, arrow.PrimitiveTypes.Float32), `[1, null], [2, 3]`, true},
		{arrow.FixedSizeListOf(1, arrow.FixedSizeListOf(2, small)), `[null], [[2, 3]]`, true},
		{arrow.ListOf(pair), `[null, {"a": null, "b": []}], [{"a": 1, "b": ["x", null]}]`, true},
		{arrow.MapOf(text, arrow.FixedSizeListOf(1, small)), `[], [{"key": "k", "value": [1]}, {"key": "", "value": null}]`, true},
		{arrow.FixedWidthTypes.Timestamp_s, `-1, 5`, false},
		{arrow.FixedWidthTypes.Time64ns, `1, 2`, false},
		{arrow.ListOf(arrow.FixedWidthTypes.Duration_ms), `[], [5]`, false},
		{&arrow.DictionaryType{IndexType: small, ValueType: text}, `"b", "a"`, false},
		{arrow.Null, `null, null`, false},
	} {
		t.Run(c.typ.String(), func(t *testing.T) {
			rows := batchOf(t, c.typ, strings.Repeat(c.values+", null, ", 700)+c.values)
			var r result
			r.add(t, rows, 1500)
			got := save(t, &r, pb.Format_FORMAT_ARROW)
			at := int64(0)
			for batch, err := range format.ReadArrowRecords(&got.file) {
				if err != nil || !format.SameSchema(batch.Schema(), rows.Schema()) || valuesOf(batch) != valuesOf(rows.NewSlice(at, at+batch.NumRows())) {
					t.Fatalf("the rows from %d are %.300v, or %v", at, fmt.Sprint(batch), err)
				}
				at += batch.NumRows()
			}
			joined := save(t, &r, pb.Format_FORMAT_PARQUET)
			alone := save(t, unencodedResult(rows), pb.Format_FORMAT_PARQUET)
			if at != rows.NumRows() || (joined.joinedGroupCount == 2) != c.encoded || asJSON(t, joined.rows(t)) != asJSON(t, alone.rows(t)) {
				t.Errorf("%d rows came back, and %d groups were joined, or the files differ", at, joined.joinedGroupCount)
			}
			if a, b := joined.parquet(t).MetaData(), alone.parquet(t).MetaData(); !a.KeyValueMetadata().Equals(b.KeyValueMetadata()) {
				t.Error("the footers differ")
			}
		})
	}
}

// The footer declares a column's arrays only if no batch has a NULL one.
func TestCopyResult_KeepsFixedSizeListsOnlyWithoutNulls(t *testing.T) {
	typ := arrow.FixedSizeListOf(1, arrow.PrimitiveTypes.Int32)
	for batches, want := range map[string]arrow.Type{
		"[1], [null]; [2]; [3], [4]": arrow.FIXED_SIZE_LIST,
		"null, [1]; [2]; [3], [4]":   arrow.LIST,
		"[1], [2]; null; [3], [4]":   arrow.LIST,
		"[1], [2]; [3], [4], null":   arrow.LIST,
	} {
		var r result
		for values := range strings.SplitSeq(batches, ";") {
			r.add(t, batchOf(t, typ, values), 2)
		}
		footer := save(t, &r, pb.Format_FORMAT_PARQUET).parquet(t).MetaData()
		if got := format.FooterArrowSchema(footer.KeyValueMetadata()).Field(0).Type; got.ID() != want {
			t.Errorf("%s: the footer records %s", batches, got)
		}
	}
}

// A program may declare a column as required in only some batches. Their pages then have another layout.
func TestCopyResult_ReencodesGroupsWithDifferentSchema(t *testing.T) {
	var r result
	r.add(t, numbers(0, 4, true), 2)
	r.add(t, numbers(4, 8, false), 2)
	if c := save(t, &r, pb.Format_FORMAT_PARQUET); c.joinedGroupCount != 2 || asJSON(t, c.rows(t)) != asJSON(t, unencodedResult(numbers(0, 8, true))) {
		t.Errorf("%d groups were joined, or the rows differ", c.joinedGroupCount)
	}
}

func TestWriter_RejectsSchemaChange(t *testing.T) {
	w := NewWriter(&result{}, format.EncoderOptions{})
	defer w.Abandon()
	if err := w.WriteRecords(numbers(0, format.DefaultRowGroupRows, true)); err != nil {
		t.Fatal(err)
	}
	if err := w.WriteRecords(batchOf(t, arrow.PrimitiveTypes.Int32, "1")); !strings.Contains(fmt.Sprint(err), "from n int64 to v int32") {
		t.Errorf("got %v", err)
	}
}

// A worker's malformed chunk may give wrong rows or an error, but doesn't crash the client.
func FuzzJoin(f *testing.F) {
	var valid result
	w := NewWriter(&valid, format.EncoderOptions{Parquet: &pb.ParquetOptions{RowGroupSize: 2}})
	if w.WriteRecords(numbers(0, 2, true)) != nil || w.Close() != nil {
		f.Fatal("the pieces can't be written")
	}
	group := valid.chunks[1].Column(parquetColumn).(*array.Binary).Value(0)
	for at := range group {
		f.Add(group[:at])
		f.Add(slices.Concat(group[:at], []byte{0xff}, group[at+1:]))
	}
	f.Fuzz(func(t *testing.T, piece []byte) {
		r := unencodedResult(valid.chunks[0])
		if err := NewWriter(r, format.EncoderOptions{}).sendChunk(parquetColumn, piece); err != nil {
			t.Fatal(err)
		}
		c := &client{format: pb.Format_FORMAT_PARQUET}
		if CopyResult(c, r.records) == nil {
			_ = c.encoder.Close()
		}
	})
}
