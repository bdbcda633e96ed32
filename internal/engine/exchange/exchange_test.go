package exchange

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"testing"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/ipc"
	"github.com/apache/arrow-go/v18/arrow/memory"

	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
)

const (
	ofBytes   = workpb.OutputKind_OUTPUT_KIND_BYTES
	ofRecords = workpb.OutputKind_OUTPUT_KIND_ARROW
)

// writeText makes an output of chunks of text.
func writeText(t *testing.T, in store.Store, name string, chunks ...string) *workpb.Output {
	t.Helper()
	w := NewWriter(t.Context(), in, name, ofBytes)
	for _, chunk := range chunks {
		if n, err := io.WriteString(w, chunk); n != len(chunk) || err != nil {
			t.Fatal(n, err)
		}
	}
	return finish(t, w)
}

func finish(t *testing.T, w *Writer) *workpb.Output {
	t.Helper()
	o, err := w.Finish()
	if err != nil {
		t.Fatal(err)
	}
	return o
}

// readPartText reads a part to its end. It returns the part's text, or one line for each record.
func readPartText(ctx context.Context, part processor.Part) (string, error) {
	if part.OpenText != nil {
		r, err := part.OpenText(ctx)
		if err != nil {
			return "", err
		}
		defer r.Close()
		text, err := io.ReadAll(r)
		return string(text), err
	}
	var b strings.Builder
	for batch, err := range part.Records(ctx) {
		if err != nil {
			return b.String(), err
		}
		fmt.Fprint(&b, batch.Schema().Field(0).Name, ":")
		for i := range int(batch.NumRows()) {
			fmt.Fprint(&b, " ", batch.Column(0).ValueStr(i))
		}
		b.WriteByte('\n')
	}
	return b.String(), nil
}

// listObjectNames returns the names of all objects in a store.
func listObjectNames(t *testing.T, in store.Store) (names []string) {
	t.Helper()
	for o, err := range in.List(t.Context(), "", "") {
		if err != nil {
			t.Fatal(err)
		}
		names = append(names, o.Name)
	}
	return names
}

func TestOutput_BytesRoundTrip(t *testing.T) {
	for _, c := range []struct {
		chunks []string
		object bool
	}{
		{[]string{"a\x00b\r\n", "no end"}, false},
		{[]string{strings.Repeat("x", maxInlineBytes-2*jobdata.ChunkHeaderBytes)}, false},
		{[]string{strings.Repeat("x", maxInlineBytes-2*jobdata.ChunkHeaderBytes+1)}, true},
		{[]string{"a", strings.Repeat("y", jobdata.FlushThresholdBytes-1)}, true}, // this fills the buffer exactly
		{[]string{"a", strings.Repeat("0123456789", 200_000), "end"}, true},
	} {
		s := store.NewMemory()
		o, all := writeText(t, s, "o", c.chunks...), strings.Join(c.chunks, "")
		got, err := readPartText(t.Context(), ToInputParts(s, []*workpb.Output{o})[0])
		if err != nil || got != all {
			t.Errorf("of %d bytes come %d back: %v", len(all), len(got), err)
		}
		if o.GetBytes() != int64(len(all)) || o.GetBatchCount() != 1 || (o.GetObject() != "") != c.object || (len(o.GetInlineData()) == 0) != c.object {
			t.Errorf("%d bytes are told as %d in %q", len(all), o.GetBytes(), o.GetObject())
		}
	}
}

func TestWriter_ReturnsNilForEmptyOutput(t *testing.T) {
	s := store.NewMemory()
	if o := writeText(t, s, "o", "", ""); o != nil {
		t.Errorf("the output is %v", o)
	}
}

// numbers returns a record batch of integers.
func numbers(from, to int64) arrow.RecordBatch {
	b := array.NewRecordBuilder(memory.DefaultAllocator, arrow.NewSchema([]arrow.Field{{Name: "n", Type: arrow.PrimitiveTypes.Int64}}, nil))
	for n := from; n < to; n++ {
		b.Field(0).(*array.Int64Builder).Append(n)
	}
	return b.NewRecordBatch()
}

