package textreader

import (
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"
	"time"

	"github.com/apache/arrow-go/v18/arrow"
)

// readTime parses a text for a column, and returns the stored value in UTC. If the text doesn't fit, it returns
// "wider:" followed by TypeMismatch.WiderType.
func readTime(c Column, zone *time.Location, text string) string {
	b := newColumnBuilder("t", c.Type, &c, &DecoderOptions{TimeZone: zone})
	if !b.appendValue([]byte(text)) {
		return "wider:" + b.widerTypeFor([]byte(text))
	}
	if c.Type == "DATE" {
		return arrow.Date32(binary.LittleEndian.Uint32(b.data)).ToTime().Format(time.DateOnly)
	}
	ticks := binary.LittleEndian.Uint64(b.data)
	if t, ok := b.field.Type.(*arrow.Time64Type); ok {
		return (time.Duration(ticks) * t.Unit.Multiplier()).String()
	}
	return arrow.Timestamp(ticks).ToTime(b.field.Type.(*arrow.TimestampType).Unit).Format("2006-01-02 15:04:05.999999999")
}

func TestTimes_ParseOrSuggestWiderType(t *testing.T) {
	vienna, err := time.LoadLocation("Europe/Vienna")
	if err != nil {
		t.Fatal(err)
	}
	for _, row := range []string{ // type (? if guessed) | format | text | result
		"DATE|| 2026/1/2 |2026-01-02",
		"DATE||2026-01-02 00:00:00|2026-01-02",
		"DATE||2026-01-02 00:00:01|wider:TIMESTAMP",
		"DATE||2026-01-02 00:00:00+02|wider:",
		"DATE?||2026-01-02 00:00:00Z|wider:VARCHAR",
		"DATE||2026-01-01x|wider:",
		"DATE||2026-01/02|wider:",
		"DATE||26-01-02|wider:",
		"DATE||1900-02-29|wider:",
		"DATE||0001-12-31 (BC)|0000-12-31",
		"TIME||1:02|1h2m0s",
		"TIME||24:00:00|24h0m0s",
		"TIME||24:00:01|wider:",
		"TIME||10:00:00+02|wider:",
		"TIME||00:00:01.1234567|1.123456s",
		"TIME_NS||00:00:01.1234567|1.1234567s",
		"TIMESTAMP||2026-01-02|2026-01-02 00:00:00",
		"TIMESTAMP||2026-01-02T10:00|2026-01-02 10:00:00",
		"TIMESTAMP||2026-01-02 24:00:00|2026-01-03 00:00:00",
		"TIMESTAMP||2026-01-02 23:59:60|wider:",
		"TIMESTAMP||2026-01-02 10:00:00.|wider:",
		"TIMESTAMP||1969-12-31 23:59:59.9999999|1969-12-31 23:59:59.999999",
		"TIMESTAMP||2026-01-06T10:00:00+02:00|2026-01-06 09:00:00",
		"TIMESTAMP||2026-07-06T10:00:00Z|2026-07-06 12:00:00",
		"TIMESTAMP?||2026-01-06T10:00:00+02:00|wider:VARCHAR",
		"TZ?||2026-01-06T10:00:00|wider:VARCHAR",
		"TZ?||2026-01-06|wider:VARCHAR",
		"TIMESTAMP_S||2026-01-02 10:00:00.5|wider:TIMESTAMP",
		"TIMESTAMP_MS||2026-01-02 10:00:00.5|2026-01-02 10:00:00.5",
		"TIMESTAMP_MS||2026-01-02 10:00:00.0005|wider:TIMESTAMP",
		"TIMESTAMP_NS||2263-01-01|wider:",
		"TZ||2026-01-02 10:00:00|2026-01-02 09:00:00",
		"TZ||2026-03-29 02:30:00|2026-03-29 01:30:00",
		"TZ||2026-10-25 02:30:00|2026-10-25 01:30:00",
		"TZ||2026-01-02 10:00:00 -0130|2026-01-02 11:30:00",
		"TZ||2026-01-02 10:00:00 UTC|2026-01-02 10:00:00",
		"TZ||2026-07-02 10:00:00 America/New_York|2026-07-02 14:00:00",
		"TZ||2026-01-02 10:00:00 CST|wider:",
		"TZ||soon|wider:",
		"DATE|%d.%m.%Y|1.2.2026|2026-02-01",
		"DATE|%d.%m.%Y|1.2.26|wider:",
		"DATE|%d.%m.%Y|31.02.2026|wider:",
		"DATE|%d.%m.%Y|2026-02-01|wider:",
		"DATE|%y%m%d|690102|1969-01-02",
		"DATE|%y%m%d|680102|2068-01-02",
		"DATE|%Y %j|2025 366|wider:",
		"TIME|%I:%M %p|12:30 am|30m0s",
		"TIME|%I:%M %p|0:30 am|wider:",
	} {
		parts := strings.Split(strings.Replace(row, "TZ", TimestampTZ, 1), "|")
		typ, guessed := strings.CutSuffix(parts[0], "?")
		if got := readTime(Column{Type: typ, IsTypeInferred: guessed, TimeFormat: parts[1]}, vienna, parts[2]); got != parts[3] {
			t.Errorf("%s: got %s", row, got)
		}
	}
}

