package textreader

import (
	"bytes"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"reflect"
	"slices"
	"strings"
	"testing"
	"unicode/utf8"
)

// randomValues returns a generator of values that share a random type.
func randomValues(r *rand.Rand, depth int) func() any {
	var value func() any
	switch kind := r.IntN(5 + 3*min(depth, 1)); kind {
	case 0:
		value = func() any { return r.IntN(2) == 0 }
	case 1:
		value = func() any { return r.Int64N(1<<r.IntN(53)+1) - r.Int64N(100) }
	case 2:
		value = func() any { return r.NormFloat64() * []float64{1, 1e-9, 1e200}[r.IntN(3)] }
	case 3, 4:
		value = func() any {
			letters, text := []rune("abcdefgh ,:[]{}\"\\/\n\x00<é😀\u2028"), []rune{'s'}
			for range r.IntN(24) {
				text = append(text, letters[r.IntN(len(letters))])
			}
			return string(text)
		}
	case 5:
		element := randomValues(r, depth-1)
		value = func() any {
			list := make([]any, r.IntN(4))
			for i := range list {
				list[i] = element()
			}
			return list
		}
	default:
		value = randomObjects(r, depth-1)
	}
	return func() any {
		if r.IntN(8) == 0 {
			return nil
		}
		return value()
	}
}

func randomObjects(r *rand.Rand, depth int) func() any {
	keys := []string{"a", "ab", "select", `q"`, `b\n`, "b\n", "<é>", "a rather long key, (with) more"}
	r.Shuffle(len(keys), func(i, j int) { keys[i], keys[j] = keys[j], keys[i] })
	fields := make([]func() any, 1+r.IntN(5))
	for i := range fields {
		fields[i] = randomValues(r, depth)
	}
	return func() any {
		object := map[string]any{}
		for i, field := range fields {
			if i == 0 || r.IntN(5) > 0 {
				object[keys[i]] = field()
			}
		}
		return object
	}
}

// randomJSON returns random records and their text. The text is JSON lines, or if `documents` is set, one of the
// forms that need Dialect.MultilineJSON.
func randomJSON(r *rand.Rand, documents bool) (records []any, text []byte) {
	record := randomObjects(r, 3)
	for range 1 + r.IntN(20) {
		records = append(records, record())
	}
	var out bytes.Buffer
	encoder := json.NewEncoder(&out)
	if documents && r.IntN(2) == 0 {
		encoder.SetIndent("", "\t")
	}
	values := records
	if documents && r.IntN(2) == 0 {
		values = []any{records}
	}
	for _, v := range values {
		_ = encoder.Encode(v) // can't fail: all values are plain JSON values
		if documents && r.IntN(2) == 0 {
			out.Truncate(out.Len() - 1)
		}
	}
	return records, out.Bytes()
}

// withoutNulls removes the null fields of objects. In a STRUCT, a null field is the same as a missing one.
func withoutNulls(value any) any {
	switch v := value.(type) {
	case []any:
		for _, element := range v {
			withoutNulls(element)
		}
	case map[string]any:
		for key, field := range v {
			if withoutNulls(field) == nil {
				delete(v, key)
			}
		}
	}
	return value
}

func parseWithoutNulls(t *testing.T, text []byte) (value any) {
	t.Helper()
	if err := json.Unmarshal(text, &value); err != nil {
		t.Fatal(err)
	}
	return withoutNulls(value)
}

func TestJSON_RoundTripsRandomRecords(t *testing.T) {
	for seed := range uint64(300) {
		r, documents := rand.New(rand.NewPCG(seed, 0)), seed%2 == 0
		records, text := randomJSON(r, documents)
		columns, err := DetectJSON(documents, text)
		if err != nil {
			t.Fatal(err)
		}
		columns = columns[r.IntN(len(columns)):]
		got := readJSON(t, DecoderOptions{Dialect: Dialect{MultilineJSON: documents}, Columns: columns}, string(text), 1+r.IntN(500))
		if len(got.rows) != len(records) || got.bad != nil || got.err != nil {
			t.Fatalf("seed %d: %s\ngot %v", seed, text, got)
		}
		for i, record := range records {
			wanted := map[string]any{}
			for _, c := range columns {
				wanted[c.Name] = record.(map[string]any)[c.SourceKey]
			}
			if want, _ := json.Marshal(wanted); !reflect.DeepEqual(parseWithoutNulls(t, []byte(got.rows[i])), parseWithoutNulls(t, want)) {
				t.Fatalf("seed %d:\n got %s\nwant %s", seed, got.rows[i], want)
			}
		}
	}
}

func TestJSON_CorruptInputLosesNoRecord(t *testing.T) {
	for seed := range uint64(400) {
		r, documents := rand.New(rand.NewPCG(seed, 1)), seed%2 == 0
		_, text := randomJSON(r, documents)
		for range 1 + r.IntN(4) {
			const noise = "\"\\{}[],:\n 0-.eu\xff"
			at, c := r.IntN(len(text)), noise[r.IntN(len(noise))]
			text = slices.Replace(text, at, at+r.IntN(2), c)
		}
		checkAnyJSON(t, text, documents, 1+r.IntN(200))
	}
}