func TestOutput_RecordsRoundTrip(t *testing.T) {
	for _, c := range []struct {
		batches []arrow.RecordBatch
		want    string
	}{
		{[]arrow.RecordBatch{numbers(0, 0)}, "n:\n"},
		{[]arrow.RecordBatch{numbers(0, 0), numbers(0, 2), numbers(0, 0), numbers(5, 6)}, "n: 0 1\nn: 5\n"},
		{[]arrow.RecordBatch{numbers(0, 2), numbers(0, 100_000), numbers(7, 8)}, ""},
	} {
		s := store.NewMemory()
		w := NewWriter(t.Context(), s, "o", ofRecords)
		for _, batch := range c.batches {
			if err := w.WriteRecords(batch); err != nil {
				t.Fatal(err)
			}
		}
		o := finish(t, w)
		got, err := readPartText(t.Context(), ToInputParts(s, []*workpb.Output{o})[0])
		if err != nil || c.want != "" && got != c.want || c.want == "" && (!strings.HasSuffix(got, " 99999\nn: 7\n") || o.GetObject() == "") {
			t.Errorf("%.40q comes back, %v; want %q", got, err, c.want)
		}
	}
}

// Arrow data passes through unchanged, even if it replaces a dictionary or a program has compressed it. The data
// is aligned in memory, so that the reader can use it in place.
func TestOutput_DictionariesAndCompressedArrowRoundTrip(t *testing.T) {
	kind := &arrow.DictionaryType{IndexType: arrow.PrimitiveTypes.Int8, ValueType: arrow.BinaryTypes.String}
	schema := arrow.NewSchema([]arrow.Field{{Name: "w", Type: kind}}, nil)
	for _, option := range []ipc.Option{ipc.WithZstd(), ipc.WithLZ4(), ipc.WithDictionaryDeltas(true), ipc.WithSchema(schema)} {
		s := store.NewMemory()
		w := NewWriter(t.Context(), s, "o", ofRecords)
		w.arrowStream = ipc.NewWriterWithPayloadWriter(&arrowMessageWriter{w: w}, ipc.WithSchema(schema), option)
		for _, words := range [][]string{{"a", "b", "a"}, {"c", "a"}} {
			b := array.NewRecordBuilder(memory.DefaultAllocator, schema)
			for _, word := range words {
				if err := b.Field(0).(*array.BinaryDictionaryBuilder).AppendString(word); err != nil {
					t.Fatal(err)
				}
			}
			if err := w.WriteRecords(b.NewRecordBatch()); err != nil {
				t.Fatal(err)
			}
		}
		got, err := readPartText(t.Context(), ToInputParts(s, []*workpb.Output{finish(t, w)})[0])
		if err != nil || got != "w: a b a\nw: c a\n" {
			t.Errorf("%q comes back, %v", got, err)
		}
	}
}

func TestOutput_PackYieldsOnePartPerBatch(t *testing.T) {
	s := store.NewMemory()
	var pack []byte
	for _, text := range []string{"a", "b\n", "c"} {
		pack = append(pack, writeText(t, s, "", text).GetInlineData()...)
	}
	if err := s.Create(t.Context(), "pack", bytes.NewReader(pack)); err != nil {
		t.Fatal(err)
	}
	for _, o := range []*workpb.Output{
		{Kind: ofBytes, BatchCount: 3, InlineData: pack}, {Kind: ofBytes, BatchCount: 3, Object: "pack", ObjectBytes: int64(len(pack))},
	} {
		parts := ToInputParts(s, []*workpb.Output{o})
		// Read twice, because a step that finds a bad record reads its parts again.
		for range 2 {
			var got []string
			for _, i := range []int{2, 0, 1} {
				text, err := readPartText(t.Context(), parts[i])
				if err != nil {
					t.Fatal(err)
				}
				got = append(got, text)
			}
			if !slices.Equal(got, []string{"c", "a", "b\n"}) {
				t.Errorf("the parts are %q", got)
			}
		}
		o.BatchCount = 4
		if _, err := readPartText(t.Context(), ToInputParts(s, []*workpb.Output{o})[0]); !errors.Is(err, store.ErrDamaged) {
			t.Errorf("an output is missing: %v", err)
		}
	}
}

