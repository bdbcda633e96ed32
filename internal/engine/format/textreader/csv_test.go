package textreader

import (
	"bytes"
	"encoding/csv"
	"errors"
	"fmt"
	"io"
	"math"
	"math/rand/v2"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"unicode/utf8"

	"github.com/millrace/millrace/internal/base/bom"
)

// textOptions reads n fields as text.
func textOptions(d Dialect, n int) DecoderOptions {
	o := DecoderOptions{Dialect: d}
	for i := range n {
		name := fmt.Sprint("f", i)
		o.FieldNames, o.Columns = append(o.FieldNames, name), append(o.Columns, Column{Name: name, SourceKey: name, Type: "VARCHAR"})
	}
	return o
}

// decodedRecord is a row, or a bad record.
type decodedRecord struct {
	offset int64
	text   string // a row's values joined by "|", or "!" followed by a bad record
}

func (o decodedRecord) String() string { return fmt.Sprintf("%d:%q", o.offset, o.text) }

// decodeAll reads a text in blocks of about blockSize bytes.
func decodeAll(o DecoderOptions, text []byte, blockSize int) (all []decodedRecord, err error) {
	scanner, decoder, buffer := NewScanner(&o.Dialect, bytes.NewReader(text), 0), NewDecoder(o), make([]byte, blockSize)
	for {
		block, err := scanner.Next(buffer)
		if err != nil {
			slices.SortStableFunc(all, func(a, b decodedRecord) int { return int(a.offset - b.offset) })
			if err == io.EOF {
				err = nil
			}
			return all, err
		}
		for len(block.Text) > 0 {
			rest := decoder.AddBlock(block, &File{})
			// Overwrite the consumed text, to check that the batch has its own copy.
			clear(block.Text[:len(block.Text)-len(rest.Text)])
			all, block = append(all, batchRecords(decoder.TakeBatch())...), rest
		}
	}
}

func batchRecords(batch *Batch) (all []decodedRecord) {
	for row := range int(batch.NumRows()) {
		values := make([]string, batch.NumCols())
		for i, column := range batch.Columns() {
			if column.IsValid(row) {
				values[i] = column.ValueStr(row)
			}
		}
		_, offset := batch.LocateRow(row)
		all = append(all, decodedRecord{offset, strings.Join(values, "|")})
	}
	for _, bad := range batch.BadRecords {
		all = append(all, decodedRecord{bad.Offset, "!" + string(bad.Record)})
	}
	return all
}

func recordTexts(all []decodedRecord) (texts []string) {
	for _, o := range all {
		texts = append(texts, o.text)
	}
	return texts
}

var rfc4180 = Dialect{Format: CSV, Delimiter: ",", Quote: '"', MaxRecordBytes: 1 << 20}