// The test uses package time to write random times, and to decide which damaged texts are valid.
func TestTimes_MatchStandardLibrary(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	for _, c := range []struct{ typ, format, layout string }{
		{"DATE", "", time.DateOnly},
		{"TIMESTAMP", "", time.DateTime},
		{"TIMESTAMP", "", "2006-01-02T15:04:05.000000"},
		{TimestampTZ, "", time.RFC3339},
		{"DATE", "%A, %-d %B %Y", "Monday, 2 January 2006"},
		{"DATE", "%Y%j", "2006002"},
		{"TIMESTAMP", "%a %b %d %T.%g %Y", "Mon Jan _2 15:04:05.000 2006"},
		{"TIMESTAMP", "%m/%d/%Y %I:%M:%S.%f %p", "1/2/2006 3:04:05.000000 PM"},
		{TimestampTZ, "%d/%b/%Y:%H:%M:%S %z", "02/Jan/2006:15:04:05 -0700"},
	} {
		for range 2000 {
			at := time.Unix(random.Int64N(9990*365*secondsPerDay)-1969*365*secondsPerDay, random.Int64N(1e9)).In(time.FixedZone("", 900*(random.IntN(96)-48)))
			text := []byte(at.Format(c.layout))
			if i := random.IntN(len(text)); c.format == "" && i < len(time.DateTime) && text[i]-'0' <= 9 {
				text[i] = pick(random, '0'+byte(random.IntN(10)), '0'+byte(random.IntN(10)), 'x', ';', '&', 0xf9)
			}
			want := "wider:"
			if parsed, err := time.Parse(c.layout, string(text)); err == nil && c.typ == "DATE" {
				want = parsed.Format(time.DateOnly)
			} else if err == nil {
				want = parsed.UTC().Format("2006-01-02 15:04:05.999999")
			}
			if got := readTime(Column{Type: c.typ, TimeFormat: c.format}, nil, string(text)); got != want && !strings.Contains(string(text), "24:00:00") {
				t.Fatalf("%q as %s %s: got %s, want %s", text, c.typ, c.format, got, want)
			}
		}
	}
}

func TestCheckTimeFormat(t *testing.T) {
	for format, unknown := range map[string]string{"": "", "%Y-%-m %% %c %Z": "", "%Y %V": "%V", "%Y %": "%", "%-": "%-"} {
		if err := CheckTimeFormat(format); (err == nil) != (unknown == "") || err != nil && !strings.Contains(err.Error(), "specifier "+unknown+";") {
			t.Errorf("%q: %v", format, err)
		}
	}
}