func FuzzJSON(f *testing.F) {
	for seed := range uint64(8) {
		_, text := randomJSON(rand.New(rand.NewPCG(seed, 2)), seed%2 == 0)
		f.Add(text[:min(len(text), 300)], seed%2 == 0, uint8(seed))
	}
	f.Add([]byte(`{"t":["2026-01-02T03:04:05Z"],"":{"a":1,"A":2},"n":1e400}`), false, uint8(9))
	f.Add([]byte(templateLine("true", "20", "0.25", `"b"`)), false, uint8(99))
	f.Fuzz(func(t *testing.T, text []byte, documents bool, size uint8) {
		IsMultilineJSON(text)
		checkTemplateMatchesParser(t, templateLine("1", "1", "1.5", `"a"`), string(text)+"\n")
		checkAnyJSON(t, text, documents, 1+int(size))
	})
}

// checkAnyJSON checks three properties that must hold for any text. The results don't depend on the block size. A
// record is malformed exactly if encoding/json refuses it. Every record of the text becomes either a row or a bad
// record.
func checkAnyJSON(t *testing.T, text []byte, documents bool, size int) {
	t.Helper()
	o := DecoderOptions{Dialect: Dialect{MultilineJSON: documents}}
	o.Columns, _ = DetectJSON(documents, text)
	if small, large := readJSON(t, o, string(text), size), readJSON(t, o, string(text), len(text)+1); !reflect.DeepEqual(small, large) {
		t.Fatalf("%q\nin blocks of %d: %v\nat once: %v", text, size, small, large)
	}
	o.Columns, o.AllowNonObjects = nil, true
	got := readJSON(t, o, string(text), size)
	if bytes.Contains(text, []byte("NaN")) || bytes.Contains(text, []byte("Infinity")) || bytes.Count(text, []byte("[")) > maxJSONDepth {
		return
	}
	if clean := got.bad == nil && got.err == nil; documents && json.Valid(text) && !clean {
		t.Fatalf("%q is valid: %v", text, got)
	}
	rest := bytes.Clone(text)
	for _, offset := range got.offsets {
		var value json.RawMessage
		decoder := json.NewDecoder(bytes.NewReader(text[offset:]))
		if err := decoder.Decode(&value); err != nil {
			t.Fatalf("%q: the row at %d is malformed: %v", text, offset, err)
		}
		copy(rest[offset:], bytes.Repeat([]byte(" "), int(decoder.InputOffset())))
	}
	for _, bad := range got.bad {
		if json.Valid(bad.Record) || !bytes.HasPrefix(rest[bad.Offset:], bad.Record) || !utf8.ValidString(bad.Err.Error()) {
			t.Fatalf("%q: wrong bad record %q at %d: %v", text, bad.Record, bad.Offset, bad.Err)
		}
		copy(rest[bad.Offset:], bytes.Repeat([]byte(" "), len(bad.Record)))
	}
	between := " \t\r\n"
	if documents {
		between += "[,]"
	}
	if lost := bytes.Trim(rest, between); len(lost) > 0 && got.err == nil {
		t.Fatalf("%q: %q is neither a row nor bad", text, lost)
	}
}

// logLines returns JSON lines that resemble a web server's log.
func logLines(size int) []byte {
	r, text := rand.New(rand.NewPCG(1, 1)), []byte(nil)
	for id := 0; len(text) < size; id++ {
		text = fmt.Appendf(text, `{"id":%d,"ts":"2026-01-%02dT10:%02d:00Z","country":"%s","path":"/%s","status":%d,"seconds":%.3f,"cached":%t,"user":{"id":%d,"tags":["a","b"]}}`+"\n",
			id, 1+r.IntN(28), r.IntN(60), []string{"AT", "DE", "US"}[r.IntN(3)], strings.Repeat("page/", r.IntN(9)), 200+r.IntN(300), r.Float64(), r.IntN(2) == 0, r.IntN(1e6))
	}
	return text
}

func BenchmarkJSON(b *testing.B) {
	text := logLines(2 << 20)
	all, _ := DetectJSON(false, text)
	for name, columns := range map[string][]Column{"three columns": {all[2], all[4], all[5]}, "all columns": all} {
		b.Run(name, func(b *testing.B) {
			decoder := NewDecoder(DecoderOptions{Dialect: Dialect{Format: JSON}, Columns: columns})
			b.SetBytes(int64(len(text)))
			for b.Loop() {
				for block := (Block{Text: text}); len(block.Text) > 0; decoder.TakeBatch() {
					block = decoder.AddBlock(block, &File{})
				}
			}
		})
	}
	b.Run("detect", func(b *testing.B) {
		b.SetBytes(int64(len(text)))
		for b.Loop() {
			_, _ = DetectJSON(false, text)
		}
	})
}
