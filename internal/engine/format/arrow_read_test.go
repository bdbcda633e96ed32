package format

import (
	"bytes"
	"errors"
	"io"
	"strings"
	"testing"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/endian"
	"github.com/apache/arrow-go/v18/arrow/ipc"
	"github.com/apache/arrow-go/v18/arrow/memory"

	"github.com/millrace/millrace/internal/tests/must"
)

// readFirstStreamBatch and readFirstFileBatch read the first record batch of Arrow data, as a stream and as a file.
func readFirstStreamBatch(data []byte) (arrow.RecordBatch, error) {
	r, err := ReadArrowStream(bytes.NewReader(data[8:]))
	if err != nil || !r.Next() {
		return nil, io.EOF
	}
	return r.RecordBatch(), nil
}

func readFirstFileBatch(data []byte) (arrow.RecordBatch, error) {
	r, _, err := ReadArrowFile(io.NewSectionReader(bytes.NewReader(data), 0, int64(len(data))))
	if err != nil {
		return nil, err
	}
	return r.Read()
}

// checkedValues reads every value of a record batch that passes the check.
func checkedValues(batch arrow.RecordBatch, err error) (text string) {
	if err == nil {
		batch, err = ValidateUntrustedBatch(batch)
	}
	if err != nil {
		return ""
	}
	for _, column := range batch.Columns() {
		for row := range int(batch.NumRows()) {
			text += column.ValueStr(row)
		}
	}
	return text
}

// If any one byte is damaged, reading gives either an error or valid values. It never panics, or makes a huge
// allocation.
func TestReadArrow_SurvivesAnyCorruptByte(t *testing.T) {
	schema := arrow.NewSchema([]arrow.Field{
		{Name: "l", Type: arrow.ListOf(arrow.BinaryTypes.String), Metadata: arrow.NewMetadata([]string{"k"}, []string{"v"})},
		{Name: "v", Type: arrow.BinaryTypes.StringView},
		{Name: "d", Type: &arrow.DictionaryType{IndexType: arrow.PrimitiveTypes.Int32, ValueType: arrow.BinaryTypes.String}},
	}, nil)
	batch, _, err := array.RecordFromJSON(memory.DefaultAllocator, schema, strings.NewReader(`[{"l":["a"],"v":"more than twelve bytes","d":"x"},{"l":["b"],"d":"y"}]`))
	if err != nil {
		t.Fatal(err)
	}
	var file bytes.Buffer
	w, err := ipc.NewFileWriter(&file, ipc.WithSchema(schema))
	if err := errors.Join(err, w.Write(batch), w.Close()); err != nil {
		t.Fatal(err)
	}
	read := func(data []byte) string {
		return checkedValues(readFirstStreamBatch(data)) + checkedValues(readFirstFileBatch(data))
	}
	if got := read(file.Bytes()); strings.Count(got, "twelve") != 2 {
		t.Fatalf("undamaged: %q", got)
	}
	for at := range file.Len() {
		for _, value := range []byte{0, 0x7f, 0xff} {
			data := bytes.Clone(file.Bytes())
			data[at] = value
			read(data)
		}
	}
}

// The Arrow library doesn't convert the byte order of some types, or of the fields that follow them in a struct, and
// reports no error.
func TestReadArrow_ConvertsOrRefusesBigEndianData(t *testing.T) {
	const swappedOne = "16777216"
	number := arrow.Field{Name: "n", Type: arrow.PrimitiveTypes.Int32}
	for _, test := range []struct {
		first     arrow.DataType
		isRefused bool
	}{
		{arrow.BinaryTypes.String, false},
		{arrow.BinaryTypes.StringView, true},
		{arrow.BinaryTypes.BinaryView, true},
		{arrow.ListViewOf(number.Type), true},
		{arrow.LargeListViewOf(number.Type), true},
		{arrow.RunEndEncodedOf(number.Type, number.Type), true},
	} {
		fields := []arrow.Field{{Name: "s", Type: arrow.StructOf(arrow.Field{Name: "first", Type: test.first, Nullable: true}, number)}}
		schema := arrow.NewSchemaWithEndian(fields, nil, endian.BigEndian)
		batch, _, err := array.RecordFromJSON(memory.DefaultAllocator, schema, strings.NewReader(`[{"s": {"first": null, "n": `+swappedOne+`}}]`))
		must.OK(t, err)
		var file bytes.Buffer
		writer := must.Get(ipc.NewFileWriter(&file, ipc.WithSchema(schema)))
		must.OK(t, writer.Write(batch), writer.Close())

		_, streamErr := ReadArrowStream(bytes.NewReader(file.Bytes()[8:]))
		got, err := readFirstFileBatch(file.Bytes())
		for _, err := range []error{streamErr, err} {
			if isRefused := err != nil && strings.Contains(err.Error(), "big-endian"); isRefused != test.isRefused {
				t.Errorf("%v: got the error %v", test.first, err)
			}
		}
		if err == nil {
			if n := got.Column(0).(*array.Struct).Field(1).ValueStr(0); n != "1" {
				t.Errorf("%v: got %s, want 1", test.first, n)
			}
		}
	}
}