func TestNumbers_MismatchSuggestsWiderType(t *testing.T) {
	for _, row := range [][4]string{ // type, an earlier value, the mismatched value, WiderType
		{"INTEGER", "1", "3000000000", "BIGINT"},
		{"BIGINT", "1", "15878708649682983132", "HUGEINT"},
		{"BIGINT", "1", strings.Repeat("9", 40), ""},
		{"BIGINT", "1", "9.99", "DOUBLE"},
		{"BIGINT", "9007199254740993", "9.99", "DECIMAL(38,18)"},
		{"BIGINT", "1", "01220", "VARCHAR"},
		{"DOUBLE", "1", "01.5", "VARCHAR"},
		{"BIGINT", "1", "0x1F", ""},
		{"BIGINT", "1", "1e400", ""},
		{"DOUBLE", "1", "1e400", ""},
		{"BOOLEAN", "true", "2", ""},
	} {
		b := newColumnBuilder("n", row[0], &Column{IsTypeInferred: true}, &DecoderOptions{})
		if !b.appendValue([]byte(row[1])) || b.appendValue([]byte(row[2])) || b.widerTypeFor([]byte(row[2])) != row[3] {
			t.Errorf("%q: got %q", row, b.widerTypeFor([]byte(row[2])))
		}
	}
}

// guessValues are edge cases that lie on the boundary between two types.
var guessValues = strings.Split("0|-0|7|-7| 7 |007|-01|+1|1.5|1.|.5|1e5|1e400|nan|-inf|infinity|9223372036854775807|-9223372036854775808|9223372036854775808|"+
	"170141183460469231731687303715884105727|170141183460469231731687303715884105728|-170141183460469231731687303715884105728|1,5|1.000|1.000,5|true|False|x| |10:00|24:00:00|"+
	"2026-01-02|2026/1/2|01/02/2026|01/13/2026|13/01/2026|01/02/03|2026-01-02 00:00:00|2026-01-02T10:00:00.123456789|2026-01-02 10:00:00Z|13-01-2026 10:00:00|20260102", "|")

func TestTypeGuess_InferredTypeAcceptsAllValues(t *testing.T) {
	random, types := rand.New(rand.NewPCG(3, 4)), map[string]bool{}
	for range 8000 {
		given := pick(random, UserCSVOptions{}, UserCSVOptions{Dialect: Dialect{DecimalMark: ',', ThousandsSeparator: '.'}}, UserCSVOptions{DateFormat: "%Y%m%d"})
		given.Format = CSV
		rules, near := (&sampleLayout{UserCSVOptions: &given}).inferenceRules(), random.IntN(len(guessValues))
		whole, halves := typeGuess{rules: rules}, [2]typeGuess{{rules: rules}, {rules: rules}}
		var values []string
		for range 1 + random.IntN(3) {
			value := guessValues[(near+random.IntN(6))%len(guessValues)]
			values = append(values, value)
			whole.addValue([]byte(value))
			halves[random.IntN(2)].addValue([]byte(value))
		}
		c := Column{IsTypeInferred: true}
		c.Type, c.TimeFormat = whole.bestType()
		types[c.Type] = true
		if halves[0].merge(halves[1]); fmt.Sprint(halves[0].bestType()) != fmt.Sprint(whole.bestType()) {
			t.Fatalf("%q: the merged guess differs", values)
		}
		for _, value := range values {
			if !newColumnBuilder("c", c.Type, &c, &DecoderOptions{Dialect: given.Dialect}).appendValue([]byte(value)) {
				t.Fatalf("%q of %q doesn't fit %s %s", value, values, c.Type, c.TimeFormat)
			}
		}
	}
	if len(types) != len(typeNamesByBit)-1 { // minus one, because typeNamesByBit lists VARCHAR twice
		t.Errorf("only these types were tried: %v", types)
	}
}

func BenchmarkTimes(b *testing.B) {
	for typ, text := range map[string][]byte{"DATE": []byte("1996-03-13"), "TIMESTAMP": []byte("1996-03-13 10:20:30")} {
		b.Run(typ, func(b *testing.B) {
			column := newColumnBuilder("t", typ, &Column{}, &DecoderOptions{})
			for b.Loop() {
				if column.appendValue(text); column.rowCount == maxBatchRows {
					column.truncate(0)
				}
			}
		})
	}
}
