package textreader

import (
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/tests/longtest"
)

// Reading these texts is quick if it takes linear time. A quadratic algorithm would exceed the timeout of go test.
func TestCSV_HostileInputTakesLinearTime(t *testing.T) {
	longtest.Skip(t)
	strict, lenient := rfc4180, rfc4180
	strict.MaxRecordBytes, lenient.MaxRecordBytes, lenient.Lenient = 1<<30, 1<<30, true
	zeros := textOptions(strict, 1)
	zeros.Columns[0].Type = "BIGINT"
	wide := textOptions(strict, 500_000)
	for i := range wide.Columns[:20_000] {
		wide.Columns[i].SourceKey = fmt.Sprint("g", 100_000+i)
	}
	wide.Columns = wide.Columns[:20_000]
	for name, c := range map[string]struct {
		options   DecoderOptions
		text      string
		rows, bad int
	}{
		"stray quotes":         {textOptions(strict, 1), strings.Repeat(`""b,`, 4<<20), 0, 1},
		"lenient stray quotes": {textOptions(lenient, 1), strings.Repeat(`""b,`, 1<<20), 1, 0},
		"long exponents":       {zeros, strings.Repeat("0e32767\n", 1<<20), 1 << 20, 0},
		"missing columns":      {wide, "1\n", 0, 1},
	} {
		decoder, rows, bad := NewDecoder(c.options), 0, 0
		for block := (Block{Text: []byte(c.text)}); len(block.Text) > 0; {
			block = decoder.AddBlock(block, &File{})
			batch := decoder.TakeBatch()
			rows, bad = rows+int(batch.NumRows()), bad+len(batch.BadRecords)
		}
		if rows != c.rows || bad != c.bad {
			t.Errorf("%s: %d rows and %d bad records", name, rows, bad)
		}
	}
}

// A large block is read in chunks. That keeps the offsets in a batch within 32 bits.
func TestDecoder_ReadsLargeBlocksInChunks(t *testing.T) {
	short, long := strings.Repeat("x", 999)+"\n", strings.Repeat("x", maxChunkBytes+5)
	lines := DecoderOptions{Dialect: Dialect{MaxRecordBytes: 1 << 30}, Columns: []Column{{Type: "VARCHAR", Source: SourceRecord}}}
	csv := textOptions(rfc4180, 1)
	csv.MaxRecordBytes = 1 << 30
	for o, record := range map[*DecoderOptions]string{&lines: long + "\n", &csv: "\"a\n" + long + "\"\n"} {
		decoder, rows := NewDecoder(*o), 0
		for block := (Block{Text: []byte(short + record + strings.Repeat(short, 3000))}); len(block.Text) > 0; {
			rest := decoder.AddBlock(block, &File{})
			if used := len(block.Text) - len(rest.Text); used > maxChunkBytes && used != len(record) {
				t.Fatalf("a piece of %d bytes", used)
			}
			block, rows = rest, rows+int(decoder.TakeBatch().NumRows())
		}
		if rows != 3002 {
			t.Errorf("%d rows", rows)
		}
	}
}

// The memory for one record's type mismatches must be limited, because each mismatch in a STRUCT holds its own copy of
// the whole type.
func TestJSON_LimitsTypeMismatchMemory(t *testing.T) {
	var fields, values []string
	for i := range 2000 {
		fields, values = append(fields, fmt.Sprint("f", i, " BIGINT")), append(values, fmt.Sprintf(`"f%d":0.5`, i))
	}
	o := jsonOptions("a STRUCT("+strings.Join(fields, ", ")+"), l BIGINT[]", "guessed")
	got := readJSON(t, o, `{"l":[`+strings.Repeat("0.5,", 100_000)+`1],"a":{`+strings.Join(values, ",")+"}}", 1<<20)
	misfits, size := got.bad[0].Err.(TypeMismatches), 0
	for _, m := range misfits {
		size += len(m.WiderType)
	}
	if size > 2*maxMismatchBytesPerRecord || misfits[0].WiderType != "DOUBLE[]" || misfits[1].Column.Name != "a" {
		t.Errorf("%d misfits with %d bytes", len(misfits), size)
	}
}

