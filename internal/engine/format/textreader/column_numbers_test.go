package textreader

import (
	"fmt"
	"math"
	"math/big"
	"math/rand/v2"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/apache/arrow-go/v18/arrow/array"

	"github.com/millrace/millrace/internal/tests/longtest"
)

var decimalNumber = regexp.MustCompile(`^[-+]?(\d+\.?\d*|\.\d+)([eE][-+]?\d{1,3})?$`)

// exactTypes gives each type's scale, and its smallest and largest unscaled value.
var exactTypes = map[string]struct {
	scale    int64
	from, to string
}{
	"TINYINT": {0, "-128", "127"}, "USMALLINT": {0, "0", "65535"}, "INTEGER": {0, "-2147483648", "2147483647"},
	"BIGINT": {0, "-9223372036854775808", "9223372036854775807"}, "UBIGINT": {0, "0", "18446744073709551615"},
	"HUGEINT":      {0, "-170141183460469231731687303715884105727", "170141183460469231731687303715884105727"},
	"DECIMAL(5,2)": {2, "-99999", "99999"}, "DECIMAL(38,20)": {20, "-" + strings.Repeat("9", 38), strings.Repeat("9", 38)},
}

// referenceNumber returns the expected value of a text in a type, computed with math/big and strconv. It returns "bad"
// if the text doesn't fit.
func referenceNumber(typ, text string) string {
	if text = strings.TrimSpace(text); !decimalNumber.MatchString(text) {
		return "bad"
	}
	if typ == "DOUBLE" {
		if value, err := strconv.ParseFloat(text, 64); err == nil {
			return fmt.Sprint(math.Float64bits(value))
		}
		return "bad"
	}
	t := exactTypes[typ]
	value, _ := new(big.Rat).SetString(text)
	value.Mul(value, new(big.Rat).SetInt(new(big.Int).Exp(big.NewInt(10), big.NewInt(t.scale), nil)))
	from, _ := new(big.Rat).SetString(t.from)
	to, _ := new(big.Rat).SetString(t.to)
	if !value.IsInt() || value.Cmp(from) < 0 || value.Cmp(to) > 0 {
		return "bad"
	}
	return value.Num().String()
}

// decodeNumber parses a text as a CSV field. It adds more text after the field, because the fast paths read ahead.
func decodeNumber(d Dialect, c Column, text string) string {
	c.SourceKey = "n"
	decoder := NewDecoder(DecoderOptions{Dialect: d, FieldNames: []string{"n", "more"}, Columns: []Column{c}})
	decoder.AddBlock(Block{Text: []byte(text + d.Delimiter + "123456789\n")}, &File{})
	batch := decoder.TakeBatch()
	if batch.NumRows() == 0 {
		return "bad"
	}
	switch values := batch.Column(0).(type) {
	case *array.Float64:
		return fmt.Sprint(math.Float64bits(values.Value(0)))
	case *array.Decimal128:
		return values.Value(0).BigInt().String()
	}
	return batch.Column(0).ValueStr(0)
}

func checkNumber(t *testing.T, text string) {
	types := []string{"DOUBLE"}
	for typ := range exactTypes {
		types = append(types, typ)
	}
	for _, typ := range types {
		if got, want := decodeNumber(rfc4180, Column{Type: typ}, text), referenceNumber(typ, text); got != want {
			t.Fatalf("%q as %s is %s, want %s", text, typ, got, want)
		}
	}
}

func TestNumbers_MatchArbitraryPrecisionReference(t *testing.T) {
	longtest.Skip(t)
	for _, text := range []string{"1e400", "0x1F", "1_000", "-", ".", "-.5", "5.", "1..2", "1.2.3", "-0", "--1", "1e", "1e-2", "1 2", " 7 ", "1:", "/1", "9007199254740993"} {
		checkNumber(t, text)
	}
	for _, typ := range exactTypes {
		for _, limit := range []string{typ.from, typ.to} {
			n, _ := new(big.Int).SetString(limit, 10)
			for step := range int64(3) {
				checkNumber(t, fmt.Sprint(new(big.Int).Add(n, big.NewInt(step-1)), "e-", typ.scale))
				checkNumber(t, fmt.Sprint(new(big.Int).Add(n, big.NewInt(step-1))))
			}
		}
	}
	random := rand.New(rand.NewPCG(1, 2))
	digits := func() (text string) {
		for range random.IntN(pick(random, 4, 9, 22)) {
			text += pick(random, "0", "0", "9", strconv.Itoa(random.IntN(10)))
		}
		return text
	}
	for range 3000 {
		checkNumber(t, pick(random, "", "", "-", "+")+digits()+pick(random, "1", ".", "."+digits())+pick(random, "", "", "", "e2", "E-3"))
	}
}

func FuzzNumbers(f *testing.F) {
	f.Add("-12.50e1")
	f.Fuzz(func(t *testing.T, text string) {
		if len(strings.TrimRight(text, "\r")) > 0 && !strings.ContainsAny(text, ",\"\nnN") && !regexp.MustCompile(`[eE].{4}`).MatchString(text) {
			checkNumber(t, text)
		}
	})
}

func TestNumbers_InferredTypesRejectLeadingZeros(t *testing.T) {
	for _, typ := range []string{"BIGINT", "DOUBLE"} {
		for text, fits := range map[string]bool{"01220": false, "-007": false, "00.0": false, "0": true, "0.0": true, "-0": true} {
			if got := decodeNumber(rfc4180, Column{Type: typ, IsTypeInferred: true}, text); (got != "bad") != fits {
				t.Errorf("%q as %s is %s", text, typ, got)
			}
		}
	}
}

func TestNumbers_AcceptCustomSeparators(t *testing.T) {
	d := rfc4180
	d.Delimiter, d.DecimalMark, d.ThousandsSeparator = ";", ',', '.'
	for text, want := range map[string]string{
		"1.234,5": "123450", "-12,34": "-1234", "1.23.456": "12345600", "1234": "123400", "1.5": "bad", "1.2345": "bad", ".123": "bad", "1,2.345": "bad",
	} {
		if got := decodeNumber(d, Column{Type: "DECIMAL(9,2)"}, text); got != want {
			t.Errorf("%q is %s, want %s", text, got, want)
		}
	}
}

// A record's type mismatches are all reported, and leave no trace in the other columns.
func TestDecoder_ReportsAllTypeMismatchesOfRecord(t *testing.T) {
	o := textOptions(rfc4180, 3)
	o.Columns[1].Type, o.Columns[2].Type = "BIGINT", "BOOLEAN"
	decoder := NewDecoder(o)
	decoder.AddBlock(Block{Text: []byte("a,,yes\n")}, &File{Name: "first"})
	decoder.AddBlock(Block{Text: []byte("b,1.5,maybe\nc\nd,4,\n"), Offset: 100}, &File{Name: "second"})
	batch := decoder.TakeBatch()
	if got, want := batchRecords(batch), []decodedRecord{{0, "a||true"}, {114, "d|4|"}, {100, "!b,1.5,maybe"}, {112, "!c"}}; !slices.Equal(got, want) {
		t.Fatalf("%v, want %v", got, want)
	}
	if file, _ := batch.LocateRow(1); file != "second" {
		t.Errorf("the second row is from %q", file)
	}
	if m := batch.BadRecords[0].Err.(TypeMismatches); len(m) != 2 || m[0].Value != "1.5" || m[1].Column.Name != "f2" {
		t.Errorf("%+v", m)
	}
}
