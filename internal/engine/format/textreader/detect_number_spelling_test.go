package textreader

import (
	"math"
	"math/big"
	"math/rand/v2"
	"strconv"
	"strings"
	"testing"
)

// A long decimal is guessed as a DOUBLE if it equals a DOUBLE's exact value, rounded to the decimal's digits.
// math/big is the reference.
func TestNumbers_LongDecimalIsDoubleOnlyIfExact(t *testing.T) {
	random := rand.New(rand.NewPCG(3, 4))
	for range 3000 {
		value := (1 + random.Float64()) * math.Pow10(random.IntN(20)-10)
		places := 17 + random.IntN(4)
		text := []byte(strconv.FormatFloat(value, 'e', places, 64))
		if random.IntN(2) == 0 {
			text[places+1] = byte('1' + random.IntN(9))
		}
		near, _ := strconv.ParseFloat(string(text), 64)
		want := text[places+1] == '0' || big.NewFloat(near).Text('e', places) == string(text)
		if got := decodeNumber(rfc4180, Column{Type: "DOUBLE", IsTypeInferred: true}, string(text)) != "bad"; got != want {
			t.Fatalf("%s fits: %t", text, got)
		}
	}
}

// A value has the same effect on the type whether it is in the sample or comes later.
func TestTypeGuess_LaterValuesWidenLikeSampledOnes(t *testing.T) {
	for _, sample := range []string{"1|2", "1.1|2.5", "1.10|2.50", "1.50|2.00", "nan", "2026-01-02", "2026-01-02 10:00:00", "2026-01-02T10:00:00Z"} {
		values := "7|007|12e3|1.5e-3|1e-05|1e5|1.1|1.10|1.100| 2.50|3.10|inf|0.12345678901234567890|1e-400"
		if strings.HasPrefix(sample, "2026") {
			values = "2026-01-03|2026-01-03 10:00|2026-01-03T10:00:00+02:00"
		}
		for value := range strings.SplitSeq(values, "|") {
			text := "k,v\nx," + strings.ReplaceAll(sample, "|", "\nx,") + "\n"
			guessed, want := detectText(text, UserCSVOptions{}).Columns()[1], detectText(text+"x,"+value+"\n", UserCSVOptions{}).Columns()[1].Type
			decoder := NewDecoder(DecoderOptions{Dialect: rfc4180, FieldNames: []string{"k", "v"}, Columns: []Column{guessed}})
			decoder.AddBlock(Block{Text: []byte("x," + value + "\n")}, &File{})
			got := guessed.Type
			if bad := decoder.TakeBatch().BadRecords; len(bad) > 0 {
				got = bad[0].Err.(TypeMismatches)[0].WiderType
			}
			// If the sample had no values, the suggested type may be BIGINT although the column needs a wider
			// type. That is fine: the restarted job reads the values again, and widens the type further.
			if got != want && !(guessed.IsEmptyInSample && got == "BIGINT") {
				t.Errorf("%q after %s gives %s, but %s in the sample", value, sample, got, want)
			}
		}
	}
}