// For every kind of damage, the reader gets an error that names the object.
func TestDamage_ErrorNamesObject(t *testing.T) {
	s := store.NewMemory()
	w := NewWriter(t.Context(), s, "records", ofRecords)
	if err := errors.Join(w.WriteRecords(numbers(0, 3)), w.WriteRecords(numbers(3, 5))); err != nil {
		t.Fatal(err)
	}
	for kind, whole := range map[workpb.OutputKind][]byte{
		ofRecords: finish(t, w).GetInlineData(),
		ofBytes:   writeText(t, s, "bytes", "some text").GetInlineData(),
	} {
		broken := map[string][]byte{"longer": jobdata.AppendFrame(bytes.Clone(whole)), "noise": bytes.Repeat([]byte{7}, 40)}
		for n := range len(whole) {
			broken[fmt.Sprint("cut-at-", n)] = whole[:n]
		}
		for how, data := range broken {
			if err := s.Create(t.Context(), how, bytes.NewReader(data)); err != nil {
				t.Fatal(err)
			}
			o := &workpb.Output{Kind: kind, BatchCount: 1, Object: how, ObjectBytes: int64(len(whole))}
			_, err := readPartText(t.Context(), ToInputParts(s, []*workpb.Output{o})[0])
			if !errors.Is(err, store.ErrDamaged) || !strings.Contains(err.Error(), how) {
				t.Errorf("%s, %s: %v", kind, how, err)
			}
			s.Delete(t.Context(), how)
		}
		_, err := readPartText(t.Context(), ToInputParts(s, []*workpb.Output{{Kind: kind, BatchCount: 1, Object: "gone"}})[0])
		if !errors.Is(err, store.ErrMissing) || !strings.Contains(err.Error(), "gone") {
			t.Errorf("%s that are gone: %v", kind, err)
		}
	}
}

// limitedStore is a store that accepts only a limited number of bytes.
type limitedStore struct {
	*store.Memory
	capacity int64
}

var errFull = errors.New("no room")

func (f limitedStore) Create(ctx context.Context, name string, content io.Reader) error {
	data, err := io.ReadAll(io.LimitReader(content, f.capacity))
	switch {
	case err != nil:
		return err
	case int64(len(data)) == f.capacity:
		return errFull
	}
	return f.Memory.Create(ctx, name, bytes.NewReader(data))
}

// An output leaves no object behind if it is abandoned, or if the store refuses it.
func TestWriter_LeavesNoObjectAfterFailure(t *testing.T) {
	s, large := store.NewMemory(), strings.Repeat("x", 1<<20)
	w := NewWriter(t.Context(), s, "abandoned", ofBytes)
	io.WriteString(w, large)
	w.Abandon()
	w.Abandon()
	for _, room := range []int64{100, 1<<20 + 24} { // the store gets full early, or only at the output's end
		w = NewWriter(t.Context(), limitedStore{s, room}, "full", ofBytes)
		_, err := io.WriteString(w, large)
		if err == nil {
			_, err = w.Finish()
		}
		if !errors.Is(err, errFull) {
			t.Errorf("with room for %d: %v", room, err)
		}
		w.Abandon()
	}
	ctx, cancel := context.WithCancel(t.Context())
	w = NewWriter(ctx, s, "cancelled", ofBytes)
	io.WriteString(w, large)
	cancel()
	if _, err := w.Finish(); !errors.Is(err, context.Canceled) {
		t.Errorf("cancelled: %v", err)
	}
	if left := listObjectNames(t, s); left != nil {
		t.Errorf("the store holds %q", left)
	}
}

func TestDamage_DetectsForgedArrowOffsets(t *testing.T) {
	b := array.NewRecordBuilder(memory.DefaultAllocator, arrow.NewSchema([]arrow.Field{{Name: "s", Type: arrow.BinaryTypes.String}}, nil))
	b.Field(0).(*array.StringBuilder).AppendValues([]string{"ab\xff", "defg"}, nil)
	w := NewWriter(t.Context(), store.NewMemory(), "o", ofRecords)
	if err := w.WriteRecords(b.NewRecordBatch()); err != nil {
		t.Fatal(err)
	}
	o := finish(t, w)
	if _, err := readPartText(t.Context(), ToInputParts(nil, []*workpb.Output{o})[0]); err != nil {
		t.Fatalf("text that is not UTF-8: %v", err)
	}
	o.InlineData = forgeFrames(t, o, func(_ int, frame []byte) []byte {
		return bytes.Replace(frame, []byte{3, 0, 0, 0, 7}, []byte{3, 0, 0, 64, 7}, 1)
	})
	if _, err := readPartText(t.Context(), ToInputParts(nil, []*workpb.Output{o})[0]); !errors.Is(err, store.ErrDamaged) {
		t.Errorf("the error is %v", err)
	}
}

// forgeFrames changes the frames of an inline output, and returns them with valid checksums.
func forgeFrames(t *testing.T, o *workpb.Output, change func(i int, frame []byte) []byte) (data []byte) {
	t.Helper()
	from := newFrameReader(t.Context(), nil, o, o.GetInlineData(), 0)
	for i := 0; ; i++ {
		if _, err := from.NextFrameOfSingleOutput(); err == io.EOF {
			return jobdata.AppendFrame(data)
		}
		frame, err := from.ReadRestOfFrame(nil)
		if err != nil {
			t.Fatal(err)
		}
		data = jobdata.AppendFrame(data, change(i, frame))
	}
}