func TestCSV_ParsesDialectEdgeCases(t *testing.T) {
	for _, c := range []struct {
		name   string
		change func(*Dialect)
		text   string
		want   []string
	}{
		{name: "line ends", text: "a,1\nb,2\r\nc,\"3\"\r\r\n\r\n\nd,4", want: []string{"a|1", "b|2", "c|3", "d|4"}},
		{name: "a carriage return is a letter", text: "a\rb,1\n", want: []string{"a\rb|1"}},
		{name: "only carriage returns", change: func(d *Dialect) { d.LinesEndInCR = true }, text: "a,1\r\"b\rc\",2\r", want: []string{"a|1", "b\rc|2"}},
		{name: "a newline after carriage returns", change: func(d *Dialect) { d.LinesEndInCR = true }, text: "a,1\rb,2\n", want: []string{"a|1", "b|2"}},
		{name: "quotes in unquoted fields", text: "5\" pipe,a\"\"b\n", want: []string{`5" pipe|a""b`}},
		{name: "spaces around quotes", text: "a, \"b,c\" \n", want: []string{"a|b,c"}},
		{name: "ragged", text: "a\nb,2,3\nc,3,\nd,4\n", want: []string{"!a", "!b,2,3", "c|3", "d|4"}},
		{name: "padding", change: func(d *Dialect) { d.NullPadding = true }, text: "a\n\nb,2\nc,2,3\n", want: []string{"a|", "b|2", "!c,2,3"}},
		{name: "stray quote", text: "1,\"5\" pipe\"\n2,\"a, b\"\n", want: []string{`!1,"5" pipe"`, "2|a, b"}},
		{name: "open quote", text: "1,\"a\n2,b\n", want: []string{`!1,"a`, "2|b"}},
		{name: "open quote before others", text: "1,\"a\n2,b\n3,\"c\nd\"\n", want: []string{`!1,"a`, "2|b", "3|c\nd"}},
		{name: "quote closed too late", change: func(d *Dialect) { d.MaxRecordBytes = 8 }, text: "1,\"a\n2,b\n3,c\n4,d\"\n", want: []string{`!1,"a`, "2|b", "3|c", `4|d"`}},
		{name: "lenient", change: func(d *Dialect) { d.Lenient = true }, text: "1,\"Ann \"nan\" Lee, jr\"\n2,\"5\" pipe\n3,a,b\n", want: []string{`1|Ann "nan" Lee, jr`, `2|"5" pipe`, "3|a"}},
		{name: "escapes", change: func(d *Dialect) { d.Escape = '\\' }, text: `"a\"b\\","c\d"` + "\n", want: []string{`a"b\|c\d`}},
		{
			name: "checked comments", change: func(d *Dialect) { d.Comment, d.RejectAmbiguousComments = '#', true },
			text: "1,a\n# text\n#f00,2\n# a, b, c\n", want: []string{"1|a", "!#f00,2"},
		},
		{name: "comments", change: func(d *Dialect) { d.Comment = '#' }, text: "#a,\"b\n1,#fff\n#\n\"2\n#\",3\n", want: []string{"1|#fff", "2\n#|3"}},
		{name: "white space", change: func(d *Dialect) { d.Delimiter = WhitespaceDelimiter }, text: "  a \t b  \n \n\"c d\" \"\"\n", want: []string{"a|b", "c d|"}},
		{name: "nulls", change: func(d *Dialect) { d.NullValues = []string{"NA", `\N`} }, text: "NA,\\N\nNAN,\n", want: []string{"|", "NAN|"}},
		{name: "encoding", text: "é,1\n\xc3,\xa9\n", want: []string{"é|1", "!\xc3,\xa9"}},
	} {
		d := rfc4180
		if c.change != nil {
			c.change(&d)
		}
		for _, size := range []int{1, 7, 4096} {
			got, err := decodeAll(textOptions(d, 2), []byte(c.text), size)
			if err != nil || !slices.Equal(recordTexts(got), c.want) {
				t.Errorf("%s, blocks of %d: %q, %v; want %q", c.name, size, recordTexts(got), err, c.want)
			}
		}
	}
}

func pick[T any](random *rand.Rand, of ...T) T { return of[random.IntN(len(of))] }

func randomCSVDialect(random *rand.Rand) Dialect {
	return Dialect{
		Format: CSV, MaxRecordBytes: 1 << 20, Delimiter: pick(random, ",", ",", ",", "\t", "\x01", "::", WhitespaceDelimiter), Quote: pick[byte](random, '"', '"', '\''),
		Escape: pick[byte](random, 0, 0, '\\'), Comment: pick[byte](random, 0, 0, '#'), LinesEndInCR: random.IntN(6) == 0,
	}
}

