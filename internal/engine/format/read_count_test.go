package format

import (
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/engine/format/textreader"
)

func TestRecordCounter_CountsAcrossChunks(t *testing.T) {
	csv := textreader.Dialect{Format: textreader.CSV, Delimiter: ",", Quote: '"', MaxRecordBytes: 100}
	headed := csv
	headed.SkipLines, headed.Header = 1, true
	fasta := textreader.Dialect{RecordStartPattern: regexp.MustCompile("^>"), MaxRecordBytes: 100}
	endless := strings.Repeat("\x00\xff", 5000)
	for _, c := range []struct {
		dialect textreader.Dialect
		text    string
		want    int64
	}{
		{textreader.Dialect{}, "", 0},
		{textreader.Dialect{}, "a\n\nb", 3},
		{textreader.Dialect{}, endless + "\n", 1},
		{csv, "1,\"a\nb\"\n2,c", 2},
		{csv, "1,\"a\n" + strings.Repeat("2,b\n", 500), 501},
		{csv, "1\n" + endless + "\n2\n", 3},
		{headed, "title\n\"a\nb\",c\n1,2\n", 1},
		{headed, endless, 0},
		{fasta, ">a\nAC\nGT\n>b\nAC\n", 2},
		{fasta, ">a\n" + endless + "\n>b\n", 2},
	} {
		for _, size := range []int{1, 7, 1 << 20} {
			counter, got := NewRecordCounter(c.dialect), int64(0)
			for piece := range slices.Chunk([]byte(c.text), size) {
				if got += counter.CountChunk(piece, false); len(counter.partialRecord) > 500 {
					t.Fatalf("%.20q: it keeps %d bytes", c.text, len(counter.partialRecord))
				}
			}
			if got += counter.CountChunk(nil, true); got != c.want {
				t.Errorf("%.20q in pieces of %d: got %d, want %d", c.text, size, got, c.want)
			}
		}
	}
}
