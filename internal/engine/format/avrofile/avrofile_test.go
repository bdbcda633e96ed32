package avrofile

import (
	"bufio"
	"bytes"
	"compress/flate"
	"encoding/binary"
	"fmt"
	"math"
	"strings"
	"testing"

	"github.com/klauspost/compress/zstd"
	"github.com/twmb/avro"
	"github.com/twmb/avro/ocf"

	"github.com/millrace/millrace/internal/engine/format"
)

const testSyncMarker = "0123456789abcdef"

func encodeLong(n int64) string { return string(binary.AppendVarint(nil, n)) }

func encodeLengthPrefixed(text string) string { return encodeLong(int64(len(text))) + text }

func encodeHeader(schema, codec string) string {
	return magic + encodeLong(2) + encodeLengthPrefixed("avro.schema") + encodeLengthPrefixed(schema) + encodeLengthPrefixed("avro.codec") + encodeLengthPrefixed(codec) + encodeLong(0) + testSyncMarker
}

func encodeBlock(records int64, content string) string {
	return encodeLong(records) + encodeLengthPrefixed(content) + testSyncMarker
}

// readFirstColumn returns the values of the first column, from at most the given number of record batches.
func readFirstColumn(content string, batches int) (values []string, _ error) {
	r, err := newRecordReader(bufio.NewReader(strings.NewReader(content)))
	if err != nil {
		return nil, err
	}
	defer r.Release()
	for ; batches > 0 && r.Next(); batches-- {
		if err := format.CheckBufferBounds(r.RecordBatch()); err != nil {
			panic(err)
		}
		for c, i := r.RecordBatch().Column(0), 0; i < c.Len(); i++ {
			values = append(values, c.ValueStr(i))
		}
	}
	return values, r.Err()
}

// sequentialNumbersFile returns an Avro file that holds the numbers from 0 to count-1. The Avro library writes the
// file.
func sequentialNumbersFile(t testing.TB, count int, codec ocf.Codec) string {
	var file bytes.Buffer
	w, err := ocf.NewWriter(&file, avro.MustParse(`"long"`), ocf.WithCodec(codec), ocf.WithBlockCount(1000))
	for i := 0; i < count && err == nil; i++ {
		err = w.Encode(int64(i))
	}
	if err != nil || w.Close() != nil {
		t.Fatal(err)
	}
	return file.String()
}

func codecs() []ocf.Codec {
	return []ocf.Codec{ocf.DeflateCodec(flate.BestSpeed), ocf.SnappyCodec(), ocf.MustZstdCodec(nil, nil)}
}

func TestRead_ReturnsAllRecordsForEachCodec(t *testing.T) {
	for i, codec := range codecs() {
		// Each count fills several Avro blocks. The middle count also fills several record batches.
		count := []int{2500, targetBatchJSONBytes / 10, 2500}[i]
		values, err := readFirstColumn(sequentialNumbersFile(t, count, codec), math.MaxInt)
		if err != nil || len(values) != count {
			t.Fatalf("%s: %d values, %v", codec.Name(), len(values), err)
		}
		for i, value := range values {
			if value != fmt.Sprint(i) {
				t.Fatalf("%s: value %d is %s", codec.Name(), i, value)
			}
		}
	}
}

func TestRead_AcceptsUnnamedRecordType(t *testing.T) {
	const ofPolars = `{"type":"record","name":"","fields":[{"name":"a","type":["null","long"]}]}`
	if values, err := readFirstColumn(encodeHeader(ofPolars, "null")+encodeBlock(1, encodeLong(1)+encodeLong(7)), 1); fmt.Sprint(values) != "[7]" {
		t.Errorf("got %v, %v", values, err)
	}
}

// A file that is truncated exactly between two blocks is still valid. Truncating it anywhere else causes an error.
func TestRead_RejectsTruncationInsideBlock(t *testing.T) {
	start, one := encodeHeader(`"string"`, "null"), encodeBlock(2, encodeLengthPrefixed("a")+encodeLengthPrefixed("b"))
	whole := start + one + one
	for size := range len(whole) + 1 {
		isValid := size >= len(start) && (size-len(start))%len(one) == 0
		if _, err := readFirstColumn(whole[:size], math.MaxInt); (err == nil) != isValid {
			t.Errorf("%d of %d bytes: %v", size, len(whole), err)
		}
	}
}

func TestRead_RejectsCorruptFiles(t *testing.T) {
	longs := encodeHeader(`"long"`, "null")
	bomb, _ := (&zstd.Header{SingleSegment: true, HasFCS: true, FrameContentSize: maxBlockBytes + 1}).AppendTo(nil)
	for _, c := range []struct{ content, want string }{
		{"id,name\n", "doesn't begin like"},
		{magic + encodeLong(1) + encodeLong(maxHeaderBytes+1), "its header is above the limit"},
		{encodeHeader(`{"type":`, "null"), "its schema"},
		{encodeHeader(`"long"`, "lz4") + encodeBlock(1, "x"), `its codec "lz4" is not supported`},
		{longs + encodeLong(1) + encodeLong(maxBlockBytes+1), "a block is above the limit"},
		{longs + encodeBlock(1, "\x02") + longs + encodeBlock(1, "\x02"), "joined by cat"},
		{longs + encodeLong(1) + encodeLong(-1), "a block is damaged"},
		{longs + encodeLong(1) + encodeLengthPrefixed("\x02") + strings.ToUpper(testSyncMarker), "sync marker"},
		{longs + encodeBlock(1, "\x02\x04"), "more bytes than its records"},
		{longs + encodeBlock(3, "\x02\x04"), "record 3: it ends too early"},
		{encodeHeader(`"null"`, "null") + encodeBlock(math.MaxInt64, ""), "claims to have"},
		{encodeHeader(`"int"`, "null") + encodeBlock(1, encodeLong(1<<40)), "doesn't fit the type INTEGER"},
		{encodeHeader(`"string"`, "null") + encodeBlock(1, encodeLengthPrefixed("\xff")), "not UTF-8"},
		{encodeHeader(`"long"`, "snappy") + encodeBlock(1, string(binary.AppendUvarint(nil, 1<<31))+"12345678"), "can't be decompressed"},
		{encodeHeader(`"long"`, "zstandard") + encodeBlock(1, string(bomb)+"\x01\x00\x00"), "exceed"},
	} {
		if _, err := readFirstColumn(c.content, math.MaxInt); err == nil || !strings.Contains(err.Error(), c.want) {
			t.Errorf("%.80q: got %v, want %q", c.content, err, c.want)
		}
	}
}

func FuzzRead(f *testing.F) {
	for _, codec := range codecs() {
		f.Add(sequentialNumbersFile(f, 3, codec))
	}
	const record = `{"type":"record","name":"r","fields":[{"name":"a","type":["null","bytes","r"]},{"name":"m","type":{"type":"map","values":"double"}},
		{"name":"d","type":{"type":"fixed","name":"d","size":12,"logicalType":"duration"}}]}`
	f.Add(encodeHeader(record, "null") + encodeBlock(1, encodeLong(1)+encodeLengthPrefixed("\xff")+encodeLong(0)+"123456789012"))
	f.Add(encodeHeader(`"long"`, "xz") + encodeBlock(1, "\xfd7zXZ\x00"))
	f.Add(encodeHeader(`"long"`, "bzip2") + encodeBlock(1, "BZh91AY&SY"))
	f.Fuzz(func(_ *testing.T, content string) { readFirstColumn(content, 2) })
}