// randomCSV returns random rows and their CSV text. The code that writes the text is independent of the reader.
func randomCSV(random *rand.Rand, d Dialect, rows, width int) (want []string, text []byte) {
	letters := pick(random, []string{"a", "1", "é"}, []string{"a", "bcdefghijklmnopq", ",", "\"", "'", "\n", "\r", " ", "\t", "\\", "#", "::"}, []string{"\"", "\n", ","})
	always, end, quote := random.IntN(3) == 0, pick(random, "\n", "\r\n"), string(d.Quote)
	if d.LinesEndInCR {
		end = "\r"
	}
	escaper := strings.NewReplacer(quote, quote+quote)
	if d.Escape != 0 {
		escaper = strings.NewReplacer(quote, `\`+quote, `\`, `\\`)
	}
	for range rows {
		values, written := make([]string, width), make([]string, width)
		for i := range values {
			for range random.IntN(5) {
				values[i] += pick(random, letters...)
			}
			if written[i] = values[i]; always || strings.ContainsAny(values[i], ",\"'\n\r \t#:") || values[i] == "" && d.Delimiter == WhitespaceDelimiter {
				written[i] = quote + escaper.Replace(values[i]) + quote
			}
		}
		want = append(want, strings.Join(values, "|"))
		text = append(text, strings.Join(written, strings.Replace(d.Delimiter, WhitespaceDelimiter, " \t ", 1))+end...)
	}
	return want, text
}

func TestCSV_RoundTripsRandomTables(t *testing.T) {
	for seed := range uint64(300) {
		random := rand.New(rand.NewPCG(seed, 1))
		d, width := randomCSVDialect(random), 1+random.IntN(6)
		want, text := randomCSV(random, d, random.IntN(200), width)
		got, err := decodeAll(textOptions(d, width), text, pick(random, 1, 50, 300, 1<<16))
		if err != nil || !slices.Equal(recordTexts(got), want) {
			t.Fatalf("seed %d, %+v: %q\ngot  %q, %v\nwant %q", seed, d, text, recordTexts(got), err, want)
		}
		for _, row := range want {
			values := strings.Split(row, "|")
			if again, err := d.SplitFields(d.AppendRecord(nil, values)); err != nil || !slices.Equal(again, values) {
				t.Fatalf("seed %d: %q was written and read as %q, %v", seed, values, again, err)
			}
		}
	}
}

func mutate(random *rand.Rand, text []byte) []byte {
	for range 1 + random.IntN(8) {
		at := random.IntN(len(text) + 1)
		text = slices.Replace(text, at, min(at+random.IntN(2), len(text)), pick(random, []byte("\"\"\"',\n\r \\#\xff\x00")...))
	}
	return text
}

// referenceRecords is the reference implementation. It reads one record at a time, without masks, blocks or columns.
func referenceRecords(d Dialect, text []byte, width int) (all []decodedRecord) {
	for at := 0; at < len(text); {
		record := text[at : at+d.FirstRecordEnd(text[at:], true)]
		values, err := d.SplitFields(record)
		for len(values) > width && (values[len(values)-1] == "" || d.Lenient) {
			values = values[:len(values)-1]
		}
		for len(values) < width && d.NullPadding {
			values = append(values, "")
		}
		switch line := strings.Join(values, "|"); {
		case d.IsComment(record), width > 1 && len(bytes.TrimLeft(TrimLineEnd(record), " \t")) == 0 && !bytes.Contains(record, []byte(d.Delimiter)):
		case err != nil || len(values) != width || !utf8.ValidString(line):
			all = append(all, decodedRecord{int64(at), "!" + string(TrimLineEnd(record))})
		default:
			all = append(all, decodedRecord{int64(at), line})
		}
		at += len(record)
	}
	return all
}

// checkAnyText checks that each record becomes either a row or a bad record, for any block size.
func checkAnyText(t *testing.T, d Dialect, text []byte, width int) {
	want := referenceRecords(d, text, width)
	for _, size := range []int{1, 64, 700, 1 << 16} {
		got, err := decodeAll(textOptions(d, width), text, size)
		if long, ok := errors.AsType[*RecordTooLongError](err); ok && int64(d.FirstRecordEnd(text[long.Offset:], true)) > d.MaxRecordBytes {
			got = append(got, want[slices.IndexFunc(append(want, decodedRecord{offset: 1 << 62}), func(o decodedRecord) bool { return o.offset >= long.Offset }):]...)
			err = nil
		}
		if err != nil || !slices.Equal(got, want) {
			t.Fatalf("%+v in blocks of %d: %q\ngot  %v, %v\nwant %v", d, size, text, got, err, want)
		}
	}
}

func TestCSV_CorruptInputLosesNoRecord(t *testing.T) {
	for seed := range uint64(400) {
		random := rand.New(rand.NewPCG(seed, 2))
		d, width := randomCSVDialect(random), 1+random.IntN(4)
		_, text := randomCSV(random, d, random.IntN(60), width)
		d.Lenient, d.NullPadding, d.MaxRecordBytes = random.IntN(4) == 0, random.IntN(4) == 0, pick[int64](random, 40, 200, 1<<20, 1<<20)
		checkAnyText(t, d, mutate(random, text), width)
	}
}

func FuzzCSV(f *testing.F) {
	f.Add([]byte("a,\"b\"\"\n\",c\r\n\"d\"e,\"\n"), uint64(1))
	f.Fuzz(func(t *testing.T, text []byte, seed uint64) {
		random := rand.New(rand.NewPCG(seed, 3))
		d := randomCSVDialect(random)
		d.Lenient, d.NullPadding, d.MaxRecordBytes = random.IntN(4) == 0, random.IntN(4) == 0, pick[int64](random, 10, 1<<20)
		checkAnyText(t, d, text, 1+random.IntN(3))
		checkAsStandardLibrary(t, text)
	})
}

// checkAsStandardLibrary checks that the reader agrees with encoding/csv. It skips texts that encoding/csv
// refuses.
func checkAsStandardLibrary(t *testing.T, text []byte) (compared bool) {
	records, err := csv.NewReader(bytes.NewReader(text)).ReadAll()
	// Skip texts with a carriage return, which encoding/csv may drop inside quotes.
	if err != nil || len(records) == 0 || len(records[0]) < 2 || !utf8.Valid(text) || bytes.Contains(text, []byte("\r")) {
		return false
	}
	var want []string
	for _, record := range records {
		want = append(want, strings.Join(record, "|"))
	}
	if got, err := decodeAll(textOptions(rfc4180, len(records[0])), text, 100); err != nil || !slices.Equal(recordTexts(got), want) {
		t.Fatalf("%q\ngot  %q, %v\nwant %q", text, recordTexts(got), err, want)
	}
	return true
}

func TestCSV_MatchesStandardLibrary(t *testing.T) {
	compared := 0
	for seed := range uint64(200) {
		random := rand.New(rand.NewPCG(seed, 4))
		if _, text := randomCSV(random, rfc4180, 50, 2+random.IntN(4)); checkAsStandardLibrary(t, text) {
			compared++
		}
	}
	if compared < 30 {
		t.Errorf("only %d texts were compared", compared)
	}
}

// FindRecordStart must agree with reading the file from its beginning, also in damaged text and in text
// that looks the same inside and outside quotes.
func TestFindRecordStart_MatchesSequentialRead(t *testing.T) {
	for seed := range uint64(120) {
		random := rand.New(rand.NewPCG(seed, 5))
		d := randomCSVDialect(random)
		var text []byte
		for len(text) < 5*initialLookbackBytes {
			_, more := randomCSV(random, d, random.IntN(600), 3)
			if random.IntN(4) == 0 { // sometimes add a value that looks like many records
				more = d.AppendRecord(nil, []string{"1", strings.Repeat(pick(random, "a,b,c\n", "a,b,c\r", `"",""`+"\n"), random.IntN(1500))})
			}
			text = append(text, more...)
		}
		d.Lenient, d.MaxRecordBytes = random.IntN(4) == 0, pick[int64](random, 14000, 1<<20)
		if seed%8 == 0 {
			d = Dialect{MaxRecordBytes: 1 << 20, RecordStartPattern: pick(random, nil, regexp.MustCompile("^a"))}
		}
		checkStarts(t, random, d, pick(random, text, mutate(random, bytes.Clone(text))))
	}
}

func checkStarts(t *testing.T, random *rand.Rand, d Dialect, text []byte) {
	starts := []int64{0}
	for at := 0; at < len(text); starts = append(starts, int64(at)) {
		n := d.FirstRecordEnd(text[at:], true)
		if at += n; int64(n) > d.MaxRecordBytes {
			return
		}
	}
	for range 20 {
		cut := pick(random, random.Int64N(int64(len(text))), pick(random, starts...))
		i, _ := slices.BinarySearch(starts, cut)
		known := pick(random, 0, starts[random.IntN(i+1)])
		if got, err := d.FindRecordStart(bytes.NewReader(text), int64(len(text)), known, cut); err != nil || got != starts[i] {
			t.Fatalf("%+v: the start after %d, from %d, is %d, %v; want %d", d, cut, known, got, err, starts[i])
		}
	}
}

// Columns are matched with a file's own header by name. As in DuckDB, case is ignored only for ASCII letters.
func TestCSV_MatchesColumnsToFileHeaderByName(t *testing.T) {
	o := DecoderOptions{Dialect: rfc4180}
	for _, name := range []string{"id", "É", "é"} {
		o.Columns = append(o.Columns, Column{Name: name, SourceKey: name, Type: "VARCHAR"})
	}
	decoder := NewDecoder(o)
	decoder.AddBlock(Block{Text: []byte("x,1\n")}, &File{FieldNames: []string{"é", "ID"}})
	if got := recordTexts(batchRecords(decoder.TakeBatch())); !slices.Equal(got, []string{"1||x"}) {
		t.Error(got)
	}
}

func TestScanHeader(t *testing.T) {
	d := rfc4180
	d.SkipLines, d.Header, d.Comment = 1, true, '#'
	const head = bom.UTF8 + "a \"title\n\n# note\n\"a\nb\",c\r\n"
	text := []byte(head + "1,2\n")
	for n := range len(text) + 1 {
		want := len(head)
		if n < want {
			want = -1
		}
		if size, header := d.ScanHeader(text[:n], false); size != want || size > 0 && string(header) != "\"a\nb\",c\r\n" {
			t.Errorf("of %d bytes: %d, %q; want %d", n, size, header, want)
		}
		if size, _ := d.ScanHeader(text[:n], true); size != min(n, len(head)) && !strings.Contains(string(text[:n]), "\"a\n") {
			t.Errorf("of a file of %d bytes: %d", n, size)
		}
	}
}

func TestDecoder_ReadsLinesAndMultilineRecords(t *testing.T) {
	o := DecoderOptions{Dialect: Dialect{MaxRecordBytes: 12}, Columns: []Column{{Type: "VARCHAR", Source: SourceRecord}, {Type: "BIGINT", Source: SourceOffset}}}
	got, err := decodeAll(o, []byte("a\r\n\n\xff\nb"), 2)
	if want := []string{"a|0", "|3", "!\xff", "b|6"}; err != nil || !slices.Equal(recordTexts(got), want) {
		t.Errorf("%q, %v; want %q", recordTexts(got), err, want)
	}
	o.RecordStartPattern = regexp.MustCompile(`^>.$`)
	got, err = decodeAll(o, []byte("x\n>a\nAC\n>GT\n>b\n>c\n0123456789\n"), 2)
	if long, _ := errors.AsType[*RecordTooLongError](err); long == nil || long.Offset != 15 || !slices.Equal(recordTexts(got), []string{"x|0", ">a\nAC\n>GT|2", ">b|12"}) {
		t.Errorf("%q, %v", recordTexts(got), err)
	}
}

// A batch is bounded even if its records are tiny.
func TestDecoder_LimitsRecordsPerBatch(t *testing.T) {
	for _, text := range []string{"\n", "a\n", "a,b\n", "\"a\" \n"} {
		decoder, records := NewDecoder(textOptions(rfc4180, 1)), 0
		for block := (Block{Text: bytes.Repeat([]byte(text), 2*maxBatchRows+5)}); len(block.Text) > 0; {
			block = decoder.AddBlock(block, &File{})
			batch := decoder.TakeBatch()
			n := int(batch.NumRows()) + len(batch.BadRecords)
			if records += n; n > maxBatchRows {
				t.Fatalf("%q: a batch of %d records", text, n)
			}
		}
		if records != 2*maxBatchRows+5 {
			t.Errorf("%q: %d records", text, records)
		}
	}
}

func TestSIMD_StructuralIndexMatchesGenericCode(t *testing.T) {
	random := rand.New(rand.NewPCG(6, 6))
	for range 200 {
		text := make([]byte, bytesPerMaskWord*random.IntN(4))
		letters := pick(random, []byte("a,\n"), []byte("\",\n\x00+-\x0b#"), []byte("\xac\x8a\xa2,\""))
		want := make([]maskWord, len(text)/bytesPerMaskWord)
		for i := range text {
			text[i] = pick(random, letters...)
			w := &want[i/bytesPerMaskWord]
			for c, mask := range map[byte][]*uint64{',': {&w.separators}, '\n': {&w.separators, &w.newlines}, '"': {&w.quotes}} {
				for _, m := range mask {
					if text[i] == c {
						*m |= 1 << (i % bytesPerMaskWord)
					}
				}
			}
		}
		m := csvStructuralIndex{maskWords: want}
		separators, newlines := m.appendSeparatorOffsets(nil, nil)
		if s, n := appendBitOffsetsGeneric(want, 0, nil, nil); !slices.Equal(separators, s) || !slices.Equal(newlines, n) {
			t.Fatalf("%q: places %v and %v, want %v and %v", text, separators, newlines, s, n)
		}
		for _, classify := range []func([]byte, byte, byte, byte, []maskWord) (bool, bool){classifyBytes, classifyBytesGeneric} {
			got := make([]maskWord, len(want))
			quoted, high := classify(text, ',', '\n', '"', got)
			if !slices.Equal(got, want) || quoted != slices.Contains(text, '"') || high != slices.ContainsFunc(text, func(c byte) bool { return c > 127 }) {
				t.Fatalf("%q: %x, %t, %t; want %x", text, got, quoted, high, want)
			}
		}
	}
}

func BenchmarkCSV(b *testing.B) {
	for name, quote := range map[string]string{"plain": "", "quoted": `"`} {
		var text []byte
		for random := rand.New(rand.NewPCG(1, 1)); len(text) < 512<<10; {
			text = fmt.Appendf(text, "%d,%[5]s%[2]s%[5]s,%.2[3]f,%[4]d,%[5]ssome words that nobody reads%[5]s,2026-01-02 03:04:05\n",
				random.IntN(1e7), pick(random, "AT", "Germany", "United States"), 1000*random.Float64(), random.IntN(500), quote)
		}
		o := textOptions(rfc4180, 6)
		o.Columns = o.Columns[1:4]
		o.Columns[1].Type, o.Columns[2].Type = "DOUBLE", "BIGINT"
		b.Run(name, func(b *testing.B) {
			decoder := NewDecoder(o)
			b.SetBytes(int64(len(text)))
			for b.Loop() {
				size, _ := o.Dialect.CompleteRecords(text, false)
				decoder.AddBlock(Block{Text: text[:size]}, &File{})
				decoder.TakeBatch()
			}
		})
	}
}

// Short numbers are parsed to the same values as by strconv, even if the column occasionally has an invalid value.
func TestSIMD_NumberParsingMatchesStrconv(t *testing.T) {
	random := rand.New(rand.NewPCG(2, 2))
	for round := range 4000 {
		text, ends, rows, float := []byte{}, []uint32{math.MaxUint32}, make([]csvRowSpan, 1+random.IntN(24)), round%2 == 0
		for i := range rows {
			cell := strconv.AppendInt(nil, random.Int64N(int64(powersOfTen[1+random.IntN(8)])), 10)
			if float && len(cell) > 2 {
				cell[1+random.IntN(len(cell)-2)] = '.'
			}
			if random.IntN(12) == 0 {
				cell = slices.Insert(cell, random.IntN(len(cell)+1), "0.-/:\xb1 "[random.IntN(7)])[:random.IntN(len(cell)+2)]
			}
			text, rows[i].fieldEndsIndex = append(append(text, cell...), "0.,"[random.IntN(3)]), uint32(i)
			ends = append(ends, uint32(len(text)-1))
		}
		text = append(text, "123456789"...)
		got, plain := make([]uint64, len(rows)), make([]uint64, len(rows))
		n, most := parseTinyNumbers(got, rows, ends, text, float), parseTinyNumbersGeneric(plain, rows, ends, text, float)
		if n > most || n < min(most, len(rows)&^3) || !slices.Equal(got[:n], plain[:n]) {
			t.Fatalf("%q at %d: got %x, but plain Go gets %x", text, ends, got[:n], plain[:most])
		}
		for i, bits := range got[:n] {
			want, err := strconv.ParseFloat(string(text[ends[i]+1:ends[i+1]]), 64)
			if err != nil || float && bits != math.Float64bits(want) || !float && bits != uint64(want) {
				t.Fatalf("%q at %d: cell %d is %x, want %v, %v", text, ends, i, bits, want, err)
			}
		}
	}
}