func TestDetectJSON_LimitsNestingDepth(t *testing.T) {
	text := []byte(strings.Repeat(`{"a":`, maxJSONDepth) + "1" + strings.Repeat("}", maxJSONDepth))
	var d jsonDetector
	d.addRecord(text)
	levels := 0
	for s := &d.rootShape; len(s.fields) > 0; s = &s.fields[0].jsonShape {
		levels++
	}
	if levels < maxTypeDepth || levels > maxTypeDepth+2 {
		t.Errorf("a shape of %d levels", levels)
	}
}

// checkAnyDialect reads a text with any bytes as its delimiter, quote, escape and comment.
func checkAnyDialect(t *testing.T, text []byte, delimiter string, quote, escape, comment, flags uint8) {
	d := Dialect{
		Format: CSV, Delimiter: delimiter, Quote: quote, Escape: escape, Comment: comment, MaxRecordBytes: 8 << (flags >> 4),
		Lenient: flags&1 != 0, NullPadding: flags&2 != 0, LinesEndInCR: flags&4 != 0,
	}
	// Skip the dialects that a job can't specify.
	if delimiter == "" || strings.ContainsAny(delimiter+string([]byte{quote, escape, comment}), "\r\n") ||
		quote != 0 && strings.IndexByte(delimiter, quote) >= 0 || quote == ' ' || delimiter == WhitespaceDelimiter && quote == '\t' {
		return
	}
	checkAnyText(t, d, text, 1+int(flags>>3&1))
}

func TestCSV_ArbitraryDialectsMatchReference(t *testing.T) {
	random := rand.New(rand.NewPCG(8, 8))
	letters := []byte("\x00 \t,\"\\a\n\r")
	for range 2000 {
		text := make([]byte, random.IntN(20))
		for i := range text {
			text[i] = pick(random, letters...)
		}
		c := func() byte { return pick(random, letters[:7]...) }
		checkAnyDialect(t, text, pick(random, string(c()), string([]byte{c(), c()}), WhitespaceDelimiter), c(), c(), c(), uint8(random.Uint32()))
	}
}

func FuzzDialects(f *testing.F) {
	f.Add([]byte("a, \"b\\\"\n#\" ,c\r\n"), ", ", byte('"'), byte('\\'), byte('#'), uint8(0xf9))
	f.Fuzz(checkAnyDialect)
}

// Types and time formats come from a plan, which a hostile worker may have written.
func FuzzTypes(f *testing.F) {
	for _, c := range [][3]string{
		{"DECIMAL(99,1)", "", "1"}, {"DECIMAL(0,0)", "", "1"}, {"DECIMAL(5,-2000000000)", "", "1"}, {"BIGINT[0]", "", "[]"}, {"BIGINT[-1]", "", "[]"},
		{"MAP(a,()", "", "{}"}, {"MAP(a),(b,c)", "", "{}"}, {`MAP(a,")`, "", "{}"}, {"STRUCT", "", `{"":1}`},
		{`STRUCT("a b" MAP(DATE, BIGINT[2]))[]`, "%d.%m.%Y", `[{"a b":{"1.2.2026":[1,2.5]}}]`}, {"TIMESTAMP_NS", "%c.%n %Z", `"2026-01-02 03:04:05.6 UTC"`},
	} {
		f.Add(c[0], c[1], c[2], false)
	}
	f.Fuzz(func(t *testing.T, typ, format, value string, guessed bool) {
		for _, d := range []Dialect{{Format: JSON}, rfc4180} {
			c := Column{Name: "a", SourceKey: "a", Type: typ, TimeFormat: format, IsTypeInferred: guessed}
			if d.Format == JSON {
				c.Source = SourceRecord
			}
			decoder := NewDecoder(DecoderOptions{Dialect: d, FieldNames: []string{"a"}, Columns: []Column{c}})
			decoder.AddBlock(Block{Text: []byte(value)}, &File{})
			batch := decoder.TakeBatch()
			if n := batch.Column(0).Len(); n != int(batch.NumRows()) {
				t.Errorf("%d values in %d rows", n, batch.NumRows())
			}
			WidenTypes(typ, value)
		}
	})
}
